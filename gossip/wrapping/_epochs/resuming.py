"""Loads the checkpoint of a loop over `epochs`, and tells the user what that does to the script's settings."""

import copy
import gc
import logging
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gossip.checkpoint import storage
from gossip.checkpoint.lazy import map_tensors
from gossip.checkpoint.schema import CheckpointError
from gossip.checkpoint.transfer import catch_error, raise_together
from gossip.network.transports.transport import Transport
from gossip.wrapping.base import WrappedOptimizer, get_manager
from gossip.wrapping.saving import load

log = logging.getLogger("gossip")
_COUNTERS = {"last_epoch", "best", "num_bad_epochs", "cooldown_counter", "T_cur", "T_i"}  # of torch's schedulers


def load_if_saved(path: Path, optimizers: list[WrappedOptimizer]) -> bool:
    """Load the checkpoint and return True, or else create its folder. Every rank must call it."""

    def read_size() -> int | None:
        if path.exists():
            return storage.read_file(path, lazy=True)["n"]
        path.parent.mkdir(parents=True, exist_ok=True)
        return None

    def count_saved_workers(transport: Transport) -> int | None:
        saved, error = catch_error(read_size) if transport.rank == 0 else (None, None)
        raise_together(transport, error, "epochs: look for the checkpoint")
        return transport.gather(saved, "epochs: share the size of the checkpoint")[0]

    manager = get_manager(optimizers[0])
    try:
        saved = manager.run_collective(count_saved_workers)
        if saved is not None:
            n = len(manager.members) if manager.member is None else manager.member.schedule.n
            load(path, optimizers, average=not saved == len(manager.members) == n)
    except CheckpointError as error:
        error.args = (f"{error} To start a new run, delete {path} or pass another checkpoint=.",)
        raise
    return saved is not None


def read_settings(optimizers: list[WrappedOptimizer]) -> dict[str, Any]:
    """Return the options of the optimizers and of their registered schedulers, without those that a schedule moves."""
    settings = {}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    for index, group in enumerate(groups):
        ignored = {"params", "param_names", "initial_lr"}
        if "base_momentum" in group:
            ignored |= {"momentum", "betas"}
        for key, value in group.items():
            if key not in ignored and not key.startswith("followed_"):
                name = key if len(groups) == 1 else f"{key} of group {index}"
                settings[name] = group.get("initial_lr", value) if key == "lr" else value

    def add_scheduler(name: str, state: dict[str, Any]) -> None:
        for key, value in state.items():
            if key == "_schedulers":
                for index, inner in enumerate(value):
                    add_scheduler(f"{name}[{index}]", inner)
            elif key == "_milestones" or not (key.startswith("_") or key in {*_COUNTERS, "base_lrs"}):
                settings[f"{name}.{key}"] = value

    for name, scheduler in get_manager(optimizers[0]).registered.find(LRScheduler).items():
        add_scheduler(name, scheduler.state_dict())
    return copy.deepcopy(map_tensors(Tensor.tolist, settings))


def describe_replaced(script: dict[str, Any], loaded: dict[str, Any]) -> str:
    """Return a sentence on the differences between two results of `read_settings`, or an empty string.

    >>> describe_replaced({"lr": 0.001, "momentum": 0.9}, {"lr": 0.05, "momentum": 0.9})
    " Its values replace the script's: lr=0.05 instead of 0.001."
    """
    names = [name for name in script if name in loaded and str(loaded[name]) != str(script[name])]
    changes = ", ".join(f"{name}={loaded[name]} instead of {script[name]}" for name in names)
    return f" Its values replace the script's: {changes}." if changes else ""


def warn_of_unsaved_schedulers(optimizers: list[WrappedOptimizer]) -> None:
    """Warn if an optimizer has a scheduler, but none that is followed or registered."""
    registered = get_manager(optimizers[0]).registered.list_objects()
    for optimizer in optimizers:
        if get_manager(optimizer).followers.count or any(_schedules(each, optimizer) for each in registered):
            continue
        # Of torch's schedulers, only this class leaves no trace in the parameter groups.
        plateaus = (each for each in gc.get_referrers(ReduceLROnPlateau) if type(each) is ReduceLROnPlateau)
        if "initial_lr" in optimizer.param_groups[0] or any(_schedules(each, optimizer) for each in plateaus):
            log.warning(
                "The optimizer has a scheduler that is not in the checkpoint, so its schedule starts again after a resume. "
                "Before the loop, call optimizer.register_state(scheduler=scheduler). If it steps with every batch, write "
                "scheduler = optimizer.follow(scheduler) instead."
            )


def _schedules(scheduler: object, optimizer: WrappedOptimizer) -> bool:
    target = getattr(getattr(scheduler, "scheduler", scheduler), "optimizer", None)
    return target is optimizer or target is optimizer.inner
