"""Gives the header and the status of a stored record the fields of today's format, where they follow from what it has.

An older record may lack the following fields. The number in brackets is the first format that has them.

In the header, where modules are those of `experiments.record.provenance`:
- `gamma`, `spectral_gap` and `user_git` [3]; `personalized` and `own_mixing` [4]; `files` and `revisions` [5], see `identity`.
- In `choices` [6]: the value of each helper key as text, and under `recipe` the name of a single recipe file.
- `data_traits`, `data_digest` [7] and `partition_digest` [20], see `data_traits` and `experiments._migrations.resumed_data`.
- `effective_gap` [7]: {"value", "exact"}, or null. A measured one has `single_rate` and `stand_in` [8], see
  `gossip.ConsensusRate`. `stand_in` is null if a shorter model has the same rate.
- `search` [9], if `tune` has written the recipe: the number of `configurations`, and the tuned `keys`. The caveats of that search
  are notes of the kind "search".
- `audit` [10]: the `status` ("passed", "failed" or "skipped") and the `reason` of the comparison with a plain loop.
- `device` [13] of a `Recorder`: the type of the model's device.
- `optimizer_revision` [14], see the module of that name.
- `setup` [16], which a `Recorder` lacks: the keys that the user has `given`, facts on the `task` and the `model`, the rule of the
  default `weights`, the `optimizer` that a function builds, the numeric `defaults` of each class or function, and the options
  that the run has `derived`. See `experiments.jobs.setup_values`. `pairwise`, `graph_has_defaults`, the `_complete_` of a built
  optimizer or scheduler, and defaults that are flags or texts are from [17].
- `problem` [18] of a `gossip.Problem`: a hash of `x0`, the `eps` of its dtype, and the L2 and L1 weights of any `penalty` [20].
- `sampling` [20], see `experiments.record.provenance.sampling`.
- `masked_values` [21], see the module of that name.
- `mean_rounds` [18] of a `Recorder` under the live clock: whether its rounds count the mean steps, and not those of rank 0.

In the header of a run from Python:
- `hidden_values` and `built_optimizer` [13], `changed_values` and `omitted_values` [14], and a task object's `model.data` and
  `model.split` [15], see `hidden_values`. `python` [13] is the version whose bytecode these hash.
- `former_codes` [14], see `experiments._migrations.former_code`.
- `labels` and `graph_name` [14], see `stated`; `sweep_point` [14], its `values` [21] and `architecture` [15], see `sweep_point`.

In the config:
- `fitted.schedule_stretched` [7] of a run with a budget, see `experiments.config.budget`.
- `higher_is_better` and `lower_is_better` [10], which `eval/best/…` and `eval/worst/…` follow. In earlier formats, only the end
  of a metric's name decides.
- `before_resume` [21], see `experiments.config.resume.changed_options`. Earlier runs have only a note on such changes.
- `_credentials_` [21], the options that have read a credential. Earlier formats have their values unmasked.
- The values of NumPy scalars [15], except in a task's model, loss and partition. Earlier formats have only their type.

In the evaluations:
- `live/skipped`, `live/final_rounds` and `live/before_final_rounds/…` [7], in the last one of a live run.
- `extra_evaluation` [12], which is 1 in those that only `evaluate_also` has asked for.
- `eval_distance` [12] in `workers.jsonl`, see `experiments.record.workers`.
- `exchanges` and `gradients` [17], see `experiments.record.metrics`.
- `penalized_loss` [21] of a `Problem` under a penalty, if it has no `suboptimality`.
- `busiest` and `missing/workers` [19]. In earlier formats, the traffic is the mean of the present workers.
- In those of a `Recorder` [19]: `restored`, which is 1 if the loop has loaded and tested that earlier state, and after `finish`
  `live/final_rounds`, which is 1 if it has evaluated since. `done` in `run.json` counts its steps after the last row too.

In `run.json`:
- The digest [2], `gradient_path` [6], and `notes` [7] with their `caveat` [9], see `experiments.record.diagnostics.notes`.
- `time` [9]: the seconds of `training`, `evaluation`, `saving` and `startup`, and their `total`.
- `gradients_per_step` [9]: the mean number of gradients or losses that a local step has computed for its batch. It describes the
  first process, since the last resume.
- `progress` [10], until the run ends: the `round` that it has reached, and its `expected_end` as a Unix time or null.
- `events` [11], if there are any, such as the loss or the return of a worker. Each has a `text`, a `round` or null, and the list
  of workers that it reports as `lost`.
- `unconfirmed` [18], which is true if a `Recorder` has written "done" only because it knows of no error.
- `stopped` [20]: the `metric` and the `target` of `stop`, if the run has ended by reaching it.

In `sweep.json`:
- `recipes` [6]: the options in each recipe file. `precedence` [9] has the rules for these files, and `mappings` [9] lists those
  that hold keys and values.
- In `overrides`: `CHOICE -> OVERRIDE` [6], the grid that only the jobs of that choice run, and `zip(KEY,KEY)` [13], the options
  that vary together.
- `merges_spellings` [10]: whether an override replaces an axis of a config's grid that is spelled differently, such as `++seed`
  and `seed`. If it is missing or false, the sweep keeps those axes.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from experiments._migrations.classes import _WITH_TWO_GRADIENTS
from experiments._migrations.upgrade import upgrade_config
from experiments.record import graph
from experiments.record.files import _parse_integer
from experiments.record.provenance.effective import class_of, uses_graph
from experiments.record.provenance.settings import fit_integer

# Formats 7 and 8 marked no caveats. A note of theirs that has one of these phrases gets its first sentence as its caveat.
_FORMER_CAVEATS = (
    "waiting for replies",
    "beyond the stability limit",
    "is not keeping the workers' models in sync",
    "tuned not for this run",
    "the recipe was never tuned",
    "never reaches its peak",
    "ended before its first exchange",
    "ended at chance",
    "forced although incompatible",
)


def get_format(header: Mapping[str, Any]) -> int:
    """Return the format in which a record was written."""
    return header.get("format", 1)


def has_digest(header: Mapping[str, Any]) -> bool:
    """Return whether a run that has ended must have a digest."""
    return "format" in header


def parse_integer(text: str) -> int | str:
    """Parse an integer of a header. Before format 14, that of a run from Python could hold an unsigned one of 64 bits."""
    is_unsigned = len(text) <= 20 and 0 < int(text) < 2**64
    return fit_integer(int(text)) if is_unsigned else _parse_integer(text)


def upgrade_header(header: dict[str, Any]) -> dict[str, Any]:
    """Return a valid header with today's `gamma` and `spectral_gap`. Its `config` stays as it was stored.

    >>> header = upgrade_header({"format": 2, "config": {"algorithm": {"gamma": 0.5}}, "mixing": {"contraction": 0.75}})
    >>> header["gamma"], header["spectral_gap"]
    (0.5, 0.25)
    """
    if "config" not in header or get_format(header) >= 7:
        return header
    found = {}
    if get_format(header) < 3:
        config = upgrade_config(header["config"], header.get("choices"))
        found["gamma"] = config["algorithm"].get("gamma") if isinstance(config.get("algorithm"), Mapping) else None
        found["spectral_gap"] = graph.recorded_gap(header.get("mixing")) if uses_graph(config) else None
    if not uses_graph(header["config"]):
        found["spectral_gap"] = None  # FedAvg recorded the gap of its unused graph
    return header | {key: value for key, value in found.items() if value is not None or key in header}


def upgrade_status(status: dict[str, Any], header: Mapping[str, Any]) -> dict[str, Any]:
    """Return the valid content of a run.json with the caveats of its notes, and a built-in algorithm's count of gradients."""
    if get_format(header) in (7, 8) and "notes" in status:
        status = status | {"notes": list(map(_add_former_caveat, status["notes"]))}
    algorithm = header.get("config", {}).get("algorithm")
    if (
        get_format(header) < 9
        and isinstance(algorithm, Mapping)
        and str(algorithm.get("_target_")).startswith("gossip.")
    ):
        status = {"gradients_per_step": 2 if class_of(algorithm) in _WITH_TWO_GRADIENTS else 1} | status
    return status


def _add_former_caveat(entry: dict[str, Any]) -> dict[str, Any]:
    is_caveat = any(phrase in entry["text"] for phrase in _FORMER_CAVEATS)
    return {"caveat": entry["text"].partition(". ")[0], **entry} if is_caveat else entry


def read_events(status: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the events of a record before format 11, where only the reason of a finished run had them."""
    for text in re.split(r"; (?=workers? \d|warning: )", status.get("reason") or ""):
        if status["status"] == "done" and text.startswith("worker"):
            round = re.search(r"\bround (\d+)", text)
            lost = re.findall(r"\d+(?=[\d, ]* lost)", text)
            yield {"text": text, "round": int(round[1]) if round else None, "lost": list(map(int, lost))}
