"""Refuses a resume that would continue another training, and notes in the config what an allowed one has changed."""

from collections.abc import Mapping
from typing import Any

from experiments.config.resume.left_out import with_fault_rounds
from experiments.record.files import printable
from experiments.record.provenance import roles
from experiments.record.provenance.bytecode import list_former_hashes, replace_hashes
from experiments.record.provenance.config_diff import advise_options
from experiments.record.provenance.effective import GRAPH
from experiments.record.provenance.identity import find_changes, read_origin
from experiments.record.provenance.settings import drop_output_names, flatten_config
from experiments.run_config import RunConfig
from experiments.runners.setup import Setup
from gossip.checkpoint.migrations import has_same_draws
from gossip.checkpoint.mismatch import OptionMismatch
from gossip.step_samples import count_own_samples

Changes = dict[str, tuple[Any, Any]]  # dotted key → (stored value, current value)
# The others are compared when the checkpoint is loaded, or get a warning.
_JUDGED = roles.CHECKED_ON_RESUME - roles.OF_THE_OPTIMIZER - {"code"}


def check_changes(
    stored: Mapping[str, Any], header: Mapping[str, Any], table: Mapping[str, Any], config: RunConfig, setup: Setup
) -> Changes:
    """Return how a config changes the training of the `stored` one, and raise `OptionMismatch` if it may not.

    `header` is that of the stored run's record, if there is one, and `table` is its checkpoint.
    """
    if "task" not in stored:
        return {}
    changes = _find_changes(stored, header, table, config, setup)
    keys = {key.partition(".")[0] for key in changes}
    _refuse_other_weights_of_steps(keys, stored, config, setup)
    fixed = keys & roles.HOLDING_OUT
    if "n" in keys and any(map(stored.get, roles.HOLDING_OUT)):  # each worker holds out some of its own samples
        fixed.add("n")
    # The running sums of such an algorithm hold for one mixing matrix.
    movable = roles.SURROUNDINGS - (set(GRAPH) if "static" in setup.algorithm.requires else set())
    allowed = roles.BATCHING | (movable if config["resume_changed"] else set())
    if not (refused := fixed or (set() if config["resume_average"] else keys - allowed)):
        return changes

    if fixed:
        remedy = "Held-out samples never change, not even with resume_average=true."
    elif setup.clock is None:
        remedy = "To start all workers from the averaged model instead, pass resume_average=true."
    else:
        remedy = "This clock does not support resume_average, which allows such changes in lockstep."
    if refused <= movable:
        remedy = f"To go on with the change from the checkpoint's round, pass resume_changed=true. {remedy}"
    listed = _describe({key: pair for key, pair in changes.items() if key.partition(".")[0] in refused})
    options = advise_options(stored, config, header.get("choices", {}), roles.FREE_ON_RESUME | allowed)
    raise OptionMismatch(
        f"resume={config['resume']} would continue another training, with {listed}.",
        printable(f"Resume with {options or 'the former values'}, or start a new run. {remedy}", 4000),
    )


def _refuse_other_weights_of_steps(keys: set[str], stored: Mapping[str, Any], config: RunConfig, setup: Setup) -> None:
    """Raise ValueError if the axis `gradients` would count each worker's earlier steps with its new batch."""
    if (
        setup.clock is None
        or keys.isdisjoint(("batch", "accumulate"))
        or None not in (stored["batch"], config["batch"])
    ):
        return
    counts = count_own_samples(setup.task)
    if counts is not None and counts.min() != counts.max():
        raise ValueError(
            "batch and accumulate cannot change to or from full batches if asynchronous workers have unequal data, because "
            "the count of gradients would be wrong. This clock does not support resume_average either. Leave out both "
            "options, or start a new run."
        )


def _find_changes(
    stored: Mapping[str, Any], header: Mapping[str, Any], table: Mapping[str, Any], config: RunConfig, setup: Setup
) -> Changes:
    python = table.get("python") or header.get("python")
    config = replace_hashes(config, list_former_hashes(config, stored, python))
    former, current = (drop_output_names(with_fault_rounds(each)) for each in (stored, config))
    options, edited, _ = find_changes(former, read_origin(header), current)
    options |= {key: (path, "edited") for key, path in flatten_config(current).items() if path in edited}
    changes = {
        key: (before, now)
        for key, (before, now) in options.items()
        if key.partition(".")[0] in _JUDGED and (before != now or isinstance(before, bool) or isinstance(now, bool))
    }
    # The matrices tell more than the options: a graph has several spellings, and a function or a library may have changed.
    of_graph = {key for key in changes if key.partition(".")[0] in GRAPH}
    digests = table.get("schedule"), setup.schedule.digest
    if digests[0] == digests[1] and setup.schedule.period == 1:
        return {key: pair for key, pair in changes.items() if key not in of_graph}
    if digests[0] != digests[1] and not of_graph and "n" not in changes and _digests_whole_graph(table, stored, config):
        changes["topology.matrices"] = digests
    return changes


def _digests_whole_graph(table: Mapping[str, Any], stored: Mapping[str, Any], config: RunConfig) -> bool:
    """Return whether a checkpoint's `schedule` is the digest that the stored config would give today."""
    has_losses = stored.get("faults") or config["faults"] or len(table.get("alive", ())) not in (0, config["n"])
    predates_change = (table.get("run") or {}).get("before_resume") != stored.get("before_resume")
    return "schedule" in table and has_same_draws(table) and not has_losses and not predates_change


def _describe(changes: Changes) -> str:
    return ", ".join(printable(f"{key}={before} before and {now} now", 200) for key, (before, now) in changes.items())


def extend_history(stored: Mapping[str, Any], config: RunConfig, changes: Changes, round: float) -> str | None:
    """Return the option `before_resume` of a run that resumes at `round`, such as "topology=torus until round 20"."""
    if not changes:
        return stored.get("before_resume")
    keys = {key.partition(".")[0] for key in changes}
    former = advise_options(stored, config, {}, stored.keys() - keys).partition(" and without ")[0]
    former = former or " ".join(f"{key}={before}" for key, (before, _) in changes.items())
    return "; ".join(filter(None, (stored.get("before_resume"), f"{former} until round {round:g}")))
