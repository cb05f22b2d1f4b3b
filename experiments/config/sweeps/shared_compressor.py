"""In `algorithm=dpsgd,choco compressor=topk`, the compressor is meant for CHOCO-SGD, so D-PSGD needs no note on it."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from experiments.record.diagnostics.notes import NO_COMPRESSOR, Note
from experiments.record.provenance.effective import class_of


def list_used_compressors(configs: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the class names of the compressors that the algorithms of these configs take."""
    algorithms = (config.get("algorithm") for config in configs)
    return {class_of(algorithm.get("compressor")) for algorithm in algorithms if isinstance(algorithm, Mapping)}


def drop_note_if_used(notes: Iterable[Note], config: Mapping[str, Any], used: Collection[str]) -> list[Note]:
    """Return a job's notes, without that on its ignored compressor if other jobs have `used` it."""
    is_used = class_of(config.get("compressor")) in used
    return [note for note in notes if note.kind != NO_COMPRESSOR or not is_used]
