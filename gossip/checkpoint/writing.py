"""Writes the parts of all processes as one checkpoint: streamed into a single file, or sharded, also in the background."""

import contextlib
import logging
import threading
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from gossip.checkpoint import archive, storage
from gossip.checkpoint.draft import Draft
from gossip.checkpoint.extras import convert_extras, encode_objects, list_items
from gossip.checkpoint.lazy import LazyTensor, map_tensors, merge_parts
from gossip.checkpoint.store_group import StoreGroup
from gossip.checkpoint.transfer import Group, catch_error, raise_together, stream_to_rank_0, to_plain_types
from gossip.checkpoint.writer import GivenUp, Writer
from gossip.network.transports.connecting import BEFORE_DISCONNECT
from gossip.network.transports.transport import PeerError, Transport

log = logging.getLogger("gossip")
_pending: list["BackgroundSave"] = []


class BackgroundSave:
    """A checkpoint that a thread is writing. The process does not end before the thread.

    Args:
        write: the function that the thread runs; None if this worker has nothing to write.
        transport: the processes that write.
        survives: whether the run continues after the loss of a worker. A save that such a loss interrupts is then not an error.
    """

    def __init__(
        self, write: Callable[[], None] | None, transport: Transport | None = None, survives: bool = False
    ) -> None:
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, args=(write,), name="gossip checkpoint", daemon=False)
        self._transport = transport
        self._survives = survives
        self._complete = False
        _pending.append(self)
        BEFORE_DISCONNECT[id(_pending)] = wait
        self._thread.start()

    def _run(self, write: Callable[[], None] | None) -> None:
        try:
            if write is not None:
                write()
                self._complete = True
        except Exception as error:
            log.warning("A checkpoint could not be saved in the background. %s", error)
            if not (self._survives and type(error) is PeerError):
                self._error = error.with_traceback(None)  # the traceback would keep the copy of the state alive

    def done(self) -> bool:
        """Return whether the save has ended, with a complete checkpoint or with an error."""
        return not self._thread.is_alive()

    def result(self) -> bool:
        """Wait until the checkpoint is complete at all ranks and return True, or raise the error of the save.

        With `on_loss="continue"`, it returns False if the loss of a worker interrupted the save, or if this worker has just
        joined.
        """
        self._thread.join()
        if self in _pending:
            _pending.remove(self)
        if self._error is not None:
            raise self._error
        return self._complete


def wait() -> None:
    """Wait for this process's background save and raise its error, unless the run survived the loss that caused it."""
    for pending in list(_pending):
        try:
            pending.result()
        except PeerError as error:
            if isinstance(error, GivenUp) or pending._transport is None or not pending._transport.closed:
                raise


def save(
    path: str | Path,
    part: dict[str, Any],
    transport: Transport | None = None,
    *,
    keep: int = 0,
    sharded: bool = False,
    background: bool = False,
    ranks: list[int] | None = None,
    survives: bool = False,
    writer: Writer | None = None,
    store: Any = None,
) -> BackgroundSave | None:
    """Write a checkpoint from the part of each process. Collective; an error is raised at every rank.

    Args:
        path: the file at rank 0. If `sharded`, it lists the parts, which each rank writes into the folder `<path>.shards`.
        part: the state of this process's workers, from `gossip.checkpoint.capture_part`.
        transport: the processes; None if there is only this one.
        keep: the number of previous checkpoints to keep.
        background: copy the part to CPU memory, and return while a thread writes it. It needs `sharded`.
        ranks: the global ranks that share a sharded checkpoint, if they are more than those of the transport.
        survives: see `BackgroundSave`.
        writer: prevents other runs, and workers that were declared lost, from replacing the checkpoint.
        store: the key-value store for the threads of a background save, in place of the transport's.
    """
    if background and not sharded:
        raise ValueError(
            "background=True needs sharded=True, because a single file is streamed over the connections that training uses."
        )
    wait()
    path = Path(path)
    group = transport or _SingleProcessGroup()
    if transport is not None and sharded and (background or ranks):
        group = StoreGroup(transport, ranks, store)
    prepared, error = catch_error(lambda: _prepare_part(part, group.rank, copy=background))

    def write() -> None:
        # Each step is collective. A rank that fails reports its error at the next step, so that no other rank hangs.
        raise_together(group, error, "save: check the state")
        assert prepared is not None
        if writer is not None:  # before any rank writes
            take_error = None
            if group.rank == 0:
                _, take_error = catch_error(lambda: writer.take(path))
            raise_together(group, take_error, "save: take the file")
        check_equal_steps(group.gather(_count_steps(part), "save: compare steps"))
        if sharded:
            _write_sharded(path, prepared, group, keep, writer)
        else:
            _write_single(path, prepared, transport, keep, writer)
        if isinstance(group, StoreGroup):
            group.linger()

    if background:
        return BackgroundSave(write, transport, survives)
    write()
    return None


