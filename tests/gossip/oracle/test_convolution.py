"""Small CNNs that share their first convolution give the outputs that each has alone, or do not share it."""

import contextlib
import copy
import random

import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.nn import functional as F
from torch.nn.utils import parametrizations, prune
from torch.overrides import TorchFunctionMode
from torch.utils.flop_counter import FlopCounterMode

import gossip
from experiments.data.supervised.evaluation import evaluated
from gossip.oracle.criteria import Observer
from gossip.oracle.prediction.interception import is_intercepted
from tests.support.small_cnns import Handmade, Small, sequential

IMAGES = torch.rand(70, 1, 28, 28, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def without_gradients():
    with torch.no_grad():
        yield


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, equal_nan=True, check_stride=True)


def evaluate(model, inputs=IMAGES, autocast=None):
    oracle = gossip.Oracle(model)
    oracle.paths.runner.autocast = autocast
    with oracle.predictor.load(oracle.layout.flatten(model).detach(), {}, predicts=False) as forward:
        return forward(inputs)


def make_rows(model, count=5):
    layout = gossip.Layout.of(model)
    return layout.flatten(model).detach() + 0.05 * torch.randn(count, layout.d)


def score(oracle, x, inputs, buffers=None):
    """Return the test loss of each row, on two blocks."""
    blocks = [(block, torch.arange(len(block)) % 3) for block in (inputs, inputs[:3])]
    return evaluated(oracle, x, buffers or [{}] * len(x), lambda: blocks, F.cross_entropy, {}, 1, in_memory=True)[
        "loss"
    ]


def check_scores(model, inputs=IMAGES, x=None, buffers=None):
    """Compare the losses of several rows with a plain loop's, and bit for bit with those of each row alone."""
    oracle = gossip.Oracle(model)
    x = make_rows(model) if x is None else x
    buffers = buffers or [{}] * len(x)
    found = score(oracle, x, inputs, buffers)
    alone = torch.cat([score(oracle, row[None], inputs, [own]) for row, own in zip(x, buffers)])
    torch.testing.assert_close(found, alone, rtol=0, atol=0, equal_nan=True)
    targets = torch.cat([torch.arange(len(inputs)) % 3, torch.arange(3)])
    for row, own, loss in zip(x, buffers, found):
        model.load_state_dict(oracle.layout.views(row) | own, strict=False)
        expected = F.cross_entropy(model.eval()(torch.cat([inputs, inputs[:3]])), targets)
        torch.testing.assert_close(loss.float(), expected.float(), equal_nan=True)
    return found


def with_head(*layers, inputs=IMAGES):
    trunk = nn.Sequential(*layers, nn.Flatten())
    return nn.Sequential(*trunk, nn.Linear(trunk(inputs).shape[1], 3, dtype=inputs.dtype))


@pytest.mark.parametrize("seed", range(16))
def test_random_cnns_score_together_as_they_do_alone(seed, stacked_calls):
    draw = random.Random(seed)
    torch.manual_seed(seed)
    shape = draw.choice([1, 1, 3, 7, 12]), draw.randint(9, 20), draw.randint(9, 20)
    size, padding = ((draw.randint(low, high), draw.randint(low, high)) for low, high in ((1, 6), (0, 3)))
    conv = nn.Conv2d(shape[0], draw.randint(2, 12), size, padding=padding, bias=seed % 3 > 0)
    pool = draw.choice([nn.MaxPool2d(2), nn.MaxPool2d(2), nn.MaxPool2d(3, 2, 1), nn.MaxPool2d(2, ceil_mode=True)])
    stem = draw.choice([(conv, nn.ReLU(seed % 2 == 0), pool), (conv, pool, nn.Tanh()), (conv, pool)])
    later = draw.choice([(), (nn.GroupNorm(1, conv.out_channels),), (nn.Conv2d(conv.out_channels, 5, 2), nn.Dropout())])
    inputs = torch.randn(draw.randint(64, 200), *shape)
    reshape = (nn.Flatten(), nn.Unflatten(1, shape)) if seed % 2 else ()
    model = with_head(*reshape, *stem, *later, inputs=inputs)
    check_scores(model.to(memory_format=torch.channels_last) if seed % 5 == 0 else model, inputs)
    assert sum(stacked_calls) >= 4


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_diverged_model_spoils_no_other(value, stacked_calls):
    model = sequential()
    x = make_rows(model, 4)
    x[1, :156] = value
    assert check_scores(model, x=x).isfinite().tolist() == [True, False, True, True]
    assert stacked_calls == [4]


