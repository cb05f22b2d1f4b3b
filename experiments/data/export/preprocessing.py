"""Records a run's text and image preprocessing and its class names, so that an exported model uses the same ones.

A classifier gets the data's class names, in the order of the pretrained model if that has the same classes. The tokenizer has
the run's pad token and chat template, and for a classifier `task.context` as its maximum length. The export needs no data. With
`device=cpu`, it also reads the test set and, if that is small, compares the model's loss with the record.

The image processor resizes without cropping, as the run did. If torchvision is installed, transformers resizes with it instead
of PIL. Its pixels are rounded differently, which can change a close decision. The export writes a processor only if the task
read its images as bytes, so not for arrays of floats or for a `task.test_transform` that does more than resize and normalise.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from experiments.data.augment import Resize, Standardise, _fit_standardise
from experiments.data.models import libraries
from experiments.data.models.heads import find_order, list_classes, reorder_outputs
from experiments.data.protocols import HasClassNames, Task, model_of, supports
from experiments.data.supervised.task import Supervised
from experiments.data.text.completions import PLAIN_TEMPLATE
from experiments.data.transforms.custom_transforms import TransformTests

BILINEAR = 2  # PIL's number for this filter


def describe_inputs(task: Task, node: Mapping[str, Any]) -> dict[str, Any]:
    """Build a checkpoint's "inputs" entry: the class names and preprocessing of a task with a transformers model.

    Args:
        node: the task's config.

    Returns:
        "class_names", which may be empty, "images" if the task has preprocessed them itself, and "chat_template" if the
        task has given one to a tokenizer that lacks it.
    """
    described: dict[str, Any] = {"class_names": list(task.class_names) if supports(task, HasClassNames) else []}
    template = getattr(getattr(task, "tokenizer", None), "chat_template", None)
    if isinstance(template, str) and template.endswith(PLAIN_TEMPLATE):
        described["chat_template"] = template
    if isinstance(task, Supervised) and getattr(model_of(task), "main_input_name", None) == "pixel_values":
        # task=digits stores pixels in [0, 1]. For other float inputs, the scaling from pixels is unknown.
        are_fractions = str(node.get("_target_")).endswith(".digits.digits")
        if images := _describe_images(task, are_fractions):
            described["images"] = images
    return described


def _describe_images(task: Supervised, are_fractions: bool) -> dict[str, Any] | None:
    """Return the image shape, pixel scale, mean and standard deviation of a task's preprocessing, or None if unknown."""
    if task.feeder.raw != torch.uint8 and not are_fractions:
        return None
    stored = task.test.first(1)[0]
    channels, height, width = libraries.as_image_shape(stored.shape[1:])
    standardise = task.normalise
    if isinstance(standardise, TransformTests):
        examples = task.test.first(8)[0].reshape(-1, channels, height, width).cpu().float() * task.scale
        size = None if standardise.shape[1:] == (height, width) else standardise.shape[1]
        _, height, width = standardise.shape
        standardise = _fit_standardise(standardise, examples, 1.5 / 255, size)  # PIL rounds to bytes after each axis
        if standardise is None:
            return None
    if isinstance(standardise, Resize):
        height = width = standardise.size
        standardise = standardise.standardise
    if standardise is None:
        standardise = Standardise((0.0,), (1.0,))
    if not isinstance(standardise, Standardise):
        return None
    return {
        "shape": [channels, height, width],
        "scale": task.scale / 255 if are_fractions else task.scale,
        "mean": [float(value) for value in standardise.mean],
        "deviation": [float(value) for value in standardise.deviation],
    }


def _describe_own_preprocessing(node: Mapping[str, Any]) -> list[str]:
    """Return a note on how to prepare a model's inputs, if the config of its task has a transform or given statistics."""
    steps = []
    if node.get("test_transform"):
        steps.append(f"task.test_transform={node['test_transform']}")
    elif node.get("transform"):
        steps.append(f"pixels in [0, 1], and the Normalize of task.transform={node['transform']} if it has one")
    elif isinstance(node.get("standardise"), list):
        steps.append("pixels in [0, 1]")
    else:
        return []
    steps += [f"task.{key}={node[key]}" for key in ("standardise", "size") if node.get(key)]
    return [f"prepare the model's images as the run did: {'; '.join(steps)}."]


def is_classifier(model: Any) -> bool:
    """Return whether a transformers model predicts one class or value for a whole text or image."""
    return any(kind in type(model).__name__ for kind in ("ForSequenceClassification", "ForImageClassification"))


def name_classes(model: Any, names: list[str]) -> None:
    """Store class names in a classifier's config. Unless there is one per output, use LABEL_0, LABEL_1 and so on.

    If its config has the same classes in another order, the outputs are put in that order. An adapter is then also right when
    it is loaded with the config of its base model.
    """
    config = model.config
    if len(names) != config.num_labels:
        names = [f"LABEL_{k}" for k in range(config.num_labels)]
    elif (order := find_order(names, list_classes(config))) is not None and reorder_outputs(model, order):
        names = [names[k] for k in order]
    config.id2label = dict(enumerate(names))
    config.label2id = {name: k for k, name in enumerate(names)}
    if hasattr(config, "label_names"):  # the models of timm store these in place of id2label
        config.label_names = names
    if config.num_labels == 1:
        config.problem_type = "regression"  # otherwise a pipeline applies a sigmoid
    elif config.problem_type is not None:
        config.problem_type = "single_label_classification"  # the base model may have had another task


def adopt_padding(tokenizer: Any, config: Any) -> None:
    """Set a missing pad token as in training: the model's `pad_token_id` if it is a special token, or else the end token."""
    if tokenizer.pad_token is not None:
        return
    pad_id = getattr(config, "pad_token_id", None)
    is_special = pad_id in tokenizer.all_special_ids
    tokenizer.pad_token = tokenizer.convert_ids_to_tokens(pad_id) if is_special else tokenizer.eos_token


def write_image_processor(images: Mapping[str, Any], config: Any, folder: Path) -> list[str]:
    """Write an image processor that resizes and normalises as the run did, and return notes for the user.

    Every model gets ViT's processor, because the others also crop, or keep the aspect ratio.
    """
    channels, height, width = images["shape"]
    model_channels = getattr(config, "num_channels", 3)
    repeats = model_channels // len(images["mean"])
    mean = images["mean"] * repeats
    deviation = images["deviation"] * repeats
    options = {
        "image_processor_type": "ViTImageProcessor",
        "do_convert_rgb": model_channels == 3,
        "do_resize": True,
        "size": {"height": height, "width": width},
        "resample": BILINEAR,
        "do_rescale": True,
        "rescale_factor": images["scale"],
        "do_normalize": True,
        "image_mean": mean,
        "image_std": deviation,
    }
    (folder / "preprocessor_config.json").write_text(json.dumps(options, indent=2) + "\n", encoding="utf-8")
    if config.model_type == "timm_wrapper":  # transformers reads the preprocessing of these from the model's config
        config.pretrained_cfg |= {
            "input_size": [model_channels, height, width],
            "interpolation": "bilinear",
            "crop_mode": "squash",
            "crop_pct": 1.0,
            "mean": mean,
            "std": deviation,
        }
    if model_channels != 3:
        return [
            f"a pipeline converts images to RGB, but the model has num_channels={model_channels}. "
            "Call the image processor and the model yourself."
        ]
    if channels == 1:
        return ["the model was trained on grey images. Convert colour images with image.convert('L') first."]
    return []
