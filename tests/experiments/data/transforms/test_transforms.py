"""Given pixel statistics, the size of the shift, a user's transforms, and models without a norm."""

import random
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from omegaconf import open_dict
from PIL import Image
from torch import nn

from experiments import export, train
from experiments._migrations.former_defaults import keep_statistics
from experiments._migrations.upgrade import upgrade_config
from experiments.config.checkpoint_config import apply_options
from experiments.config.options import make_config
from experiments.config.resolving import resolve_config
from experiments.data import models
from experiments.data.export.preprocessing import _describe_images
from experiments.data.supervised.samples import Samples
from experiments.data.tasks.digits import digits
from experiments.data.tasks.images import images
from experiments.planning.trust import with_code
from experiments.record import records
from experiments.record.provenance.user_code import find_user_code
from tests.support import configs

PIXELS = torch.randint(1, 256, (24, 3, 8, 8), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
DATA = (PIXELS, torch.arange(24) % 2)
WORKERS = torch.arange(3)


def make(**options):
    return Samples(DATA, DATA, 2, scale=1 / 255).task(3, "logreg", batch=4, **options)


def batch(task, workers=WORKERS, step=0):
    return task.batch(workers, step)[0].clone()


class Normalize(nn.Module):
    def forward(self, image):
        return image.sub_(0.5).div_(0.25)


def shrink(image):
    return image.resize((4, 4), Image.BILINEAR)


def noise(image):
    return torch.stack([torch.rand_like(image[0]), image[1] * 0 + random.random(), image[2] * 0 + np.random.rand()])  # noqa: NPY002


@pytest.mark.parametrize("given", [[0.5, 0.25], [[0.1, 0.2, 0.3], [0.5, 1, 2]], [[0.5], 2]])
def test_given_mean_and_deviation_apply_to_training_and_test_images(given):
    mean, deviation = (torch.tensor(part).view(-1, 1, 1) for part in given)
    task = make(standardise=given)
    torch.testing.assert_close(batch(task), (batch(make()) - mean) / deviation)
    torch.testing.assert_close(task.tested(0, 24)[0], (PIXELS / 255 - mean) / deviation)


def test_numbers_in_a_former_config_keep_meaning_true():
    composed = configs.composed("task.standardise=[0.5,0.5]")
    with open_dict(composed):
        del composed.task["shift"]  # as in a user's own task file
    config = resolve_config(composed)
    assert upgrade_config(config)["task"]["standardise"] == [0.5, 0.5]
    del config["task"]["shift"]
    assert upgrade_config(config)["task"]["standardise"] is True


@pytest.mark.parametrize(
    ("stored", "typed", "used"),
    [
        ({"standardise": [1, 2]}, "[1,2]", True),
        ({"standardise": True, "shift": None}, "[1,2]", True),  # resumed once before
        ({"standardise": True, "shift": None}, "true", [1, 2]),
        ({"standardise": [1, 2], "shift": None}, "[1,2]", [1, 2]),
    ],
)
def test_a_continued_run_keeps_the_meaning_of_its_numbers(stored, typed, used):
    task = {"_target_": "experiments.data.tasks.digits.digits", "standardise": [1, 2]}
    record = SimpleNamespace(
        header={"config": {"task": task | stored}}, status={"overrides": [f"task.standardise={typed}"]}
    )
    assert keep_statistics({"task": task}, record, print)["task"]["standardise"] == used


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *(({"standardise": bad}, "mean, deviation") for bad in (0.5, [0.5], [1, 1, 1], [0, 0], [[0, 0], 1], ["a", 1])),
        ({"shift": 2}, "needs task.augment"),
        ({"shift": 8, "augment": True}, "less than the images' side"),
        ({"shift": -1, "augment": True}, "task.shift"),
        ({"transform": "no.such"}, "cannot be loaded"),
        ({"transform": "math.pi"}, "must be a function"),
        ({"transform": lambda image: None}, "fails on a PIL image .* and on a tensor"),
        ({"transform": shrink}, r"\(3, 4, 4\), but the test images \(3, 8, 8\)"),
    ],
)
def test_bad_preprocessing_is_rejected(options, message):
    with pytest.raises(ValueError, match=message):
        make(**options)


@pytest.mark.parametrize(("shift", "most"), [(None, 1), (0, 0), (3, 3)])
def test_shift_bounds_the_padding(shift, most):
    task = make(augment=True, shift=shift)
    assert max((batch(task, step=step).sum((2, 4)) == 0).sum(-1).max() for step in range(4)) == most


@pytest.mark.parametrize("flip", [lambda image: image.flip(2), lambda image: image.transpose(Image.FLIP_LEFT_RIGHT)])
def test_each_transform_applies_to_its_images_before_standardising(flip):
    plain, training, testing = (
        make(standardise=[0.5, 2], **each) for each in ({}, {"transform": flip}, {"test_transform": flip})
    )
    torch.testing.assert_close(batch(training), batch(plain).flip(-1))
    torch.testing.assert_close(batch(testing), batch(plain))
    torch.testing.assert_close(training.tested(0, 9)[0], plain.tested(0, 9)[0])
    torch.testing.assert_close(testing.tested(0, 9)[0], plain.tested(0, 9)[0].flip(-1))


def test_random_numbers_depend_only_on_seed_worker_and_step():
    state = torch.get_rng_state()
    task = make(transform=noise)
    drawn = batch(task, step=5)
    assert torch.equal(state, torch.get_rng_state())
    assert torch.equal(batch(make(transform=noise), WORKERS[2:], 5), drawn[2:])
    assert torch.equal(task.each_batch(WORKERS, torch.tensor([0, 5, 9]))[1][0], drawn[1])
    for other in (
        drawn.roll(1, 0),
        drawn.roll(1, 1),
        batch(task, step=6),
        batch(make(transform=noise, seed=1), step=5),
    ):
        assert (other != drawn).all()


