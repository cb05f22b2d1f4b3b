"""Writes the adapter of a peft model as a folder that `PeftModel.from_pretrained` loads, or merges it into its base model.

The export loads what it has written, and keeps the files only if their outputs match those of the averaged model. It also
checks that the base model still has the weights that the run used.

An adapter refers to its base model by name. If that name does not load the run's base model, the export also writes the base
model to the subfolder `base-model`. This happens if the base model had random weights, or if training has changed its BatchNorm
statistics. If your own file built such a base model, name that file again with `task.model=FILE.py:NAME`.

An adapter's class names are in `base_config.json`. Load an adapter with the call that the export prints. Given only the folder, a
pipeline takes the class names, the tokenizer and the image processor from the base model. The call also has the tokens at which
generation stops, which an adapter cannot store.
"""

import json
import warnings
from pathlib import Path
from typing import Any

from torch import nn

from experiments.data.export.destination import BASE_CONFIG, BASE_FOLDER
from experiments.data.export.output_check import OutputCheck
from experiments.data.export.preprocessing import is_classifier
from experiments.data.models.lora import import_peft
from experiments.data.models.serialization import (
    find_changed_weight,
    load_base_model,
    name_peft_base,
    sum_frozen_weights,
)
from gossip.oracle.replica import copied

# Differences in these options of a config do not change a model's outputs, or follow from `num_labels`.
INCIDENTAL = ("_name_or_path", "architectures", "dtype", "use_cache", "id2label", "label2id", "problem_type")


def refuse_base_folder(model: Any, folder: Path) -> None:
    """Raise ValueError if an export to this folder would replace the base model."""
    name = name_peft_base(model)
    if name is not None and Path(name).resolve() in (folder.resolve(), (folder / BASE_FOLDER).resolve()):
        raise ValueError(
            f"out={folder} holds the base model that the run needs, and the export would overwrite it. Choose another "
            "folder."
        )


def merge_adapter(model: Any) -> Any:
    """Merge the adapter into the base model and return that model. This modifies `model` in place.

    Each adapted weight W becomes W + (α / r) B A.
    """
    base = model.get_base_model()
    head = base.get_output_embeddings()
    embedding = _find_embedding(base)
    if head is not None and any(hasattr(layer, "base_layer") for layer in (head, embedding)):
        head = getattr(head, "base_layer", head)  # the two may share a weight, but do not share an adapter
        head.weight = nn.Parameter(head.weight.detach().clone())
        base.config.tie_word_embeddings = False
    try:
        return model.merge_and_unload()
    except (AttributeError, NotImplementedError, ValueError) as error:
        raise ValueError(
            f"peft cannot merge an adapter with a {type(model.active_peft_config).__name__} ({error}). Export without "
            "merge=true."
        ) from error


def _find_embedding(base: Any) -> nn.Module | None:
    return base.get_input_embeddings() if base.main_input_name == "input_ids" else None


def write_adapter(model: Any, unfinished: Path, folder: Path, check: OutputCheck, tokenizer: Any) -> list[str] | None:
    """Write the active adapter. Also write the base model, unless loading it by name gives the one that the run used.

    If only the config of the base model differs, as in its class names, that config is written to `BASE_CONFIG`.

    Args:
        unfinished: where the files are written. They are moved to `folder` afterwards.

    Returns:
        Notes on how to load the base model, or None if the reloaded adapter's outputs differ from those of `model`.
    """
    name = name_peft_base(model)
    trained = model.get_base_model()
    if name is not None and (base := load_base_model(type(trained), name, trained.config)) is not None:
        _save(model, unfinished, base_model_name_or_path=name)
        loaded = _load(base, unfinished, model.active_adapter)
        if find_changed_weight(loaded, sum_frozen_weights(model)) is None and check.passes(loaded, tokenizer):
            notes = _advise_on_loading(trained.config, name)
            if notes or is_classifier(trained):
                trained.config.to_json_file(unfinished / BASE_CONFIG)
            return notes
        del base, loaded
    # An initialisation such as PiSSA has changed the base model, and must not do so again when the adapter is loaded.
    init_fields = {"init_lora_weights": True} if hasattr(model.active_peft_config, "init_lora_weights") else {}
    _save(model, unfinished, base_model_name_or_path=str((folder / BASE_FOLDER).resolve()), **init_fields)
    bare_base = trained
    if not model.active_peft_config.is_prompt_learning:  # the adapter is inside the base model
        model_copy: Any = copied(model)
        bare_base = model_copy.unload()
    bare_base.save_pretrained(unfinished / BASE_FOLDER)
    loaded = _load(type(bare_base).from_pretrained(unfinished / BASE_FOLDER), unfinished, model.active_adapter)
    if not check.passes(loaded, tokenizer):
        return None
    reason = "has no name" if name is None else f"differs from {name}"
    return [f"the run's base model {reason}, so it was written to {folder / BASE_FOLDER}. Load the adapter onto that."]


def loads_without_peft_model(kind: Any, folder: Path, check: OutputCheck) -> bool:
    """Return whether transformers loads an exported adapter directly, as a pipeline does, and reproduces its outputs."""
    config = str(folder / BASE_CONFIG) if (folder / BASE_CONFIG).exists() else None
    with warnings.catch_warnings(action="ignore"):  # they would concern only this check
        try:
            loaded = load_base_model(kind, str(folder), config)
            return loaded is not None and check.passes(loaded)
        except RuntimeError, TypeError, KeyError, AttributeError:  # it supports only some kinds of adapters
            return False


def _save(model: Any, folder: Path, **fields: Any) -> None:
    """Write the active adapter to the top level of `folder`, and override `fields` in its config."""
    adapter = model.active_adapter
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Setting `save_embedding_layers`|Could not find a config file")
        model.save_pretrained(str(folder), selected_adapters=[adapter])
    (folder / "README.md").unlink(missing_ok=True)  # peft's empty model card would replace the user's README
    if adapter != "default":
        for file in list((folder / adapter).iterdir()):
            file.replace(folder / file.name)
    config = folder / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text("utf-8")) | fields, indent=2), "utf-8")


def _load(base: nn.Module, folder: Path, adapter: str) -> nn.Module:
    with warnings.catch_warnings(action="ignore"):  # they would concern only this check
        return import_peft().PeftModel.from_pretrained(base, str(folder), adapter, torch_device="cpu")


def _advise_on_loading(config: Any, name: str) -> list[str]:
    """Return a note with the `from_pretrained` options that reproduce the run's base config, or [] if none are needed."""
    stored = type(config).from_pretrained(name)
    run_options = {**config.to_dict(), "num_labels": config.num_labels}
    stored_options = {**stored.to_dict(), "num_labels": stored.num_labels}
    options = {
        key: value for key, value in run_options.items() if key not in INCIDENTAL and value != stored_options.get(key)
    }
    if not options:
        return []
    if options.keys() & {"num_labels", "vocab_size"}:
        options["ignore_mismatched_sizes"] = True
    arguments = ", ".join(f"{key}={value!r}" for key, value in options.items())
    return [f"load the base model as the run did: from_pretrained({name!r}, {arguments})"]
