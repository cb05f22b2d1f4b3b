"""Writes a trained language model as a folder that `from_pretrained` of transformers loads, with its config and tokenizer."""

import tempfile
import warnings
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from hydra.utils import get_object
from torch import nn

from experiments.data import libraries
from experiments.data.token_files import find_tokenizer
from experiments.data.tokenising import load_tokenizer
from experiments.data.transformer import GPT

# What the config in a checkpoint may call. A file from elsewhere must not run other code.
TASKS = {f"experiments.data.tasks.{name}" for name in ("tokens.Tokens", "text.text", "hf.hf")}
TASKS |= {"experiments.data.tasks.shakespeare.shakespeare", "experiments.data.tasks.wikitext.wikitext2"}
MODELS = {
    f"experiments.data.{name}" for name in ("transformer.GPT", "llama.llama", "libraries.transformers", "models.lstm")
}


def rebuild_task(stored: Mapping[str, Any]) -> Any:
    """A task with the model of a run, from the node `task` of the config in its checkpoint; None unless both are built in."""
    model = stored.get("model")
    if isinstance(model, str) and model.startswith("transformers:"):
        model = {"_target_": "experiments.data.libraries.transformers", "name": model.partition(":")[2]}
    if stored.get("_target_") not in TASKS or not isinstance(model, Mapping) or model.get("_target_") not in MODELS:
        return None
    if model.get("trust_remote_code"):
        return None

    def options_of(node: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in node.items() if not key.startswith("_") and key != "partition"}

    make = partial(get_object(model["_target_"]), **options_of(model))
    return get_object(stored["_target_"])(**options_of(stored) | {"model": make, "n": 1, "device": "cpu"})


def name_tokenizer(task: Mapping[str, Any]) -> str | None:
    """The tokenizer that has made the tokens of a task, by its node of the config; None if that is not known."""
    kind, model = str(task.get("_target_")).rpartition(".")[2], task.get("model")
    if name := find_tokenizer(task["path"]) if kind == "Tokens" else task.get("tokenizer"):
        return name
    if kind not in ("Tokens", "hf"):  # the others count characters or words themselves
        return None
    if isinstance(model, str):
        return model.partition("transformers:")[2] or None
    return model.get("name") if isinstance(model, Mapping) and model.get("pretrained") else None


def write_folder(model: nn.Module, tokenizer_name: str | None, out: str) -> str:
    """Write the weights, config and tokenizer of a model, which may be changed. Returns the name of the class that loads it."""
    library = libraries.imported("transformers", "'.[hf]'")
    converted = as_gpt2(model) if type(model) is GPT else model
    if not isinstance(converted, library.PreTrainedModel):
        raise ValueError(
            f"format=transformers with the model {type(model).__name__}, which has no counterpart in transformers. Those of "
            "task.model=gpt, llama and transformers have. Leave the format out for a state dict."
        )
    tokenizer = None if tokenizer_name is None else load_tokenizer(tokenizer_name)
    if converted.can_generate():
        converted.config.use_cache = converted.generation_config.use_cache = True  # training has switched it off
        if tokenizer is not None:
            _adopt_special_tokens(converted, tokenizer)
    folder = Path(out).expanduser()
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(
        prefix=".unfinished-", dir=folder
    ) as unfinished:  # a failure leaves a former export
        converted.save_pretrained(unfinished)
        if tokenizer is not None:
            tokenizer.save_pretrained(unfinished)
        for file in Path(unfinished).iterdir():
            file.replace(folder / file.name)
    return type(converted).__name__


def _adopt_special_tokens(model: Any, tokenizer: Any) -> None:
    """Let generation begin and end with the tokens that separated the documents."""
    rows = model.get_input_embeddings().num_embeddings
    if len(tokenizer) > rows:
        warnings.warn(
            f"The tokenizer has {len(tokenizer)} tokens, and the model knows only {rows}. Give tokenizer=… the one that has "
            "made the training tokens, or train with task.vocabulary.",
            stacklevel=2,
        )
    end = tokenizer.sep_token_id if tokenizer.eos_token_id is None else tokenizer.eos_token_id
    for config in (model.config, model.generation_config):
        config.bos_token_id, config.eos_token_id = tokenizer.bos_token_id, end


@torch.no_grad()
def as_gpt2(model: GPT) -> nn.Module:
    """A `transformers.GPT2LMHeadModel` with the same logits, up to rounding.

    Its output layer has no bias. So the last norm gives z + 1 in place of γ z + β, where z sums to 0, and W (γ z + β) + b becomes
    W′ (z + 1): each row of W′ is that of W γ, shifted so that its sum is the entry of W β + b.
    """
    library = libraries.imported("transformers", "'.[hf]'")
    blocks: Any = model.blocks
    (vocabulary, width), context = model.token.weight.shape, len(model.place.weight)
    config = library.GPT2Config(
        vocab_size=vocabulary,
        n_positions=context,
        n_embd=width,
        n_layer=len(blocks),
        n_head=blocks[0].heads,
        activation_function="gelu",
        layer_norm_epsilon=model.norm.eps,
        tie_word_embeddings=False,
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0),
        **dict.fromkeys(("bos_token_id", "eos_token_id")),
    )
    scaled = model.head.weight * model.norm.weight
    sums = model.head.weight @ model.norm.bias + model.head.bias
    weights = {"wte.weight": model.token.weight, "wpe.weight": model.place.weight}
    weights |= dict.fromkeys(("ln_f.weight", "ln_f.bias"), torch.ones_like(model.norm.weight))
    for i, block in enumerate(blocks):
        layers = {"ln_1": block.norm, "attn.c_attn": block.mix, "attn.c_proj": block.join}
        layers |= {"ln_2": block.mlp[0], "mlp.c_fc": block.mlp[1], "mlp.c_proj": block.mlp[3]}
        for name, layer in layers.items():  # GPT-2 stores its matrices transposed
            weights |= {f"h.{i}.{name}.weight": layer.weight.t(), f"h.{i}.{name}.bias": layer.bias}
    converted = library.GPT2LMHeadModel(config).to(scaled.dtype)
    converted.transformer.load_state_dict(weights)
    converted.lm_head.weight.copy_(scaled + ((sums - scaled.sum(1)) / width)[:, None])
    return converted
