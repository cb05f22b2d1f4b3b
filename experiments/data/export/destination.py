"""Moves an exported model into a folder that may already hold a previous export or the user's files."""

import contextlib
import itertools
import json
from pathlib import Path

MANIFEST = ".export.json"  # the size and modification time of each file that an export has written
BASE_FOLDER = "base-model"  # beside an adapter whose base model cannot be loaded by its name
BASE_CONFIG = "base_config.json"  # beside an adapter, where a config.json would be taken for a whole model
# Files that `from_pretrained` would mistake for a part of the new model or its tokenizer.
READ_BY_TRANSFORMERS = (
    *(
        "config.json",
        "generation_config.json",
        "adapter_config.json",
        "adapter_model.*",
        "model.safetensors*",
        "model-*-of-*.safetensors",
        "pytorch_model*.bin*",
    ),
    *("tokenizer.json", "tokenizer_config.json", "tokenizer.model", "special_tokens_map.json", "added_tokens.json"),
    *("vocab.json", "vocab.txt", "merges.txt", "spiece.model", "sentencepiece*.model", "tekken.json"),
    *("chat_template.j*", "additional_chat_templates/*"),
    *("preprocessor_config.json", "processor_config.json", BASE_CONFIG),
)


def move_into(folder: Path, written: Path) -> Path | None:
    """Move the files in `written` into `folder`, replacing the files of any previous model.

    Unchanged files of a previous export are deleted. Other conflicting files are moved to a new backup subfolder.

    Returns:
        The backup folder, or None if none was needed.
    """
    new = [file.relative_to(written) for file in written.rglob("*") if file.is_file()]
    replaced = {file for pattern in READ_BY_TRANSFORMERS for file in folder.glob(pattern)}
    replaced |= {folder / name for name in new}
    manifest = {}
    with contextlib.suppress(OSError, ValueError, TypeError):
        manifest = dict(json.loads((folder / MANIFEST).read_text(encoding="utf-8")))
    replaced |= {file for file in folder.glob(f"{BASE_FOLDER}/*") if file.relative_to(folder).as_posix() in manifest}
    candidates = (folder / f"former-{k}" for k in itertools.count(1))
    backup = next(path for path in candidates if not path.exists())
    for file in filter(Path.exists, replaced):
        name = file.relative_to(folder)
        if manifest.get(name.as_posix()) == _stamp(file):
            file.unlink()
        else:
            _move(file, backup / name)
    stamps = {name.as_posix(): _stamp(written / name) for name in new}
    (written / MANIFEST).write_text(json.dumps(stamps), encoding="utf-8")
    for name in (*new, MANIFEST):
        _move(written / name, folder / name)
    return backup if backup.exists() else None


def _stamp(file: Path) -> list[int]:
    status = file.stat()
    return [status.st_size, status.st_mtime_ns]


def _move(file: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    file.replace(target)
