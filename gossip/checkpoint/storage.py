"""Checkpoint files. They are written completely or not at all, hold checksums, and run no code when they are read."""

import contextlib
import re
import time
from collections import deque
from pathlib import Path
from typing import Any

from gossip.checkpoint import archive
from gossip.checkpoint.draft import remove_abandoned_drafts, replace_atomically
from gossip.checkpoint.extras import convert_extras, decode_objects, encode_objects
from gossip.checkpoint.lazy import load_tensors, merge_parts
from gossip.checkpoint.migrations import VERSION, must_be_sealed, upgrade_table
from gossip.checkpoint.schema import CheckpointError, explain_load_errors, refuse_unless_sealed
from gossip.checkpoint.writer import Writer

_LARGEST_INDEX = 1 << 26  # bytes; a larger file cannot be the index of a sharded checkpoint
_TICK = 20_000_000  # nanoseconds; a file that is younger may change again without getting another time stamp
# A resume looks into its checkpoint several times. Lazy reads skip the checksums of these files, while they stay unchanged.
verified_files: deque[tuple[int, ...]] = deque(maxlen=4096)


def write(path: str | Path, table: dict[str, Any], keep: int = 0, writer: Writer | None = None) -> None:
    """Write a checkpoint dictionary atomically: after a crash, the previous file remains. Of simultaneous writes, the last wins.

    Args:
        path: the file, for example `run.pt`. Previous checkpoints are `run.1.pt` (the most recent), `run.2.pt`, ….
        keep: the number of previous checkpoints to keep. Other files with such a numbered name are never replaced.
        writer: if given, the file is only replaced if this writer still has the right to do so when the write is complete.

    Raises:
        OSError: the file could not be written, for example because the disk is full.
    """
    with replace_atomically(Path(path), keep, writer) as file:
        archive.dump(convert_extras(table, encode_objects), file)


def read(path: str | Path, lazy: bool = False) -> dict[str, Any]:
    """Read a checkpoint of any version as a dictionary, with torch's safe loader. It may be sharded.

    The file of a sharded checkpoint only lists its `parts`, one per process. The result has these fields, among others. All but
    the first are optional.

    - `leaves`: the tensors of the algorithm's state, with one row per worker.
    - `workers`: the rest of each wrapped worker's state. If `gossip.save` got several optimizers, the fields describe the first,
      and each worker has its parts of the others in `other_optimizers`.
    - `stages`: the numbers of workers, batch sizes and steps of a run that was resumed with other ones.
    - `server`: true if the model is that of an asynchronous parameter server, which is worker 0's row of the leaf `state.s`.
    - `steps_taken` and `model_weights`: with idle workers, the steps of each worker, and 1 for each row of the averaged model.
    - `trainers` and `sample_weights`: the workers whose buffers make up the model's, and their weights. Both go by worker id.
    - `used_links`: whether the algorithm has used its graph, and whether it has used other links.
    - `peft`: for a model with adapters, its base model, the adapters' configs and the sum of each frozen weight.
    - `frozen_factors`: the A matrices of LoRA, if they are not trained.
    - `inputs`: the class names and the preprocessing of a model of transformers.

    Args:
        lazy: leave the workers' tensors on disk until they are used, see `LazyTensor`.

    Raises:
        FileNotFoundError: there is no file.
        CheckpointError: the file has an unknown version, or was changed or damaged.
    """
    table = read_file(path, lazy)
    if "parts" not in table:
        return _decode_extras(table)
    shards = _list_model_shards(table)
    if len(shards) > 1:
        raise CheckpointError(
            f"{path} holds a model in {len(shards)} shards, but read() needs whole models. Use gossip.load or gossip.export."
        )
    table = _decode_extras(read_parts(path, table, shards[0]))
    return table if lazy else load_tensors(table)


def _decode_extras(table: dict[str, Any]) -> dict[str, Any]:
    with explain_load_errors("extra"):
        return convert_extras(table, decode_objects)


def read_shards(path: str | Path) -> list[dict[str, Any]]:
    """Read a lazy checkpoint dictionary for each shard of the model. There is only one if the model is not sharded."""
    table = read_file(path, lazy=True)
    if "parts" not in table:
        return [table]
    return [read_parts(path, table, shard) for shard in _list_model_shards(table)]


def read_parts(path: str | Path, index: dict[str, Any], shard: list[int] | None) -> dict[str, Any]:
    """Read the parts that `index` lists for one shard of the model, and merge them into a lazy checkpoint dictionary."""
    with explain_load_errors("parts"):
        return merge_parts([read_part(path, entry["file"]) for entry in index["parts"] if entry["shard"] == shard])


