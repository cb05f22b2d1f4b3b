"""Images that are converted and standardised in one pass have the bits of torch's four."""

import pytest
import torch

from experiments.data import models
from experiments.data.augment import Standardise, preprocessing
from experiments.data.partition import iid
from experiments.data.supervised import pixels
from experiments.data.supervised.task import Supervised


class Clipped(Standardise):
    def __call__(self, images):
        return super().__call__(images).clamp(-1, 1)


def read_batches(shape=(3, 5, 7), flat=False, batch=4, augment=False, **options):
    images = torch.randint(256, (50, *shape), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    samples = images.flatten(1) if flat else images, torch.arange(50) % 3
    options = preprocessing(images, True, augment) | options
    task = Supervised(lambda: models.logreg(images[0].numel(), 3), samples, samples, iid, 3, batch, **options)
    return [*task.batch(torch.arange(3), 1), *(part for block in task.blocks(task.test, 20) for part in block)]


@pytest.mark.parametrize(
    ("options", "passes"),
    [
        ({}, 4),
        ({"flat": True}, 4),
        ({"shape": (1, 9, 9), "scale": 1}, 4),
        ({"batch": None}, 4),
        ({"augment": True}, 3),
        ({"dtype": "float64"}, 0),
        ({"normalise": Clipped((0.5,), (0.2,))}, 0),
    ],
    ids=str,
)
def test_fused_standardisation_matches_torch_exactly(options, passes, monkeypatch):
    if pixels.LIBRARY.load() is None:
        pytest.skip("no compiler")
    expected = read_batches(**options)
    calls, standardise = [], pixels.standardise
    monkeypatch.setattr(pixels, "SMALLEST", 1000 if "shape" not in options else 500)
    monkeypatch.setattr(pixels, "standardise", lambda *arguments: calls.append(1) or standardise(*arguments))
    torch.testing.assert_close(read_batches(**options), expected, rtol=0, atol=0)
    assert len(calls) == passes
