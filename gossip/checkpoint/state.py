"""The state of one worker, as used by checkpoints, `state_dict()`, framework integrations and joining workers."""

import math
import random
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, cast

import numpy
import torch
from torch import Tensor

from gossip import devices
from gossip.checkpoint.lazy import LazyTensor, load_tensors, map_tensors, merge_parts
from gossip.checkpoint.migrations import VERSION, upgrade_state_dict
from gossip.checkpoint.schema import CheckpointError

# The fields whose key in a state dict is not their name.
_KEYS = {"leaves": "gossip", "version": "gossip_version", "_ledger": "gossip_ledger"}
# Further keys of a saved worker that do not belong to the inner optimizer.
_OTHER_KEYS = {
    "live",
    "shadowed",
    "random",
    "extra",
    "wire_bytes",
    "is_trainer",
    "other_optimizers",
    "run_progress",
    "loop",
    "optimizer_defaults",
}
# An entry of the first parameter group. Unlike the other keys of a state dict, it survives a load into a plain optimizer.
WRAPPED_MARK = "gossip_wrapped"


@dataclass(frozen=True, eq=False)
class WorkerState:
    """Everything that one worker needs to continue, under either clock: named tensors and plain metadata.

    `optimizer.worker_state()` captures it without communication, and `optimizer.load_worker_state(state)` restores it. A captured
    state holds views, which the next step changes.

    Attributes:
        leaves: the algorithm's tensors (1, …) by name, including the flat parameter vector (the row).
        inner: the state dict of the user's optimizer.
        steps: the number of local steps taken.
        clock: "lockstep" or "live".
        worker: the id of the worker that it belongs to; None if any worker may load it.
        optimizers: the algorithm's own optimizers by name, each as [buffers, options].
        names, shapes: the names and shapes of the optimizer's parameters, in its order. Unknown names are empty.
        layout: how the row and the buffers make up the model, see `gossip.checkpoint.description`; None if it is unknown.
        buffers: the model's buffers; None if they were not saved.
        frozen: digests of the parameters outside the row; empty for those that are saved.
        in_flight: the message that was sent and not applied yet, under `overlap`.
        message_dtype: the algorithm's option of this name, with which that message was made.
        meter: messages and bits by edge; None leaves the meter as it is.
        unmixed: the number of local steps that no message has carried yet.
        skipped: the number of local steps that were skipped because of an overflow.
        last_step: the norm of the last update, against which writes to the weights are measured; infinite if it is unknown.
        version: the version of the format in which the state was saved.
        changed_parameters: the model's parameters outside the row that have changed since `wrap`, by name.
        registered_modules: the state dicts of the modules of `register_state`, by name; None leaves the modules as they are.
        _ledger: the bits that each worker has sent, even if it is absent, as far as this one knows. None without a `Recorder`.

    >>> state = WorkerState({"x": torch.ones(1, 2)}, {"state": {}, "param_groups": []}, steps=5, worker=1)
    >>> again = WorkerState.from_dict(state.to_dict())
    >>> again.steps, again.worker, again.for_newcomer().worker
    (5, 1, None)
    """

    leaves: dict[str, Tensor]
    inner: dict[str, Any]
    steps: int
    clock: str = "lockstep"
    worker: int | None = None
    optimizers: dict[str, list[Any]] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)
    shapes: list[tuple[int, ...]] = field(default_factory=list)
    layout: dict[str, Any] | None = None
    buffers: list[Tensor] | None = None
    frozen: dict[str, str] = field(default_factory=dict)
    in_flight: list[Tensor] | None = None
    message_dtype: str = "None"
    meter: dict[str, Tensor] | None = None
    unmixed: int | None = None
    skipped: int = 0
    version: int = VERSION
    last_step: float = math.inf
    changed_parameters: dict[str, Tensor] = field(default_factory=dict, kw_only=True)
    registered_modules: dict[str, dict[str, Any]] | None = field(default_factory=dict, kw_only=True)
    _ledger: list[int] | None = field(default=None, kw_only=True)

    def for_newcomer(self) -> "WorkerState":
        """Return the state for another worker to start from, without this worker's id, counters and message in flight."""
        return replace(self, worker=None, in_flight=None, meter=None, skipped=0)

    def copied(self) -> "WorkerState":
        """Return the state with cloned tensors. Those of `inner` stay views, as in the state dict of any torch optimizer."""
        names = ("leaves", "optimizers", "buffers", "in_flight", "changed_parameters", "registered_modules")
        return replace(self, **{name: map_tensors(lambda t: t.detach().clone(), getattr(self, name)) for name in names})

    def to_dict(self) -> dict[str, Any]:
        """Return the state dict of the user's optimizer with the other fields added, as tensors and plain Python types."""
        saved = add_wrapped_mark(self._flat())
        if self.clock == "live":
            saved["live"] = {name: saved.pop(_KEYS.get(name, name)) for name in ("leaves", "optimizers", "steps")}
        return saved

    def _flat(self) -> dict[str, Any]:
        """Merge the fields into the inner optimizer's state dict. Its entries with colliding keys move to "shadowed"."""
        gossip_fields = {key: getattr(self, name) for key, name in _FIELDS.items()}
        shadowed = {key: value for key, value in self.inner.items() if key in OWN}
        flat = self.inner | gossip_fields
        if shadowed:
            flat["shadowed"] = shadowed
        return flat

    @classmethod
    def from_dict(cls, saved: Mapping[str, Any]) -> "WorkerState":
        """Build the state from a wrapped optimizer's state dict of any version.

        Raises:
            CheckpointError: the state dict is not from a wrapped optimizer, or a later version wrote it.
        """
        flat = upgrade_state_dict(saved)
        if "live" in flat and "gossip" not in flat:
            flat |= {_KEYS.get(name, name): value for name, value in flat["live"].items()} | {"clock": "live"}
        if "gossip" not in flat:
            raise CheckpointError(
                f"The state dict holds {', '.join(map(str, saved)) or 'nothing'} and no gossip state, so it is not from a "
                "wrapped optimizer. Load a plain optimizer's state dict before wrap. For torch.distributed.checkpoint, use "
                "gossip.integrations.dcp.GossipState."
            )
        if flat["gossip_version"] not in range(1, VERSION + 1):
            raise CheckpointError(
                f"The state dict is of version {flat['gossip_version']}. This library reads versions 1 to {VERSION}. Load it "
                "with the version that wrote it."
            )
        if type(flat.get("steps")) is not int or flat["steps"] < 0:
            raise CheckpointError(
                f"The state dict is invalid: steps must be a non-negative integer, got {flat.get('steps')}. Resume from an "
                "earlier checkpoint."
            )
        inner = {key: value for key, value in flat.items() if key not in OWN} | flat.get("shadowed", {})
        values = {name: flat[key] for key, name in _FIELDS.items() if key in flat}
        return cls(inner=remove_wrapped_mark(inner), **values)

    def to_part(self, row: int, wire_bytes: int, **other_fields: Any) -> dict[str, Any]:
        """Return this worker's part of a checkpoint, in which it has the row index `row`."""
        worker_fields = {key: value for key, value in self._flat().items() if key not in ("gossip", "meter")}
        return {
            "version": VERSION,
            "clock": self.clock,
            "steps": self.steps,
            "rows": [row],
            "leaves": {name: leaf.contiguous() for name, leaf in self.leaves.items()},
            "plain": {},
            "meter": {**(self.meter or {}), "wire_bytes": wire_bytes},
            "workers": [worker_fields | other_fields | {"wire_bytes": wire_bytes}],
        }


