"""Models are built alike in every process and leave the global random state alone."""

import pytest
import torch

from experiments.data import models


@pytest.mark.parametrize(
    ("make", "inputs", "parameters"), [(models.logreg, 64, 650), (models.mlp, 64, 9610), (models.cnn, 784, 20586)]
)
def test_shapes_sizes_and_seeds(make, inputs, parameters):
    before = torch.random.get_rng_state()
    a, b, c = (models.seeded(seed, make, inputs, 10) for seed in (0, 0, 1))
    assert torch.equal(before, torch.random.get_rng_state())
    flat = [torch.cat([p.flatten() for p in m.parameters()]) for m in (a, b, c)]
    assert len(flat[0]) == parameters
    assert torch.equal(flat[0], flat[1])
    assert not torch.equal(flat[0], flat[2])
    assert a(torch.rand(3, inputs)).shape == (3, 10)


def test_the_cnn_refuses_what_it_cannot_see():
    with pytest.raises(ValueError, match="inputs = 30.*no square"):
        models.cnn(30, 10)
    with pytest.raises(ValueError, match="groups = 4 does not divide 6"):
        models.cnn(784, 10, channels=(6,))


def test_an_mlp_without_hidden_layers_is_logistic_regression():
    assert sum(p.numel() for p in models.mlp(5, 3, hidden=()).parameters()) == 18


def test_a_residual_network_begins_near_the_identity_and_has_either_norm():
    block = models.Residual(4, 8, groups=2).requires_grad_(False)
    block.f[-1].weight.zero_()
    x = torch.rand(2, 4, 6, 6)
    assert torch.equal(block(x)[:, :4], x[..., ::2, ::2])
    assert not block(x)[:, 4:].any()
    grey = models.resnet(28 * 28, 10, groups=0)
    assert sum(isinstance(part, torch.nn.BatchNorm2d) for part in grey.modules()) == 19
    assert grey(torch.rand(3, 784)).shape == (3, 10)
    for options in ({"depth": 18}, {"groups": 3}):
        with pytest.raises(ValueError, match=r"is not 6 k|does not divide 16"):
            models.resnet(784, 10, **options)