def read_part(path: str | Path, name: str) -> dict[str, Any]:
    """Lazily read the part file `name` of the sharded checkpoint at `path`."""
    file = shards_folder(Path(path)) / Path(name).name
    original = Path(path).with_stem(re.sub(r"(?<=.)\.\d+$", "", Path(path).stem))  # run.1.pt was written as run.pt
    for candidate in (file, shards_folder(original) / file.name):
        if candidate.is_file():
            return read_file(candidate, lazy=True)
    raise CheckpointError(
        f"{path} is a sharded checkpoint, and its part {file} is missing. Each rank wrote its part to its own disk. Copy the "
        "folder of parts together with the file."
    )


def _list_model_shards(index: dict[str, Any]) -> list[Any]:
    with explain_load_errors("parts"):
        return list({str(entry["shard"]): entry["shard"] for entry in index["parts"]}.values())


def shards_folder(path: Path) -> Path:
    """Return the folder that holds the parts of a sharded checkpoint and of its previous checkpoints."""
    return path.with_name(f"{path.name}.shards")


def shards_in_use(path: Path) -> list[str] | None:
    """Return the names of the part files that a checkpoint and its previous checkpoints use, or None if that is uncertain.

    It is uncertain while another save has a draft, because a save writes its parts before it lists them. The drafts are therefore
    checked first: a save that has no draft by then has either committed its list or never will.
    """
    if not shards_folder(path).is_dir():
        return []
    if not remove_abandoned_drafts(path):
        return None
    pattern = re.compile(rf"{re.escape(path.stem)}\.(\d+){re.escape(path.suffix)}")
    previous = {file: int(match[1]) for file in path.parent.iterdir() if (match := pattern.fullmatch(file.name))}
    names: list[str] = []
    for file in (path, *sorted(previous, key=previous.__getitem__)):  # in the direction in which a new save moves them
        try:
            if file.is_file() and file.stat().st_size < _LARGEST_INDEX:
                names += [entry["file"] for entry in read_file(file, lazy=True).get("parts", ())]
        except CheckpointError, FileNotFoundError:  # the error may be temporary, and the file may list any part
            return None
    return names


def list_shards(path: Path, prefix: str = "rank-") -> list[Path]:
    """List the existing part files of a checkpoint. Call it before the commit, so that it misses those of any later save."""
    return list(shards_folder(path).glob(f"{prefix}*.pt*"))


def remove_shards(parts: list[Path], used: list[str] | None) -> None:
    """Delete the files in `parts` that are not in `used`, the result of `shards_in_use`. If `used` is None, delete nothing."""
    if used is None:
        return
    for file in parts:
        if file.name not in used:
            with contextlib.suppress(OSError):
                file.unlink()


def read_file(path: str | Path, lazy: bool) -> dict[str, Any]:
    """Read, verify and upgrade one file: a whole checkpoint, one part, or the index of a sharded checkpoint."""
    path = Path(path)
    if not path.is_file():
        raise FileNotFoundError(
            f"There is no checkpoint at {path}. Checkpoints are written by gossip.save, and by runs with checkpoint_every."
        )
    status = path.stat()
    identity = status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    is_settled = abs(time.time_ns() - status.st_ctime_ns) > _TICK
    try:
        table = archive.load(path, lazy)
    except Exception as error:
        previous = path.with_stem(f"{path.stem}.1")
        remedy = f"Copy the previous one, {previous.name}, over it" if previous.is_file() else "Resume from another one"
        raise CheckpointError(f"{path} cannot be read as a checkpoint ({error}). {remedy}.") from error
    if not isinstance(table, dict) or "version" not in table:
        raise CheckpointError(
            f"{path} is a file of torch.save, but not a gossip checkpoint. Load it with torch.load, or pass a file that "
            "gossip.save or a run with checkpoint_every wrote."
        )
    version = table["version"]
    if type(version) is not int or not 1 <= version <= VERSION:
        raise CheckpointError(
            f"{path} is a checkpoint of version {version}. This library reads versions 1 to {VERSION}. Resume with the "
            "version that wrote it."
        )
    with explain_load_errors("table"):
        if lazy and identity in verified_files:
            table.pop("seal", None)
        elif must_be_sealed(table):
            refuse_unless_sealed(table, path)
            if is_settled:
                verified_files.append(identity)
        return upgrade_table(table)
