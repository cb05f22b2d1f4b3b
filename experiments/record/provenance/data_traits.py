"""Facts about a task's data that its config cannot tell, and that decide whether a correction affects its runs.

A task lists them in its attribute `data_traits`, and a record in the header field of that name. None means that they are unknown.
`experiments.data.traits` has their names.
"""

from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePath
from typing import Any

from experiments.data.protocols import model_of
from experiments.data.traits import (
    _ENCODED_CLASSES,
    _LABEL_ARGUMENT,
    _OF_MODELS,
    _OF_TARGETS,
    _OWN_LOSS,
    CUSTOM_LAYERS,
    OF_INPUTS,
)
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.settings import dump

Traits = Collection[str] | None
_FOUND_LATER = (*_OF_MODELS, *_OF_TARGETS, *OF_INPUTS)  # a record that lists other traits may still have these


def get_traits(task: object) -> Traits:
    """Return the traits of a task, or None if it does not state them."""
    traits = getattr(task, "data_traits", None)
    stated = sorted(traits) if isinstance(traits, frozenset) else None
    of_model = {
        CUSTOM_LAYERS: _has_custom_layers(task),
        _OWN_LOSS: getattr(task, "_needs_rule", False),
        _LABEL_ARGUMENT: getattr(task, "_ignores_targets", False),
    }
    found = [trait for trait, applies in of_model.items() if applies]
    found += sorted(getattr(task, "_find_metric_traits", frozenset)())
    return [*(stated or ()), *found] if found else stated


def _has_custom_layers(task: Any) -> bool:
    # These import torch, which reading records does not need.
    from gossip.oracle.closures import has_closures
    from gossip.oracle.modes import has_custom_switch

    model = model_of(task)
    if model is None:
        return False
    if any(m._backward_hooks or m._backward_pre_hooks for m in model.modules()):
        return True
    return has_custom_switch(model) or has_closures(model)


def read_traits(headers: Sequence[Mapping[str, Any]]) -> list[Traits]:
    """Return the traits of each record. One that lacks them gets those of a record with the same code and data."""
    known = {_identify_data(each): each["data_traits"] for each in headers if each.get("data_traits") is not None}
    causes: dict[str, set[str]] = {}
    for header in headers:
        for trait in set(header.get("data_traits") or ()).intersection(_FOUND_LATER):
            causes.setdefault(trait, set()).add(_identify_cause(header, trait))
    result = []
    for header in headers:
        traits = header.get("data_traits")
        if traits is None and known:
            traits = known.get(_identify_data(header))
        if traits is None and _lacks_collate_function(header):
            traits = []
        if traits:
            traits = [trait for trait in traits if trait not in _FOUND_LATER]
        if found := [trait for trait in causes if _identify_cause(header, trait) in causes[trait]]:
            traits = sorted({*(traits or ()), *found})
        result.append(traits)
    return result


def _get_task(header: Mapping[str, Any]) -> Mapping[str, Any]:
    task = header.get("config", {}).get("task")
    return task if isinstance(task, Mapping) else {}


def _identify_cause(header: Mapping[str, Any], trait: str) -> str:
    """Describe the parts of a run that decide whether it has this trait."""
    if trait in _OF_MODELS:
        return _identify_model(header)
    task = _get_task(header)
    data = [task.get("data"), task.get("samples"), (header.get("data_digest") or {}).get("training set")]
    if trait in OF_INPUTS:
        named = [task.get(key) for key in ("data", "samples", "path", "data_files")]
        return dump([named, _identify_model(header)])
    if trait != _ENCODED_CLASSES:
        return dump([data, _identify_model(header), task.get("loss"), task.get("metrics")])
    partition = header.get("config", {}).get("partition")
    return dump([data, _identify_data(header), partition.get("column") if isinstance(partition, Mapping) else None])


def _identify_model(header: Mapping[str, Any]) -> str:
    task = _get_task(header)
    return dump([header.get("config", {}).get("code"), class_of(task), task.get("model"), task.get("layers")])


def _identify_data(header: Mapping[str, Any]) -> str:
    config = header.get("config", {})
    task = _get_task(header)
    data = [task.get(key) for key in ("samples", "collate_fn", "labels")]
    if class_of(task) in ("csv", "hf"):
        options = ("path", "name", "data_files", "input", "target", "kind", "header", "model", "tokenizer")
        data += [header.get("files"), *map(task.get, options)]
    return dump([config.get("code") or task.get("path"), class_of(task), class_of(config.get("partition")), data])


def _lacks_collate_function(header: Mapping[str, Any]) -> bool:
    """Return whether the recorded file of task=python shows that it neither defines nor imports a collate function."""
    task = _get_task(header)
    sources = header.get("sources")
    if class_of(task) != "python" or "collate_fn" in task or not isinstance(sources, Mapping):
        return False
    name = PurePath(str(task.get("path"))).name
    texts = [str(text) for path, text in sources.items() if PurePath(path).name == name]
    return bool(texts) and not any("collate_fn" in text or "import *" in text for text in texts)