def test_each_model_keeps_its_running_statistics(stacked_calls):
    model = with_head(*sequential()[:4], nn.BatchNorm2d(16), nn.ReLU())
    statistics = gossip.Oracle(model).buffers.statistics
    check_scores(model, buffers=[statistics | {"4.running_mean": torch.randn(16)} for _ in range(5)])
    assert stacked_calls


def hooked(layer):
    layer.register_forward_hook(lambda _, __, y: y - y.mean(1, keepdim=True))
    return layer


def freeze(layer, name):
    getattr(layer, name).requires_grad_(False)
    return layer


def used_twice():
    conv = nn.Conv2d(2, 2, 3)
    return nn.Flatten(), nn.Unflatten(1, (2, 14, 28)), conv, nn.MaxPool2d(2), conv


OTHER_STEMS = {
    "reflection": lambda: (nn.Conv2d(1, 4, 3, padding=1, padding_mode="reflect"), nn.MaxPool2d(2)),
    "dilation": lambda: (nn.Conv2d(1, 4, 3, dilation=2), nn.MaxPool2d(2)),
    "groups": lambda: (nn.Flatten(), nn.Unflatten(1, (2, 14, 28)), nn.Conv2d(2, 4, 3, groups=2), nn.MaxPool2d(2)),
    "BatchNorm": lambda: (nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.MaxPool2d(2)),
    "hooked convolution": lambda: (hooked(nn.Conv2d(1, 4, 3)), nn.MaxPool2d(2)),
    "hooked ReLU": lambda: (nn.Conv2d(1, 4, 3), hooked(nn.ReLU()), nn.MaxPool2d(2)),
    "subclass": lambda: (Centred(1, 4, 3), nn.MaxPool2d(2)),
    "weight norm": lambda: (normalised(1, 4, 3), nn.MaxPool2d(2)),
    "frozen bias": lambda: (freeze(nn.Conv2d(1, 4, 3), "bias"), nn.MaxPool2d(2)),
    "tied": used_twice,
}


@pytest.mark.parametrize("name", OTHER_STEMS)
def test_other_cnns_run_one_by_one(name, stacked_calls):
    check_scores(with_head(*OTHER_STEMS[name]()))
    assert not stacked_calls


def test_a_hook_for_all_modules_sees_one_model_at_a_time():
    model = sequential()
    with nn.modules.module.register_module_forward_hook(lambda layer, _, y: 2 * y if type(layer) is nn.Conv2d else y):
        check_scores(model)


def test_other_precisions_and_backends_run_one_by_one(stacked_calls, monkeypatch):
    check_scores(sequential().double(), IMAGES.double())
    oracle = gossip.Oracle(sequential(), precision="bf16")
    assert score(oracle, make_rows(oracle.model), IMAGES).isfinite().all()
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    check_scores(sequential())
    assert not stacked_calls


@pytest.mark.parametrize("make", [sequential, lambda: sequential(inplace=True), Handmade, Small])
def test_an_evaluation_keeps_nan_in_its_image(make):
    model = make().eval()
    inputs = IMAGES.clone()
    inputs[2, 0, 14, 14] = torch.nan
    outputs = evaluate(model, inputs)
    assert_close(outputs, model(inputs))
    assert outputs.isnan().any(1).nonzero().tolist() == [[2]]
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
    monkeypatch.setattr(owner, name, lambda *arguments: original(*arguments).softmax(1))
    check_scores(sequential())


@pytest.mark.parametrize("make", [sequential, Handmade])
def test_autocast_keeps_its_precision(make):
    model = make()
    with torch.autocast("cpu", torch.bfloat16):
        expected = model(IMAGES)
        assert evaluate(model).dtype == torch.bfloat16
    torch.testing.assert_close(evaluate(model, autocast=torch.bfloat16), expected.float(), rtol=0.02, atol=0.005)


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
        (lambda: torch.device("cpu"), False),
        (Recording, True),
        (lambda: FlopCounterMode(display=False), True),
        (forward_ad.dual_level, True),
    ],
)
def test_the_private_functions_of_torch_still_tell_which_modes_are_active(context, intercepts):
    with context():
        assert is_intercepted() is intercepts


def test_the_private_function_of_torch_still_tells_of_a_transform():
    assert torch.vmap(lambda x: x * is_intercepted())(torch.ones(1)) == 1


def test_without_a_private_function_models_run_one_by_one(stacked_calls, monkeypatch):
    monkeypatch.delattr(torch.overrides, "_get_current_function_mode_stack")
    assert is_intercepted()
    check_scores(sequential())
    assert not stacked_calls