_FIELDS = {_KEYS.get(each.name, each.name): each.name for each in fields(WorkerState) if each.name != "inner"}
OWN = {*_FIELDS, *_OTHER_KEYS}


def add_wrapped_mark(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return an optimizer's state dict with a flag in its first parameter group that marks it as a gossip worker's.

    >>> add_wrapped_mark({"param_groups": [{"lr": 0.1}]})
    {'param_groups': [{'lr': 0.1, 'gossip_wrapped': True}]}
    """
    if not state_dict.get("param_groups"):
        return state_dict
    first, *others = state_dict["param_groups"]
    return state_dict | {"param_groups": [first | {WRAPPED_MARK: True}, *others]}


def remove_wrapped_mark(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return an optimizer's state dict without the flag that `add_wrapped_mark` adds."""
    groups = state_dict.get("param_groups")
    if not isinstance(groups, list) or not any(WRAPPED_MARK in group for group in groups):
        return state_dict
    return state_dict | {"param_groups": [{k: v for k, v in group.items() if k != WRAPPED_MARK} for group in groups]}


def split_optimizers(table: dict[str, Any]) -> list[dict[str, Any]]:
    """Split a checkpoint, or one rank's part of it, into one dictionary for each optimizer that was passed to `gossip.save`."""
    workers = table.get("workers")
    if not isinstance(workers, list) or not workers or "other_optimizers" not in workers[0]:
        return [table]
    first = table | {"workers": [{k: v for k, v in worker.items() if k != "other_optimizers"} for worker in workers]}
    by_optimizer = zip(*(worker["other_optimizers"] for worker in workers), strict=True)
    if "rows" in table:
        return [first, *(part | {"meter": load_tensors(part["meter"])} for (part,) in by_optimizer)]
    return [first, *(merge_parts(list(parts)) for parts in by_optimizer)]


def extract_worker(table: Mapping[str, Any], i: int) -> dict[str, Any]:
    """Return the state dict of the i-th worker of a checkpoint or a part, with its extras. Lazy tensors stay lazy."""

    def row(leaf: Any) -> Any:
        return leaf.row(i) if isinstance(leaf, LazyTensor) else leaf[i : i + 1]

    leaves = {name: row(leaf) if leaf.ndim else leaf for name, leaf in table["leaves"].items()}
    return table["workers"][i] | {"gossip": leaves, "meter": table["meter"]}


def random_state() -> dict[str, Any]:
    """Return the state of the global generators of Python, NumPy, torch and the accelerator, as tensors and plain types."""
    name, keys, *rest = cast(tuple, numpy.random.get_state())  # noqa: NPY002  image transforms use the global generator
    device = devices.device_in_use()
    module = torch.get_device_module(device)
    state: dict[str, Any] = {
        "python": random.getstate(),
        "numpy": (name, keys.tolist(), *rest),
        "torch": torch.get_rng_state(),
    }
    if device.type != "cpu" and hasattr(module, "get_rng_state"):
        state[device.type] = module.get_rng_state()
        # The dropout of cuDNN's RNNs has a hidden state, which torch draws anew whenever the generator's state is set. A resumed
        # run does that here, so this run must too.
        module.set_rng_state(state[device.type])
    return state


def set_random_state(state: Mapping[str, Any]) -> None:
    """Restore the global random generators from the result of `random_state`."""
    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])  # noqa: NPY002
    torch.set_rng_state(state["torch"].cpu())
    device = devices.accelerator()
    if device is not None and state.get(device.type) is not None:
        torch.get_device_module(device).set_rng_state(state[device.type].cpu())
