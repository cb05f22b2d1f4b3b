"""task=hf and the models of other libraries, on small local data sets and without the Hub."""

import json
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hydra.errors import InstantiationException
from PIL import Image
from torch import nn

from experiments.config.options import make_config
from experiments.data.own_model import maker
from experiments.data.tasks import hf
from experiments.runners import trainer
from experiments.runners.building import build

TINY = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
RANDOM = ["task.model=transformers", "task.model.pretrained=false", *(f"+task.model.{k}={v}" for k, v in TINY.items())]


@pytest.fixture
def datasets(monkeypatch, tmp_path):
    library = pytest.importorskip("datasets")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr(library.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(library.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    return library


@pytest.fixture
def saved(datasets, tmp_path):
    """A set in which the image, the text and the number each tell the label, which its test split hides."""
    label = [0, 1] * 12
    images = [Image.fromarray(np.full((8, 8), 50 + 100 * y, np.uint8)) for y in label]
    columns = {"image": images, "text": ["no", "yes yes"] * 12, "x": [-1.0, 1.0] * 12, "user": [*"aabb"] * 6}
    splits = {
        name: datasets.Dataset.from_dict(columns | {"label": y})
        for name, y in {"train": label, "validation": label, "test": [-1] * 24}.items()
    }
    datasets.DatasetDict(splits).cast_column("label", datasets.ClassLabel(2)).save_to_disk(tmp_path / "set")
    return f"task.path={tmp_path / 'set'}"


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def trained(*options):
    common = ["task=hf", "n=2", "batch=6", "partition=iid", "rounds=20", "optimizer=adam", "optimizer.lr=0.03"]
    chosen, rows = make_config([*common, *options]), []
    trainer.train(chosen, build(chosen), rows.append)
    return rows


@pytest.mark.parametrize(
    "options",
    [
        ["task.input=x", "partition=by_column", "partition.column=user", 'task.train="train[:50%]"'],
        ["task.standardise=true", *RANDOM, "task.model.name=vit", "+task.model.patch_size=4"],
        ["task.input=text", *RANDOM, "task.model.name=llama", "validation=0.2"],
    ],
    ids=["numbers", "images", "texts"],
)
def test_each_kind_of_input_is_learned(saved, options):
    assert trained(saved, *options)[-1]["eval/average/accuracy"] == 1


def test_images_that_are_read_batch_by_batch_give_the_same_run(saved, monkeypatch):
    options = [saved, "task.standardise=true", "task.augment=true", "dtype=float64", "rounds=3"]
    held = trained(*options)[-1]["eval/mean/loss"]
    monkeypatch.setattr(hf, "HELD", 0)
    monkeypatch.setattr("experiments.data.supervised.intake.MANY", 0)
    assert trained(*options)[-1]["eval/mean/loss"] == pytest.approx(held)


@pytest.mark.parametrize("pretrained", [False, True])
def test_a_file_of_texts_trains_a_language_model(datasets, tmp_path, pretrained):
    import transformers

    model = ["task.model=lstm", "task.model.width=8"]
    if pretrained:
        transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=384, **TINY)).save_pretrained(
            tmp_path / "model"
        )
        transformers.ByT5Tokenizer().save_pretrained(tmp_path / "model")
        model = [f"task.model=transformers:{tmp_path / 'model'}"]
    (tmp_path / "a.txt").write_text("abcabc\n\n" * 40)
    rows = trained("task.path=text", f"task.data_files={tmp_path / 'a.txt'}", "task.context=8", *model)
    assert rows[-1]["eval/average/perplexity"] < 10 < 200 < rows[0]["eval/average/perplexity"]


def test_wrong_columns_and_splits_are_refused(saved):
    for option, words in {
        "task.input=imag": "is no column.*Choose from image, text",
        "task.input=[image,x]": "not one kind of input",
        "task.input=text": "no default model",
        "task.test=test": "some samples have no label",
        "task.train=training": "Unknown split",
    }.items():
        with pytest.raises(InstantiationException, match=words):
            trained(saved, option)


class FixedSize(nn.Module):
    """Like the vision transformers of both libraries."""

    def __init__(self, name, num_classes, image_size=224, img_size=224, **_):
        super().__init__()
        self.image_size, self.patch_embed = min(image_size, img_size), nn.Linear(1, num_classes)
        assert self.image_size % int(name) == 0, "indivisible by the patch size"

    def forward(self, x):
        assert x.shape[-1] == self.image_size
        return self.patch_embed(x.mean((1, 2, 3))[:, None])


@pytest.mark.parametrize("library", ["torchvision", "timm"])
def test_a_vision_transformer_gets_the_size_of_the_images(monkeypatch, library):
    stand_in = SimpleNamespace(create_model=FixedSize, models=SimpleNamespace(get_model=FixedSize))
    monkeypatch.setitem(sys.modules, library, stand_in)
    assert maker(f"{library}:16", (3, 32, 32), 10)()(torch.zeros(2, 3, 32, 32)).shape == (2, 10)
    with pytest.raises(ValueError, match=r"(?s)\(1, 28, 28\) \(indivisible.*smaller patches"):
        maker(f"{library}:16", (784,), 10)()


@pytest.mark.parametrize("library", ["torchvision", "timm"])
def test_a_named_model_gets_the_classes_and_images_of_the_task(monkeypatch, library):
    def make(name, num_classes, in_chans=3, pretrained=False):
        assert (name, pretrained) == ("net", False)
        return nn.Sequential(nn.Conv2d(in_chans, num_classes, 8), nn.Flatten())

    monkeypatch.setitem(
        sys.modules, library, SimpleNamespace(create_model=make, models=SimpleNamespace(get_model=make))
    )
    task = build(make_config([f"task.model={library}", "task.model.name=net", "n=2"])).task
    assert task.layout.shapes[0] == (10, 1 if library == "timm" else 3, 8, 8)
    assert task.gradient(task.initial().repeat(2, 1), torch.arange(2), 0)[0].any()
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ValueError, match=f"pip install {library}"):
        maker(f"{library}:net", (64,), 10)()


def test_class_names_are_in_the_order_of_the_outputs(datasets, tmp_path):
    data = datasets.Dataset.from_dict({"x": [0.0, 1.0] * 10, "label": [0, 1] * 10, "colour": ["red", "blue"] * 10})
    data.cast_column("label", datasets.ClassLabel(names=["yes", "no"])).save_to_disk(tmp_path / "set")
    assert hf.hf(str(tmp_path / "set"), 2, input="x").class_names == ("yes", "no")
    assert hf.hf(str(tmp_path / "set"), 2, input="x", target="colour").class_names == ("blue", "red")
