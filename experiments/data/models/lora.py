"""Low-rank adapters (Hu et al. 2021, arXiv 2106.09685) by peft, for `task.lora`.

If peft has no default layers for an architecture, the adapters are added to all linear layers below the head, or to the
convolutions if there are no such layers. A model that does not come from transformers needs `target_modules`.

The head of a classifier is trained in full, whatever library it comes from. If a user's model takes the number of classes as an
argument, its head is the last layer with that many outputs. A checkpoint in which the head was frozen resumes with a frozen head.
"""

import dataclasses
import difflib
import re
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf
from torch import Tensor, nn

from experiments.data.models import libraries
from experiments.data.models.factories import find_outputs
from experiments.data.models.heads import find_output_layers
from gossip.oracle.replica import copied
from graphs.numbers import _to_python

Lora = int | Mapping[str, Any] | None  # a rank, or fields of `peft.LoraConfig`
# With these fields peft imports any module that they name, and a stored config must not run code.
IMPORTING = ("megatron_config", "megatron_core")
FREEZE_A = "freeze_a"  # the one field that peft does not have
# The randomly initialised factor. For an embedding, peft swaps A and B.
RANDOM_FACTORS = (".lora_A.", ".lora_embedding_B.")


def import_peft() -> Any:
    return libraries.imported("peft", "'.[transformers]'")


def with_lora(model: nn.Module | Callable[[], nn.Module], lora: Lora) -> nn.Module | Callable[[], nn.Module]:
    """Return a factory that builds the model with LoRA adapters, or `model` unchanged if `lora` is None.

    A weight W (k, m) is frozen and acts as W + (α / r) B A, with trainable A (r, m) and B (k, r). B begins at zero.
    With the field `freeze_a`, A keeps its random values (FFA-LoRA: Sun et al. 2024, arXiv 2403.12313). The average of the
    workers' B then gives the average of their updates B A. A head that was built for the task is trained in full.
    If the factory is called with `trains_head=False`, only the heads of transformers models are trained.
    """
    if lora is None:
        return model
    if isinstance(model, nn.Module):
        model = partial(copied, model)  # peft changes the model that it is given
    return partial(_adapt, model, _read_fields(lora))


def find_frozen_factors(model: nn.Module) -> dict[str, Tensor]:
    """Return the randomly initialised LoRA factors of a model that are frozen, by parameter name."""
    return {name: p for name, p in _find_random_factors(model).items() if not p.requires_grad}


@torch.no_grad()
def load_frozen_factors(model: nn.Module, saved: Mapping[str, Tensor]) -> None:
    """Copy saved frozen LoRA factors into a model.

    Factors of a different shape are skipped, because the check of the trained parameters reports the mismatch.
    """
    for name, factor in _find_random_factors(model).items():
        if name in saved and saved[name].shape == factor.shape:
            factor.copy_(saved[name])


def _find_random_factors(model: nn.Module) -> dict[str, Tensor]:
    return {name: p for name, p in model.named_parameters() if any(part in name for part in RANDOM_FACTORS)}


def _read_fields(lora: Any) -> dict[str, Any]:
    """Validate `task.lora`, a rank or a mapping, and return it as fields of `LoraConfig`. Null selects a field's default."""
    if isinstance(lora, DictConfig):
        lora = OmegaConf.to_container(lora, resolve=True)
    fields: dict[Any, Any] = {"r": _to_python(lora)}
    if isinstance(lora, Mapping):
        fields = {name: _to_python(value) for name, value in lora.items() if value is not None}
    rank = fields.get("r", 1)
    if isinstance(rank, bool) or not isinstance(rank, int) or rank < 1:
        raise ValueError(
            f"The rank in task.lora must be an integer of at least 1, got {rank!r}. Use task.lora=8, a mapping such as "
            "'task.lora={r:8,lora_alpha:16}', or task.lora=null to train all parameters."
        )
    known = [field.name for field in dataclasses.fields(import_peft().LoraConfig) if field.name not in IMPORTING]
    if not isinstance(fields.get(FREEZE_A, False), bool):
        raise ValueError(f"task.lora.freeze_a must be true or false, got {fields[FREEZE_A]!r}.")
    known.append(FREEZE_A)
    for name in fields:
        if name not in known:
            similar = {"rank": ["r"]}.get(name) or difflib.get_close_matches(str(name), known, 1)
            raise ValueError(
                f"task.lora has no field {name}. It takes freeze_a and those of peft.LoraConfig, except Megatron's. "
                f"Did you mean {' or '.join(similar or ['r', 'lora_alpha', 'lora_dropout', 'target_modules'])}?"
            )
    return fields