def test_test_images_get_the_normalize_of_the_transform(caplog):
    task = make(transform=Normalize)
    torch.testing.assert_close(batch(task), (batch(make()) - 0.5) * 4)
    torch.testing.assert_close(task.tested(0, 24)[0], (PIXELS / 255 - 0.5) * 4)
    assert "only the Normalize" in caplog.text
    make(transform=lambda image: image - 0.5, augment=True)
    assert "normalise them alike" in caplog.text
    assert "task.augment=false" in caplog.text


class Compose:
    def __init__(self, transforms):
        self.transforms = transforms

    def __call__(self, image):
        for step in self.transforms if isinstance(self.transforms, list) else [self.transforms]:
            image = step(image)
        return image


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ({"test_transform": Normalize}, True),
        ({"transform": Compose([lambda image: image * 255, Normalize()])}, True),
        ({"transform": lambda image: image - 0.13}, True),
        ({"transform": lambda image: image / 255}, True),
        ({"transform": Normalize, "test_transform": lambda image: image * 2 - 1}, True),
        ({"transform": Normalize, "test_transform": Normalize}, False),
        ({"transform": Compose(Compose([Normalize()]))}, False),
        ({"transform": Compose(Normalize())}, False),
        ({"transform": lambda image: image + torch.randn_like(image) / 10}, False),
        ({"transform": partial(torch.flip, dims=[2])}, False),
        ({"transform": partial(Compose, [Normalize()])}, False),
    ],
)
def test_only_different_scales_for_training_and_testing_get_a_caveat(options, warns, caplog):
    make(**options)
    assert ("normalise them alike" in caplog.text) == warns


@pytest.mark.parametrize(("stored", "size", "warns"), [(16, 8, True), (8, 8, False), (16, 12, False)])
def test_enlarging_shrunk_images_gets_a_caveat(stored, size, warns, tmp_path, caplog):
    for i in range(10):
        (tmp_path / str(i % 2)).mkdir(exist_ok=True)
        Image.new("L", (stored, stored), 20 * i).save(tmp_path / str(i % 2) / f"{i}.png")
    resize = partial(Image.Image.resize, size=(12, 12))
    images(str(tmp_path), size, n=2, batch=2, transform=resize, test_transform=resize)
    assert ("Set task.size=12" in caplog.text) == warns


def test_workers_share_the_transformed_test_images():
    calls = []
    task = Samples(DATA, DATA, 2, scale=1 / 255).task(3, "cnn", test_transform=lambda x: calls.append(1) or x.flip(2))
    x = task.initial() * torch.tensor([[1], [2], [3]])
    alone = torch.cat([task.evaluate(row[None])["loss"] for row in x])
    calls.clear()
    torch.testing.assert_close(task.evaluate(x)["loss"], alone)
    assert len(calls) == len(PIXELS)


def test_model_and_export_follow_the_transformed_shape():
    both = {"transform": shrink, "test_transform": shrink}
    assert batch(digits(3, batch=2, **both)).shape == (3, 2, 16)
    described = _describe_images(make(standardise=[0.5, 0.25], **both), False)
    assert described["shape"] == [3, 4, 4]
    assert described["mean"] + described["deviation"] == pytest.approx([0.5] * 3 + [0.25] * 3)
    assert _describe_images(make(test_transform=lambda image: image.flip(2)), False) is None


@pytest.mark.parametrize("key", ["transform", "test_transform"])
def test_a_stored_transform_is_code_that_needs_consent(key):
    config, override = {"task": {key: "mine.flip"}}, f"task.{key}=mine.flip"
    assert find_user_code(config) == "mine.flip"
    assert apply_options(config, []).foreign == with_code([override]) == [override]
    assert apply_options(config, [override]).foreign == []


@pytest.mark.integration
@pytest.mark.parametrize(
    "method",
    [
        "algorithm=dpsgd",
        pytest.param("algorithm=choco compressor=sign algorithm.gamma=0.3", marks=pytest.mark.slow),
        pytest.param("algorithm=adpsgd cost=stragglers", marks=pytest.mark.slow),
    ],
)
def test_run_with_a_transform_resumes_exactly_and_its_export_names_it(method, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("import torch\ndef make():\n    return lambda x: x * torch.rand_like(x)")
    common = f"{method} n=3 batch=2 task.transform=mine.py:make task.standardise=[0.5,2] checkpoint_every=2 track=off"
    for name, options in {"whole": "rounds=4", "half": "rounds=2", "rest": "rounds=4 resume=half"}.items():
        train.run(make_config(f"{common} {options}".split()), tmp_path / name)
    whole, rest = (records.read(tmp_path / name).rows[-1]["eval/average/loss"] for name in ("whole", "rest"))
    assert whole == rest
    capsys.readouterr()
    assert export.main(["whole"]) == 0
    assert "task.transform=mine.py:make if it has one; task.standardise=[0.5, 2]" in "".join(capsys.readouterr())


@pytest.mark.parametrize("name", ["resnet", "resnet18", "resnet20", "wrn", "vgg11"])
def test_named_models_can_be_built_without_a_norm(name):
    with torch.device("meta"):
        model = getattr(models, name)(3072, 10, norm=None)
    assert {type(layer) for layer in model.modules() if list(layer.parameters(False))} == {nn.Conv2d, nn.Linear}
