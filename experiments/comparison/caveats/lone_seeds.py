"""Advises how runs from a plain Python loop become repetitions, if they got rows of their own for a hash."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from experiments.comparison.selection.repeats import name_seed
from experiments.record.provenance.settings import dump, extract_setting, flatten_config
from experiments.record.records import Run

_WEIGHTS = "task.model.digest"
_DATA = ("task.data", "task.samples", "task.validation")
_LENGTHS = ("rounds", "evaluate_every")  # in a run of some epochs, they follow from the data


def advise_on_repetitions(rows: Iterable[Sequence[Run]]) -> str:
    """Return the advice for the note on rows with one seed, or "" if more seeds are all that they need."""
    families: dict[str, list[tuple[str, dict[str, object]]]] = defaultdict(list)
    for run in (run for row in rows if len(set(map(name_seed, row))) == 1 for run in row):
        options = flatten_config(extract_setting(run.effective))
        if not any(key in options for key in _DATA):
            continue
        hashes = {key: options.pop(key, None) for key in (_WEIGHTS, *_DATA)}
        if options.get("epochs"):
            options |= dict.fromkeys(_LENGTHS)
        families[dump(options)].append((name_seed(run), hashes))

    def differ(keys: Sequence[str]) -> bool:
        return any(len({dump([each[key] for key in keys]) for _, each in family}) > 1 for family in families.values())

    if differ(_DATA):
        return (
            "If the runs on different data are repetitions, say so with "
            'experiments.sweep(model, over={("seed", "train", "test"): [(0, train0, test0), …]})'
        )
    if differ([_WEIGHTS]) and all(len({seed for seed, _ in family}) == 1 for family in families.values()):
        return (
            "Some runs differ only in their initial weights. To count them as repetitions, give each its own seed= in "
            "experiments.run, which torch.manual_seed does not replace"
        )
    return ""
