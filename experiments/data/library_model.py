"""What a checkpoint keeps of a model and its tokenizer, so that an export needs neither the corpus nor a base model."""

import contextlib
import copy
import json
import math
import os
import sys
import warnings
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from experiments.data import libraries
from experiments.data.lora import IMPORTING, find_frozen_factors, import_peft, load_frozen_factors
from experiments.data.token_files import find_tokenizer
from gossip.oracle.buffers import portable


def name_base_model(task: Mapping[str, Any]) -> str | None:
    """The pretrained model of transformers that a task begins with, by its node of the config."""
    model = task.get("model")
    if isinstance(model, str):
        return model.partition("transformers:")[2] or None
    return model.get("name") if isinstance(model, Mapping) and model.get("pretrained") else None


def name_tokenizer(task: Mapping[str, Any]) -> str | None:
    """The tokenizer that has made the tokens of a task, by its node of the config; None if that is not known."""
    kind, name = str(task.get("_target_")).rpartition(".")[2], task.get("tokenizer")
    if kind == "Tokens":
        with contextlib.suppress(OSError, ValueError):  # the corpus is no longer there
            name = find_tokenizer(task["path"])
    if not name and kind in ("Tokens", "hf"):  # the others count characters or words themselves
        name = name_base_model(task)
    if not name and kind == "hf":  # a model with random weights may still be named by a folder or on the Hub
        name = _name_untrained_model(task.get("model"))
    return _from_anywhere(name) if isinstance(name, str) else None


def _name_untrained_model(model: Any) -> str | None:
    if not isinstance(model, Mapping) or model.get("_target_") != "experiments.data.libraries.transformers":
        return None
    return None if model["name"] in libraries.import_transformers().CONFIG_MAPPING else model["name"]


def describe_library_model(model: nn.Module | None, task: Mapping[str, Any]) -> dict[str, Any]:
    """A checkpoint's "tokenizer", and its "transformers" or "peft" if the model is of a class of that library.

    "frozen_factors" holds the factors of adapters that are random but not trained, as nothing else could supply them.
    """
    fields: dict[str, Any] = {"tokenizer": name} if (name := name_tokenizer(task)) else {}
    own: Any = model
    if _is_of_transformers(own):
        fields["transformers"] = _describe_class(own, name_base_model(task))
    elif is_peft_model(own) and _is_of_transformers(own.get_base_model()):
        fields["peft"] = _describe_class(own.get_base_model(), name_peft_base(own)) | {
            "adapters": {key: json.dumps(each.to_dict(), default=_as_json) for key, each in own.peft_config.items()},
            "active": own.active_adapter,
            "frozen": sum_frozen_weights(own),
        }
    if is_peft_model(own) and (factors := find_frozen_factors(own)):
        fields["frozen_factors"] = portable({name: factor.detach() for name, factor in factors.items()})
    return fields


def is_peft_model(model: Any) -> bool:
    """Whether a model is a `peft.PeftModel`. peft is not imported for this."""
    return isinstance(model, getattr(sys.modules.get("peft"), "PeftModel", ()))


def unwrap_adapters(model: Any) -> Any:
    """The base of a peft model, with the adapters inside it; any other model as it is."""
    return model.get_base_model() if is_peft_model(model) else model


def name_peft_base(model: Any) -> str | None:
    """The name or the folder from which the base of a peft model was loaded."""
    name = getattr(model.get_base_model(), "name_or_path", None)
    return _from_anywhere(name) if name else None


def _is_of_transformers(model: Any) -> bool:
    if "transformers" not in sys.modules or not type(model).__module__.startswith("transformers.models."):
        return False
    return isinstance(model, sys.modules["transformers"].PreTrainedModel)


def _describe_class(model: Any, base: str | None) -> dict[str, Any]:
    generation = getattr(model, "generation_config", None)
    return {
        "class": type(model).__name__,
        "config": model.config.to_json_string(use_diff=False),
        "generation": None if generation is None else generation.to_json_string(),
        "base": base and _from_anywhere(base),
    }


def _as_json(value: Any) -> Any:
    return sorted(value) if isinstance(value, set) else str(value)


