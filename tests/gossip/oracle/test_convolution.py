"""The kernel for narrow convolutions gives torch's strides and values, and leaves to torch whatever it does not cover."""

import contextlib
import copy
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.nn import functional as F
from torch.nn.utils import parametrizations, prune
from torch.overrides import TorchFunctionMode
from torch.utils.flop_counter import FlopCounterMode

import gossip
from gossip.oracle import convolution
from gossip.oracle._interception import is_intercepted
from gossip.oracle._pooling import FastPooling
from gossip.oracle.convolution import convolve, convolve_and_pool
from gossip.oracle.criteria import Observer
from gossip.oracle.inference import load
from gossip.utils.native import OptionalLibrary
from tests import support
from tests.support.small_cnns import Handmade, Small, sequential

IMAGES = torch.rand(70, 1, 28, 28, generator=torch.Generator().manual_seed(0))
POOL = nn.MaxPool2d(2)


@pytest.fixture(autouse=True)
def without_gradients():
    with torch.no_grad():
        yield


def draw_layer(seed):
    """Return a random convolution and its input, in either memory format."""
    draw = random.Random(seed).randint
    torch.manual_seed(seed)
    inputs = 1 if seed % 3 == 0 else draw(2, 13)
    outputs = 1 if seed % 7 == 0 else draw(2, 34)
    conv = nn.Conv2d(inputs, outputs, (draw(3, 6), draw(3, 6)), padding=(draw(0, 3), draw(0, 3)), bias=draw(0, 3) > 0)
    x = torch.randn(draw(64, 85), inputs, draw(7, 18), draw(7, 18))
    return conv, x.to(memory_format=torch.channels_last) if draw(0, 1) else x


def run_both(conv, x):
    return [convolve(conv, x), convolve_and_pool(conv, POOL, x.to(memory_format=torch.channels_last))]


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, equal_nan=True, check_stride=True)


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True, check_stride=True)


def evaluate(model, inputs=IMAGES, autocast=None):
    oracle = gossip.Oracle(model)
    oracle._looped.autocast = autocast
    with load(oracle, oracle.layout.flatten(model).detach(), {}, predicts=False) as forward:
        return forward(inputs)


def test_random_layers_have_the_values_and_strides_of_torch(convolutions):
    for seed in range(150):
        conv, x = draw_layer(seed)
        if seed % 2:
            x[0, 0, 3, 3], x[5, -1, 0, 0], x[-1, 0, -1, -1] = torch.nan, torch.inf, -torch.inf
        assert_close(run_both(conv, x), [conv(x), POOL(conv(x.to(memory_format=torch.channels_last)))])
    assert min(convolutions.count(False), convolutions.count(True)) > 80


@pytest.mark.integration
@pytest.mark.usefixtures("convolutions")
def test_the_builds_for_avx2_and_avx512_give_the_same_bits(monkeypatch):
    """The test above checks this processor's build. Without AVX-512, plain C++ stands in for its instructions."""
    emulated = "-D__AVX512F__", f"-I{Path(support.__file__).with_name('sixteen_lanes')}", "-O1"
    options = () if convolution._PROCESSOR == "AVX512" else emulated
    other = OptionalLibrary(convolution.LIBRARY.source, options, **convolution.LIBRARY._functions)
    assert other.load() is not None
    layers = [draw_layer(seed) for seed in range(40)]
    expected = [run_both(*layer) for layer in layers]
    monkeypatch.setattr(convolution, "LIBRARY", other)
    assert_equal([run_both(*layer) for layer in layers], expected)


def test_an_images_bits_depend_neither_on_the_threads_nor_on_the_other_images(convolutions, monkeypatch):
    conv = nn.Conv2d(1, 7, 5)
    expected = run_both(conv, IMAGES)
    assert_equal(run_both(conv, IMAGES[3:]), [y[3:] for y in expected])
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    assert_equal(run_both(conv, IMAGES), expected)
    assert len(convolutions) == 6


