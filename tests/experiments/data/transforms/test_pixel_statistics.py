"""`task.standardise=pretrained` gives a model the pixels that its own preprocessing would."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hydra.errors import InstantiationException
from PIL import Image

from experiments.config.options import make_config
from experiments.data.augment import preprocessing
from experiments.runners.building import build, task_of

transformers = pytest.importorskip("transformers")
MEAN, DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    transformers.ResNetForImageClassification(config).save_pretrained(folder)
    size = {"height": 8, "width": 8}
    transformers.ViTImageProcessorPil(size=size, image_mean=MEAN, image_std=DEVIATION).save_pretrained(folder)
    return folder


@pytest.mark.parametrize("shape", [(3, 8, 8), (1, 8, 8), (8, 8)])
def test_pretrained_standardisation_matches_the_image_processor(base, tmp_path, shape):
    pixels = np.random.default_rng(0).integers(0, 256, (8, *shape), dtype=np.uint8)
    labels = np.arange(8) % 2
    np.savez(tmp_path / "x.npz", x_train=pixels, y_train=labels, x_test=pixels, y_test=labels)
    words = f"task=arrays task.path={tmp_path}/x.npz task.model=transformers:{base} n=2 partition=iid batch=2"
    task = task_of(make_config([*words.split(), "task.standardise=pretrained"]))
    images = [Image.fromarray(x.transpose(1, 2, 0) if len(x) == 3 else x.reshape(8, 8)).convert("RGB") for x in pixels]
    expected = transformers.AutoImageProcessor.from_pretrained(base)(images, return_tensors="pt")
    model = task.oracle.model.eval()
    torch.testing.assert_close(model(task.tested(0, 8)[0]).logits, model(**expected).logits)
    torch.testing.assert_close(task.tested(0, 8)[0], expected["pixel_values"])


def test_flat_grey_images_are_resized_and_trained_on(base):
    words = f"task=digits task.size=12 task.model=transformers:{base} task.augment=true n=2 batch=2".split()
    plain, own = (task_of(make_config([*words, f"task.standardise={value}"])) for value in ("false", "pretrained"))
    expected = (plain.tested(0, 2)[0][:, None] - torch.tensor(MEAN)[:, None]) / torch.tensor(DEVIATION)[:, None]
    torch.testing.assert_close(own.tested(0, 2)[0], expected.flatten(1))
    assert own.gradient(own.initial().repeat(2, 1), torch.arange(2), 0)[0].any()


@pytest.mark.parametrize(("value", "is_noted"), [("false", True), ("true", True), ("pretrained", False)])
def test_note_suggests_pretrained_standardisation_unless_it_is_set(base, value, is_noted):
    setup = build(make_config([f"task.model=transformers:{base}", f"task.standardise={value}", "n=2"]))
    assert any("task.standardise=pretrained" in line for line in setup.read) == is_noted


def test_pixel_statistics_are_read_from_timm_and_torchvision(monkeypatch):
    timm = SimpleNamespace(create_model=lambda name: SimpleNamespace(pretrained_cfg={"mean": MEAN, "std": DEVIATION}))
    weights = SimpleNamespace(DEFAULT=SimpleNamespace(transforms=lambda: SimpleNamespace(mean=MEAN, std=DEVIATION)))
    models = SimpleNamespace(get_model_weights=lambda name: weights)
    monkeypatch.setitem(sys.modules, "timm", timm)
    monkeypatch.setitem(sys.modules, "torchvision", SimpleNamespace(models=models))
    for model in ("timm:net", "torchvision:net"):
        normalise = preprocessing(torch.zeros(1, 3, 2, 2), "pretrained", False, model=model)["normalise"]
        assert (normalise.mean, normalise.deviation) == (MEAN, DEVIATION)
    grey = preprocessing(torch.zeros(1, 1, 2, 2), "pretrained", False, model="timm:net")["normalise"]
    assert grey.mean == pytest.approx((0.449,))


@pytest.mark.parametrize(
    ("value", "said"), [("pretrained", "needs a model of transformers"), ("imagenet", "true, false or pretrained")]
)
def test_standardise_rejects_unknown_values_and_non_library_models(value, said):
    with pytest.raises((ValueError, InstantiationException), match=said):
        task_of(make_config([f"task.standardise={value}", "n=2"]))