def sum_frozen_weights(model: nn.Module) -> dict[str, float]:
    """The sum of each frozen weight of a peft model. A checkpoint lacks these weights, and recognises them by their sums.

    Weights that peft has replaced by a trained copy are left out: they are not used, and those of a new head are random.
    """
    frozen = {
        name: p for name, p in model.named_parameters() if not p.requires_grad and ".original_module." not in name
    }
    if not frozen:
        return {}
    return dict(zip(frozen, torch.stack([p.sum() for p in frozen.values()]).tolist()))


def find_changed_weight(model: nn.Module, sums: Mapping[str, float]) -> str | None:
    """The name of a weight that the model lacks, or whose sum differs from that in `sums` by more than rounding explains."""
    weights = dict(model.named_parameters(remove_duplicate=False))
    for name, expected in sums.items():
        if name not in weights:
            return name
        weight = weights[name].detach()
        if not math.isclose(float(weight.sum()), expected, rel_tol=1e-4, abs_tol=1e-4 * float(weight.norm()) + 1e-12):
            return name
    return None


def load_base_model(kind: Any, name: str, config: Any) -> Any:
    """The pretrained model of this name with a run's config; None if it is not at hand."""
    logging = libraries.import_transformers().logging
    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()  # it would advise to train the new head, which the adapter replaces
    try:
        return kind.from_pretrained(
            name, config=copy.deepcopy(config), dtype=torch.float32, ignore_mismatched_sizes=True
        )
    except (OSError, ValueError):
        return None
    finally:
        logging.set_verbosity(verbosity)


def rebuild_peft_model(
    described: Mapping[str, Any], dtype: torch.dtype, frozen_factors: Mapping[str, torch.Tensor] | None = None
) -> nn.Module | None:
    """A model with new adapters from a checkpoint's "peft"; None unless its base model loads with the run's weights."""
    kind, config = _find_class(described)
    base = load_base_model(kind, described["base"], config) if described["base"] else None
    if base is None:
        return None
    peft, model = import_peft(), None
    with warnings.catch_warnings(action="ignore"):  # the run has shown them
        for name, text in described["adapters"].items():
            fields = {key: value for key, value in json.loads(text).items() if key not in IMPORTING}
            if model is None:
                model = peft.get_peft_model(base, peft.PeftConfig.from_peft_type(**fields), name)
            else:
                model.add_adapter(name, peft.PeftConfig.from_peft_type(**fields))
    if model is None:
        return None
    load_frozen_factors(model.to(dtype), frozen_factors or {})
    if find_changed_weight(model, described["frozen"]) is not None:
        return None
    model.set_adapter(described["active"])
    return model


def rebuild_library_model(described: Mapping[str, Any]) -> nn.Module:
    """A model with random weights from a checkpoint's "transformers". Only the library's own code runs."""
    kind, config = _find_class(described)
    model = kind(config)
    if described["generation"] is not None:
        generation = json.loads(described["generation"])
        model.generation_config = libraries.import_transformers().GenerationConfig.from_dict(generation)
    return model


def _find_class(described: Mapping[str, Any]) -> tuple[Any, Any]:
    """The class of a described model, and its config."""
    library = libraries.import_transformers()
    kind: Any = getattr(library, str(described["class"]), None)
    if not isinstance(kind, type) or not issubclass(kind, library.PreTrainedModel):
        raise ValueError(
            f"The run's model is a {described['class']}, which transformers does not have. Update transformers."
        )
    model_class: Any = kind
    return kind, model_class.config_class.from_dict(json.loads(described["config"], object_hook=_without_code))


def _without_code(options: dict[str, Any]) -> dict[str, Any]:
    """The options of a config without those that may name code on the Hub."""
    return {
        key: value
        for key, value in options.items()
        if key not in ("auto_map", "quantization_config") and "_implementation" not in key
    }


def _from_anywhere(name: str) -> str:
    """A name on the Hub as it is, and a folder by its absolute path."""
    folder = os.path.expanduser(name)
    return os.path.abspath(folder) if os.path.isdir(folder) else name