def with_weight(change):
    conv = nn.Conv2d(2, 4, 3, padding=1)
    conv.weight = nn.Parameter(change(conv.weight.detach()))
    return conv


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Conv2d(2, 4, 3, stride=2),
        lambda: nn.Conv2d(2, 4, 3, stride=(1, 2)),
        lambda: nn.Conv2d(2, 4, 3, dilation=2),
        lambda: nn.Conv2d(2, 4, 3, groups=2),
        lambda: nn.Conv2d(2, 4, 3, padding="same"),
        lambda: nn.Conv2d(2, 4, 3, padding=1, padding_mode="reflect"),
        lambda: nn.Conv2d(2, 4, 1),
        lambda: nn.Conv2d(2, 4, 3, dtype=torch.float64),
        lambda: nn.Conv2d(2, 4, 3, dtype=torch.bfloat16),
        lambda: with_weight(lambda w: w.to(memory_format=torch.channels_last)),
        lambda: with_weight(lambda w: w.mT),
        lambda: with_weight(lambda w: w.put(torch.tensor(0), torch.tensor(torch.inf))),
        lambda: with_weight(lambda w: w.put(torch.tensor(0), torch.tensor(torch.nan))),
    ],
)
def test_other_layers_run_in_torch(make, convolutions):
    conv = make()
    x = torch.randn(64, 2, 12, 12).to(conv.weight.dtype)
    assert_equal(run_both(conv, x), [conv(x), POOL(conv(x.to(memory_format=torch.channels_last)))])
    assert not convolutions


class Tagged(torch.Tensor):
    pass


@pytest.mark.parametrize(
    "x", [IMAGES[:8], IMAGES[:0], IMAGES[0], IMAGES.mT, IMAGES[..., ::2], IMAGES.as_subclass(Tagged)]
)
def test_other_inputs_run_in_torch(x, convolutions):
    conv = nn.Conv2d(1, 4, 3)
    assert_equal(convolve(conv, x), conv(x))
    assert not convolutions


@pytest.mark.parametrize("x", [IMAGES.repeat(1, 2, 1, 1), IMAGES.double(), IMAGES[..., :4].contiguous()])
def test_a_wrong_input_gets_the_error_of_torch(x):
    conv = nn.Conv2d(1, 4, 5)
    with pytest.raises(RuntimeError) as expected:
        conv(x)
    with pytest.raises(RuntimeError) as found:
        convolve(conv, x)
    assert str(found.value) == str(expected.value)


@pytest.mark.parametrize("form", [np.int64, lambda k: [k, k], lambda k: (k,), lambda k: (np.int32(k),) * 2])
def test_the_padding_may_have_any_form_that_torch_takes(form, convolutions):
    conv = nn.Conv2d(1, 4, 3, padding=form(1))
    assert_close(convolve(conv, IMAGES), conv(IMAGES))
    assert convolutions


@pytest.mark.parametrize(("name", "value"), [("padding", 1), ("padding", "same"), ("stride", 2), ("dilation", 2)])
def test_a_layers_options_may_be_set_later(name, value):
    conv = nn.Conv2d(1, 4, 3)
    setattr(conv, name, value)
    assert_equal(convolve(conv, IMAGES), conv(IMAGES))


@pytest.mark.parametrize(
    "pool", [nn.MaxPool2d(3), nn.MaxPool2d(2, 1), nn.MaxPool2d(2, ceil_mode=True), nn.MaxPool2d(2, return_indices=True)]
)
def test_other_pooling_follows_the_convolution(pool):
    conv = nn.Conv2d(1, 4, 4)
    assert_equal(convolve_and_pool(conv, pool, IMAGES), pool(conv(IMAGES)))


@pytest.mark.parametrize(
    ("make", "pooled"),
    [(sequential, True), (lambda: sequential(inplace=True), True), (Handmade, False), (Small, False)],
)
def test_an_evaluation_takes_the_kernel_and_keeps_nan_in_its_image(make, pooled, convolutions):
    model = make().eval()
    inputs = IMAGES.clone()
    inputs[2, 0, 14, 14] = torch.nan
    outputs = evaluate(model, inputs)
    assert_close(outputs, model(inputs))
    assert outputs.isnan().any(1).nonzero().tolist() == [[2]]
    assert convolutions[-2:] == [pooled, pooled]
    assert not any("forward" in vars(layer) for layer in model.modules())


@pytest.mark.parametrize("kind", [nn.Conv2d, nn.ReLU, nn.MaxPool2d, None], ids=str)
@pytest.mark.parametrize("before", [False, True])
def test_hooks_see_and_change_what_they_do_in_torch(kind, before):
    """Without a kind, the hook is one for all modules."""
    seen = []

    def hook(layer, inputs, output=None):
        if type(layer) not in (nn.Conv2d, nn.ReLU, nn.MaxPool2d):
            return None
        seen.append((inputs[0] if before else output).clone())
        return 0.1 - seen[-1]

    model = sequential(inplace=True)
    name = "forward_pre_hook" if before else "forward_hook"
    if kind is None:
        handle = getattr(nn.modules.module, f"register_module_{name}")(hook)
    else:
        handle = getattr(next(layer for layer in model if type(layer) is kind), f"register_{name}")(hook)
    with handle:
        expected = [model(IMAGES), *seen]
        found = evaluate(model)
    torch.testing.assert_close([found, *seen[1 - len(expected) :]], expected)