class _SingleProcessGroup:
    """The group of a process that hosts all workers."""

    rank = 0

    def gather(self, item: Any, what: str) -> list[Any]:
        return [item]


def _prepare_part(part: dict[str, Any], rank: int, copy: bool) -> dict[str, Any]:
    """Convert a part to the types that a file holds. With `copy`, copy its tensors to CPU memory so training can continue."""
    for worker in part.get("workers", ()):
        for name, value in worker["extra"].items():
            _check_extra(name, value, rank)
    part = to_plain_types(convert_extras(part, encode_objects))
    if not copy:
        return part
    return map_tensors(lambda tensor: LazyTensor.of(LazyTensor.of(tensor).load()), part)


def _check_extra(name: str, value: Any, rank: int) -> None:
    """Raise a TypeError that names the innermost value that a checkpoint cannot hold."""
    if catch_error(lambda: to_plain_types(encode_objects(value)))[1] is None:
        return
    for inner_name, item in list_items(name, value):
        _check_extra(inner_name, item, rank)
    raise TypeError(
        f"rank {rank}: {name} is of type {type(value).__name__} or contains other types. A checkpoint contains tensors, plain "
        "Python types, Namespace, Path and torch.device. Convert it with state_dict(), .item(), .tolist(), vars() or str()."
    )


def _count_steps(part: dict[str, Any]) -> Any:
    """Return the step count that all ranks must share, or a tuple of counts for several optimizers.

    It is None for a live optimizer, whose workers are at different steps.
    """
    others = part["workers"][0].get("other_optimizers", ()) if part.get("workers") else ()
    steps = tuple(None if each.get("clock") == "live" else each.get("steps") for each in (part, *others))
    return steps if others else steps[0]


def check_equal_steps(steps: list[Any]) -> None:
    if len(set(steps)) > 1:
        raise ValueError(f"The ranks have taken {steps} steps. Call save after the same step at every rank.")


def _write_single(
    path: Path, part: dict[str, Any], transport: Transport | None, keep: int, writer: Writer | None
) -> None:
    """Stream the parts of all ranks to rank 0, which writes them to one file."""
    # The file holds each tensor's rows from all ranks in turn, so each tensor is fetched separately.
    rest = {key: value for key, value in part.items() if key not in ("leaves", "meter")}
    values = [rest, part["meter"], *part["leaves"].items()]

    def write(ranks: list[list[Any]]) -> None:
        parts = [rest | {"meter": meter, "leaves": dict(leaves)} for rest, meter, *leaves in ranks]
        old_parts = storage.list_shards(path)
        storage.write(path, merge_parts(parts), keep, writer)
        storage.remove_shards(old_parts, storage.shards_in_use(path))

    if transport is None:
        write([values])
    else:
        stream_to_rank_0(transport, values, write, "save: collect the workers' state")


def _write_sharded(path: Path, part: dict[str, Any], group: Group, keep: int, writer: Writer | None) -> None:
    """Write one file per rank, and then commit them all at once by replacing the index at `path`.

    The parts get new names, so the previous checkpoint stays valid until the commit. The draft of the index is created before any
    part. It keeps another run that saves to this path from removing the parts as leftovers.
    """
    old_parts = storage.list_shards(path, f"rank-{group.rank}-" if group.rank else "rank-")
    draft = None
    error = None
    if group.rank == 0:
        draft, error = catch_error(lambda: Draft(path, writer))
    with draft or contextlib.nullcontext():
        raise_together(group, error, "save: begin the index")
        entries = _write_parts(path, part, group)
        index = {"version": storage.VERSION, "n": part["n"], "round": part["round"], "parts": entries}

        def commit(draft: Draft) -> list[str] | None:
            with draft.committing(keep) as file:
                archive.dump(index, file)
            used = storage.shards_in_use(path)
            storage.remove_shards(old_parts, used)
            return used

        used = None
        error = None
        if draft is not None:
            used, error = catch_error(partial(commit, draft))
    raise_together(group, error, "save: write the index")
    used = group.gather(used, "save: remove former parts")[0]
    storage.remove_shards(old_parts, used)  # at every rank, as it may have a disk of its own


def _write_parts(path: Path, part: dict[str, Any], group: Group) -> list[dict[str, Any]]:
    """Write this rank's part to a new file, and return the index entries of all ranks. Every rank must call it."""
    file = storage.shards_folder(path) / f"rank-{group.rank}-{uuid.uuid4().hex[:12]}.pt"
    try:
        raise_together(group, catch_error(lambda: storage.write(file, part))[1], "save: write the parts")
    except OSError:
        catch_error(file.unlink)
        raise
    return group.gather({"file": file.name, "rows": part["rows"], "shard": part.get("shard")}, "save: list the parts")
