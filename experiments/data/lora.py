"""Low-rank adapters (Hu et al. 2021, arXiv 2106.09685) by peft, for `task.lora`."""

import dataclasses
import difflib
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from omegaconf import DictConfig, OmegaConf
from torch import nn

from experiments.data import libraries
from gossip.oracle.replica import copied

Lora = int | Mapping[str, Any] | None  # a rank, or fields of `peft.LoraConfig`
# With these fields peft imports any module that they name, and a stored config must not run code.
IMPORTING = ("megatron_config", "megatron_core")


def import_peft() -> Any:
    return libraries.imported("peft", "'.[transformers]'")


def with_lora(model: nn.Module | Callable[[], nn.Module], lora: Lora) -> nn.Module | Callable[[], nn.Module]:
    """A function that makes the model with adapters, or the model as it is if `lora` is None.

    A weight W (k, m) is frozen and acts as W + (α / r) B A, with trainable A (r, m) and B (k, r). B begins at zero.
    """
    if lora is None:
        return model
    if isinstance(model, nn.Module):
        model = partial(copied, model)  # peft changes the model that it is given
    return partial(_adapt, model, _read_fields(lora))


def _read_fields(lora: Any) -> dict[str, Any]:
    """The fields of `LoraConfig` that a rank or a mapping gives. Null stands for a field's default."""
    if isinstance(lora, DictConfig):
        lora = OmegaConf.to_container(lora, resolve=True)
    fields: dict[Any, Any] = {"r": lora}
    if isinstance(lora, Mapping):
        fields = {name: value for name, value in lora.items() if value is not None}
    rank = fields.get("r", 1)
    if isinstance(rank, bool) or not isinstance(rank, int) or rank < 1:
        raise ValueError(
            f"task.lora has the rank {rank}. A rank is a whole number of at least 1. Give task.lora=8, a mapping such as "
            "'task.lora={r:8,lora_alpha:16}', or task.lora=null to train all parameters."
        )
    known = [field.name for field in dataclasses.fields(import_peft().LoraConfig) if field.name not in IMPORTING]
    for name in fields:
        if name not in known:
            similar = {"rank": ["r"]}.get(name) or difflib.get_close_matches(str(name), known, 1)
            raise ValueError(
                f"task.lora has no field {name}. It takes those of peft.LoraConfig, except Megatron's. "
                f"Did you mean {' or '.join(similar or ['r', 'lora_alpha', 'lora_dropout', 'target_modules'])}?"
            )
    return fields


def _adapt(make: Callable[[], nn.Module], fields: Mapping[str, Any]) -> nn.Module:
    peft, model = import_peft(), make()
    if hasattr(model, "peft_config"):
        raise ValueError("task.lora with a model that has adapters already. One set is trained. Leave task.lora out.")
    names_layers = bool({"target_modules", "target_parameters"} & fields.keys())
    if isinstance(model, libraries.import_transformers().PreTrainedModel):
        defaults = _describe_head(model)
        if not names_layers:
            defaults["target_modules"] = _choose_layers(model)
    elif names_layers:
        defaults = {}
    else:
        raise ValueError(
            f"task.lora with the model {type(model).__name__}. Only of a model of transformers is it known which layers get "
            "adapters. Give task.model=transformers:NAME, or name the layers: 'task.lora={r:8,target_modules:[NAME]}'."
        )
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft sets it as each layer needs it
            return peft.get_peft_model(model, peft.LoraConfig(**{**defaults, **fields}))
    except (ValueError, TypeError, NotImplementedError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(
            f"peft cannot apply task.lora={dict(fields)} to a {type(model).__name__} ({reason:.500}). Correct these fields."
        ) from error


def _describe_head(model: Any) -> dict[str, Any]:
    """The kind of a model for peft. The head of a classifier is new, so it is trained whole and saved with the adapters."""
    if model.can_generate():
        return {"task_type": "SEQ_2_SEQ_LM" if model.config.is_encoder_decoder else "CAUSAL_LM"}
    if model.base_model is model:
        return {}
    head = [name for name, part in model.named_children() if part is not model.base_model and list(part.parameters())]
    classifies_texts = type(model).__name__.endswith("ForSequenceClassification")
    return {"modules_to_save": head, "task_type": "SEQ_CLS" if classifies_texts else None}


def _choose_layers(model: Any) -> list[str]:
    """peft's choice for the architecture. Without one, all linear layers below the head, or else all convolutions."""
    usual = import_peft().utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(model.config.model_type, [])
    body = set(model.base_model.modules())
    layers = {name: layer for name, layer in model.named_modules() if layer in body}
    if any(name.rpartition(".")[2] in usual for name in layers):
        return list(usual)
    linear = [name for name, layer in layers.items() if isinstance(layer, nn.Linear)]
    return linear or [name for name, layer in layers.items() if isinstance(layer, nn.Conv2d) and layer.groups == 1]
