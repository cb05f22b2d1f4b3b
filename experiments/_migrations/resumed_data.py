"""Notices other data in a resumed run, by its hashes, or by what has changed since the release that began it."""

from collections.abc import Iterator, Mapping
from typing import Any

from experiments.data import traits
from experiments.record.provenance import data_traits
from experiments.record.provenance.data_digests import PARTITION_DIGEST, digest_data, digest_partition
from experiments.record.provenance.identity import read_origin
from experiments.run_config import RunConfig

# trait → the revision since which such data are read as they are now, and what has changed
_CHANGES = {
    traits.SPREAD_TEST_ROWS: (
        2,
        "the run began before 0.7.0 with the last rows as its test set, and is now tested on rows that it was trained on. "
        "To keep its split, pass test_rows='last' to hf",
    ),
    traits.DROPPED_UNLABELLED: (
        2,
        "the run began before 0.7.0, which kept rows with the label -1. To keep them, pass unlabelled=None to hf",
    ),
    traits.MIXED_LABELS: (
        2,
        "the run began before 0.7.0, whose partitions used the labels that collate_fn had mixed",
    ),
    traits.REORDERED_BATCHES: (
        3,
        "the run began before 0.8.0, whose partitions missed that collate_fn reorders its batch",
    ),
    traits.CHAT_TEMPLATE: (
        3,
        "the run began before 0.8.0, which trained on other tokens under some chat templates",
    ),
    traits.NO_HEADER: (
        3,
        "the run began before 0.8.0, which read the table's first row as its header. To do so, pass header=True",
    ),
}


def has_other_partition(header: Mapping[str, Any], task: Any) -> bool:
    """Return whether the workers have other samples than in the record with this header.

    Before format 20, only a task object had a hash of them. Otherwise the counts of the labels tell.
    """
    if (digest := digest_partition(task)) is None:
        return False
    stored = header.get(PARTITION_DIGEST) or (header.get("data_digest") or {}).get(f"partition among {task.n} workers")
    if stored:
        return stored != digest
    counts = (header.get("split") or {}).get("counts")
    unlabelled = task.partition.sizes[:, None].tolist()  # before 0.22.0, iid did not read the labels of a large Subset
    return counts not in (None, task.partition.counts.tolist(), unlabelled)


def describe_lost_row(header: Mapping[str, Any], task: object) -> str:
    """Return how to resume a run that took the first row of this task's table for a header, or "" for any other run."""
    revision, _ = _CHANGES[traits.NO_HEADER]
    if traits.NO_HEADER in (data_traits.get_traits(task) or ()) and max(read_origin(header).revisions) < revision:
        return "Before 0.8.0, the run took the table's first row for a header. To keep its data, set task.header=true."
    return ""


def describe_changes(header: Mapping[str, Any], config: RunConfig, task: object) -> Iterator[str]:
    """Yield a warning for each way in which the data of a task object differ from those of the record with this header."""
    if (digests := digest_data(config, task)) is None:
        if advice := describe_lost_row(header, task):
            yield advice
        return
    if isinstance(stored := header.get("data_digest"), Mapping):
        changed = [name for name, digest in digests.items() if stored.get(name, digest) != digest]
        if any(name.endswith(" set") for name in changed):  # another partition alone is refused
            yield f"the run is resumed with another {' and another '.join(changed)}. Build the task with its former arguments"
        return
    for trait, (revision, warning) in _CHANGES.items():
        if trait in (data_traits.get_traits(task) or ()) and min(read_origin(header).revisions) < revision:
            yield warning