def _adapt(make: Callable[[], nn.Module], fields: Mapping[str, Any], trains_head: bool = True) -> nn.Module:
    peft = import_peft()
    model = make()
    if hasattr(model, "peft_config"):
        raise ValueError(
            "task.lora cannot be applied to a model that has adapters already. Remove task.lora to train those."
        )
    names_layers = bool({"target_modules", "target_parameters"} & fields.keys())
    if isinstance(model, libraries.import_transformers().PreTrainedModel):
        defaults = _describe_head(model)
        head = _complete_head(model, defaults.get("modules_to_save")) if trains_head else []
        if not names_layers:
            defaults["target_modules"] = _choose_layers(model, head)
    elif names_layers:
        defaults = {}
        head = find_output_layers(model, find_outputs(make)) if trains_head else []
    else:
        raise ValueError(
            f"task.lora cannot choose the layers to adapt in {type(model).__name__}, which is not a transformers model. Use "
            "task.model=transformers:NAME, or name the layers: 'task.lora={r:8,target_modules:[NAME]}'."
        )
    options = {**defaults, **fields}
    freezes_a = options.pop(FREEZE_A, False)
    try:
        trained_in_place = _request_head(model, head, options)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft sets it as each layer needs it
            adapted = peft.get_peft_model(model, peft.LoraConfig(**options))
    except (ValueError, TypeError, NotImplementedError, re.error) as error:
        reason = " ".join(str(error).split())
        raise ValueError(
            f"peft cannot apply task.lora={dict(fields)} to a {type(model).__name__} ({reason:.500})."
        ) from error
    for parameter in trained_in_place:
        parameter.requires_grad_(True)
    if freezes_a:
        for factor in _find_random_factors(adapted).values():
            factor.requires_grad_(False)
    return adapted


def _request_head(model: nn.Module, head: list[str], options: dict[str, Any]) -> list[nn.Parameter]:
    """Add the head to `modules_to_save` in the options, so that peft trains it and saves it with the adapter.

    Returns:
        The parameters of the layers for which that fails, and which must be unfrozen instead. peft matches the end of a name,
        which may fit other layers too, and a layer that it saves cannot have an adapter.
    """
    saved = list(options.get("modules_to_save") or ())
    targets = options.get("target_modules") or ()
    names = [name for name, _ in model.named_modules()]
    in_place = []
    for layer in head:
        if any(f".{saved_name}." in f".{layer}." for saved_name in saved):
            continue
        is_ambiguous = any(name.endswith(f".{layer}") for name in names)
        if isinstance(targets, str):
            is_target = re.fullmatch(targets, layer) is not None
        else:
            is_target = any(f".{layer}".endswith(f".{target}") for target in targets)
        if is_ambiguous or is_target:
            in_place += model.get_submodule(layer).parameters()
        else:
            saved.append(layer)
    options["modules_to_save"] = saved or None
    return in_place


def _describe_head(model: Any) -> dict[str, Any]:
    """Return peft's `task_type` and `modules_to_save` for a transformers model.

    The head of a classifier is new, so it is trained in full and saved with the adapters.
    """
    if model.can_generate():
        return {"task_type": "SEQ_2_SEQ_LM" if model.config.is_encoder_decoder else "CAUSAL_LM"}
    if model.base_model is model:
        return {}
    head = [name for name, part in model.named_children() if part is not model.base_model and list(part.parameters())]
    classifies_texts = type(model).__name__.endswith("ForSequenceClassification")
    return {"modules_to_save": head, "task_type": "SEQ_CLS" if classifies_texts else None}


def _complete_head(model: Any, beside_base: list[str] | None) -> list[str]:
    """Return the names of all layers of a classifier's head: those outside its base model, and newly initialised ones inside."""
    if beside_base is None:
        return []
    if not beside_base:
        return find_output_layers(model, model.config.num_labels)
    if getattr(model, "has_new_pooler", False):  # see `libraries.transformers`
        return [*beside_base, f"{model.base_model_prefix}.pooler"]
    return list(beside_base)


def _choose_layers(model: Any, head: list[str]) -> list[str]:
    """Choose the layers that get adapters: peft's default for the architecture, if it has one.

    Otherwise choose all linear layers outside the head, or all ungrouped convolutions if there is no linear layer.
    """
    default_targets = import_peft().utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(
        model.config.model_type, []
    )
    body = set(model.base_model.modules())
    for name in head:
        body -= set(model.get_submodule(name).modules())
    layers = {name: layer for name, layer in model.named_modules() if layer in body}
    if any(name.rpartition(".")[2] in default_targets for name in layers):
        return list(default_targets)
    linear = [name for name, layer in layers.items() if isinstance(layer, nn.Linear)]
    return linear or [name for name, layer in layers.items() if isinstance(layer, nn.Conv2d) and layer.groups == 1]
