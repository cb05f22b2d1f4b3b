"""Models are built alike in every process and leave the global random state alone."""

import pytest
import torch

from experiments.data import models


@pytest.mark.parametrize(
    ("make", "inputs", "parameters"), [(models.logreg, 64, 650), (models.mlp, 64, 9610), (models.cnn, 784, 20586)]
)
def test_seeded_models_are_reproducible_and_have_the_expected_sizes(make, inputs, parameters):
    before = torch.random.get_rng_state()
    a, b, c = (models.seeded(seed, make, inputs, 10) for seed in (0, 0, 1))
    assert torch.equal(before, torch.random.get_rng_state())
    flat = [torch.cat([p.flatten() for p in m.parameters()]) for m in (a, b, c)]
    assert len(flat[0]) == parameters
    assert torch.equal(flat[0], flat[1])
    assert not torch.equal(flat[0], flat[2])
    assert a(torch.rand(3, inputs)).shape == (3, 10)


def test_cnn_rejects_non_square_inputs_and_indivisible_groups():
    with pytest.raises(ValueError, match="needs square images.*30 elements"):
        models.cnn(30, 10)
    with pytest.raises(ValueError, match="divisor of the 6 channels.*got 4"):
        models.cnn(784, 10, channels=(6,))


def test_an_mlp_without_hidden_layers_is_logistic_regression():
    assert sum(p.numel() for p in models.mlp(5, 3, hidden=()).parameters()) == 18


def test_resnet_pads_shortcuts_supports_batch_norm_and_validates_options():
    block = models.Residual(4, 8, groups=2).requires_grad_(False)
    block.f[-1].weight.zero_()
    x = torch.rand(2, 4, 6, 6)
    assert torch.equal(block(x)[:, :4], x[..., ::2, ::2])
    assert not block(x)[:, 4:].any()
    grey = models.resnet(28 * 28, 10, groups=0)
    assert sum(isinstance(part, torch.nn.BatchNorm2d) for part in grey.modules()) == 19
    assert grey(torch.rand(3, 784)).shape == (3, 10)
    for options in ({"depth": 18}, {"groups": 3}):
        with pytest.raises(ValueError, match=r"depth must be 6k|does not divide 16"):
            models.resnet(784, 10, **options)


def test_evonorm_matches_its_formula():
    layer, x = models.norm_layer(6, 2, "evo").double(), torch.linspace(-3, 5, 48).double().sin().view(2, 6, 2, 2)
    weight, v, bias = torch.linspace(-1, 2, 18).double().view(3, 6)
    layer.load_state_dict({"weight": weight, "v": v, "bias": bias})
    for sample, channel in ((0, 1), (1, 4)):
        own, group = x[sample, channel], x[sample].chunk(2)[channel // 3]
        deviation = ((group - group.mean()).square().mean() + 1e-5).sqrt()
        expected = own / (1 + (-v[channel] * own).exp()) / deviation * weight[channel] + bias[channel]
        torch.testing.assert_close(layer(x)[sample, channel], expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("name", "options", "count", "channels"),
    [
        ("resnet20", {}, 272_474, 784),
        ("wrn", {"depth": 16, "widen": 1}, 175_066, 464),
        ("vgg11", {"width": 16}, 579_786, 688),
    ],
)
def test_evonorm_replaces_every_norm_and_relu(name, options, count, channels):
    plain, evo = (getattr(models, name)(3 * 32 * 32, 10, norm=norm, **options) for norm in ("batch", "evo"))
    assert [sum(p.numel() for p in model.parameters()) for model in (plain, evo)] == [count, count + channels]
    assert not any(isinstance(module, torch.nn.ReLU | torch.nn.BatchNorm2d) for module in evo.modules())
    x = torch.linspace(0, 500, 2 * 3072).sin().view(2, 3, 32, 32)
    torch.testing.assert_close(evo(x)[:1], evo(x[:1]), rtol=1e-3, atol=1e-4)
    assert getattr(models, name)(64, 3, **options)(x[:, 0, :8, :8]).shape == (2, 3)