class Doubling(nn.Conv2d):
    def forward(self, x):
        return 2 * super().forward(x)


class Centred(nn.Conv2d):
    def _conv_forward(self, x, weight, bias):
        return super()._conv_forward(x, weight - weight.mean(), bias)


def pruned(*sizes):
    return prune.l1_unstructured(nn.Conv2d(*sizes), "weight", 0.5)


def normalised(*sizes):
    return parametrizations.weight_norm(nn.Conv2d(*sizes))


@pytest.mark.parametrize("conv", [Doubling, Centred, pruned, normalised])
def test_subclasses_and_reparametrised_layers_keep_their_meaning(conv):
    model = sequential(conv)
    assert_close(evaluate(model), model(IMAGES))


@pytest.mark.parametrize(("owner", "name"), [(nn.Conv2d, "forward"), (nn.Conv2d, "_conv_forward"), (F, "conv2d")])
def test_a_patched_convolution_is_called(owner, name, monkeypatch):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: 2 * original(*arguments))
    model = sequential()
    assert_close(evaluate(model), model(IMAGES))


@pytest.mark.parametrize("make", [sequential, Handmade])
def test_autocast_keeps_its_precision(make, convolutions):
    model = make()
    with torch.autocast("cpu", torch.bfloat16):
        expected = model(IMAGES)
        assert evaluate(model).dtype == torch.bfloat16
    torch.testing.assert_close(evaluate(model, autocast=torch.bfloat16), expected.float(), rtol=0.02, atol=0.005)
    assert not convolutions


def test_a_pass_may_differentiate_its_convolutions():
    class Saliency(Small):
        def forward(self, x):
            with torch.enable_grad():
                x = x.clone().requires_grad_()
                return torch.autograd.grad(super().forward(x).sum(), x)[0]

    model = Saliency().eval()
    torch.testing.assert_close(evaluate(model), model(IMAGES))


@pytest.mark.filterwarnings("ignore:`torch.jit.script`")  # jvp calls it
def test_a_pass_may_copy_or_transform_its_layers():
    class Transforming(nn.Sequential):
        def forward(self, x):
            return copy.deepcopy(self[0])(x) + torch.vmap(self[0])(x[None])[0] + torch.func.jvp(self[0], (x,), (x,))[1]

    model = Transforming(sequential()[:3])
    torch.testing.assert_close(evaluate(model), model(IMAGES))


@pytest.mark.integration
def test_a_pass_may_compile_its_layers():
    class Compiling(Small):
        def forward(self, x):
            return torch.compile(Small.forward, backend="eager")(self, x)

    model = Compiling().eval()
    assert_close(evaluate(model), Small.forward(model, IMAGES))


class Recording(TorchFunctionMode):
    def __init__(self):
        self.names = []

    def __torch_function__(self, func, types, args=(), kwargs=None):
        self.names.append(func.__name__)
        return func(*args, **(kwargs or {}))


def test_a_users_modes_see_each_operator():
    class Pooling(nn.Sequential):
        def forward(self, x):
            return F.max_pool2d(super().forward(x), 2)

    model = Pooling(nn.Conv2d(1, 4, 5))
    with Recording() as recording:
        evaluate(model)
    assert (recording.names.count("conv2d"), recording.names.count("max_pool2d")) == (1, 1)
    with FlopCounterMode(display=False) as found:
        evaluate(model)
    with FlopCounterMode(display=False) as expected:
        model(IMAGES)
    assert found.get_total_flops() == expected.get_total_flops()


@pytest.mark.parametrize(
    ("context", "intercepts"),
    [
        (contextlib.nullcontext, False),
        (Observer, False),
        (FastPooling, False),
        (lambda: torch.device("cpu"), False),
        (Recording, True),
        (lambda: FlopCounterMode(display=False), True),
        (forward_ad.dual_level, True),
    ],
)
def test_the_private_functions_of_torch_still_tell_which_modes_are_active(context, intercepts):
    with context():
        assert is_intercepted(FastPooling) is intercepts


def test_the_private_function_of_torch_still_tells_of_a_transform():
    assert torch.vmap(lambda x: x * is_intercepted())(torch.ones(1)) == 1


def test_without_a_private_function_torch_runs(convolutions, monkeypatch):
    conv = nn.Conv2d(1, 4, 3)
    monkeypatch.delattr(torch.overrides, "_get_current_function_mode_stack")
    assert_equal(convolve(conv, IMAGES), conv(IMAGES))
    assert not convolutions
