"""`task.size` scales the built-in images as PIL does, in training and in tests."""

import numpy as np
import pytest
import torch
from hydra.errors import InstantiationException
from PIL import Image

from experiments.config.options import make_config
from experiments.data.tasks import cifar, fashion
from experiments.runners.building import task_of

SHAPES = {"cifar10": (3, 32, 32), "cifar100": (3, 32, 32), "fashion": (1, 28, 28), "mnist": (1, 28, 28)}
SHAPES["digits"] = (1, 8, 8)


@pytest.fixture(autouse=True)
def random_images(monkeypatch):
    def samples(*shape):
        images = torch.randint(256, (8, *shape), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
        return [(images, torch.arange(8))] * 2

    monkeypatch.setattr(cifar, "load", lambda *_: samples(3, 32, 32))
    monkeypatch.setattr(fashion, "load", lambda *_: samples(784))


def by_pil(images, shape, size):
    planes = (Image.fromarray(plane.numpy()) for plane in images.reshape(-1, *shape[1:]))
    return torch.tensor(np.stack([plane.resize((size, size), Image.Resampling.BILINEAR) for plane in planes]))


@pytest.mark.parametrize("size", [6, 40])
@pytest.mark.parametrize("name", SHAPES)
def test_resized_batches_match_pil_bilinear_resizing(name, size):
    words = f"task={name} task/model=logreg task.augment=true task.standardise=true n=2 batch=3".split()
    own, task = (task_of(make_config([*words, f"task.size={each}"])) for each in ("null", size))
    workers = torch.arange(2)
    for read in (
        lambda t: t.batch(workers, 1)[0][1],
        lambda t: t.each_batch(workers, 1)[1][0],
        lambda t: t.tested(0, 3)[0],
    ):
        small, found = read(own), read(task)
        assert found.shape[1:] == ((size * size,) if small.ndim == 2 else (SHAPES[name][0], size, size))
        torch.testing.assert_close(found.flatten(), by_pil(small, SHAPES[name], size).flatten(), atol=1e-4, rtol=0)
    assert task.inputs.shape == own.inputs.shape
    assert task.gradient(task.initial().repeat(2, 1), workers, 0)[0].any()


@pytest.mark.parametrize("size", ["0", "1.5", "true", "100000"])
def test_invalid_image_size_raises(size):
    with pytest.raises((ValueError, InstantiationException), match="task.size must be an integer"):
        task_of(make_config([f"task.size={size}"]))
