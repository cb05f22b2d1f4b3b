"""Tells whether earlier releases stepped a custom optimizer as this one does, which only a run can find out.

0.14.0 began to give each worker its own copy of an optimizer that is not element-wise, and 0.15.0 has corrected that for some.
0.16.0 also gives each worker a copy of an optimizer whose own kind of weight decay exempts some parameters.
0.21.0 does so for an optimizer with several parameter groups.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from experiments._migrations.corrections import OPTIMIZER_REVISION, _may_step_by_parameter, list_optimizers
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.settings import BUILT_OPTIMIZER, dump

_BY_PARAMETER, _CORRECTED, _FOR_DECAY, _FOR_GROUPS = 9, 10, 11, 16  # the revisions of these releases


def describe_optimizer_revision(header: Mapping[str, Any], algorithm: object) -> dict[str, int]:
    """Return the header's `optimizer_revision` for a prepared algorithm, or {} if it is needless or unknown."""
    from gossip.state.by_parameter import list_by_parameter  # here, as reading records does not need torch

    config = header["config"]
    is_split = any(class_of(part) in ("ByRole", "ByShape") for part in list_optimizers(config))
    # A resumed run steps as its checkpoint did.
    if not _may_step_by_parameter(config) or is_split or min(header["revisions"]) < _CORRECTED:
        return {}
    factories = list_by_parameter(algorithm)
    if any(factory.has_groups for factory in factories):
        return {OPTIMIZER_REVISION: _FOR_GROUPS}
    if any(factory.for_decay for factory in factories):
        return {OPTIMIZER_REVISION: _FOR_DECAY}
    revisions = [_CORRECTED if factory.corrected else _BY_PARAMETER for factory in factories]
    return {OPTIMIZER_REVISION: max(revisions, default=0)}


def read_optimizer_revisions(headers: Sequence[Mapping[str, Any]]) -> list[int | None]:
    """Return the `optimizer_revision` of each record. One that lacks it gets the latest of those with the same optimizer."""
    stated = list(map(_read_revision, headers))
    names = list(map(_name_optimizers, headers))
    known: dict[str, int] = {}
    for name, revision in zip(names, stated):
        if revision is not None:
            known[name] = max(revision, known.get(name, 0))
    for i, (header, name) in enumerate(zip(headers, names)):
        if stated[i] == 0 and known[name] == _FOR_DECAY and min(header.get("revisions") or [0]) < _FOR_DECAY:
            stated[i] = _FOR_DECAY  # its release could not know
        elif known.get(name) == _FOR_GROUPS:
            stated[i] = _FOR_GROUPS
    return [known.get(name) if revision is None else revision for name, revision in zip(names, stated)]


def _read_revision(header: Mapping[str, Any]) -> int | None:
    built = header.get(BUILT_OPTIMIZER)  # it is one of torch's classes
    if header.get(OPTIMIZER_REVISION) is not None or not built or class_of(built) in ("Adafactor", "Muon"):
        return header.get(OPTIMIZER_REVISION)
    algorithm = header.get("config", {}).get("algorithm")
    has_custom_outer = isinstance(algorithm, Mapping) and _may_step_by_parameter(
        {"algorithm": {"outer": algorithm.get("outer")}}
    )
    return None if has_custom_outer else 0


def _name_optimizers(header: Mapping[str, Any]) -> str:
    return dump([{**part, "lr": None} for part in list_optimizers(header.get("config", {}))])
