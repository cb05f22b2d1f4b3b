"""The emulator refuses three calls that fail only on some real devices, and the library makes none of them."""

from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip.oracle.paths.batched import Batched
from tests.support import made_once, values
from tests.support.accelerator import assert_equal, emulated_only, failure, launch_on_accelerator

pytestmark = [pytest.mark.integration, emulated_only, pytest.mark.timeout(1800)]  # it may have to be compiled


def emulator_refuses(kind, store):
    x = torch.ones(2, 3, 4, 5, 6, device=kind)
    with pytest.raises(TypeError, match="cannot copy into float64"):
        x.to("cpu", torch.float64)
    with pytest.raises(TypeError, match="several dtypes"):
        torch._foreach_copy_([x.clone(), x.bfloat16()], [x, x])
    norm = torch.vmap(nn.BatchNorm2d(4).to(kind).eval())
    norm(x)
    with pytest.raises(RuntimeError, match="inside of vmap"):
        norm(x.movedim(2, -1).contiguous().movedim(-1, 2))


def losses_reach_the_host(clock, kind, store):
    def losses(device):
        x = torch.arange(8.0, device=device).view(4, 2)
        run = gossip.simulate(
            lambda x, workers, step: (x.clone(), x.square().sum(1)),
            gossip.ADPSGD(),
            graphs.ring(4),
            3,
            x0=x,
            clock=clock,
        )
        return [record.loss for record in run]

    assert_equal(losses(kind), losses("cpu"))


def buffers_of_several_dtypes_are_averaged(kind, store):
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model.register_buffer("scale", torch.full((4,), 3.0, dtype=torch.bfloat16))
    sgd = torch.optim.SGD(model.to(kind).parameters())
    transport = gossip.connect(0, 1, store)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), model=model, transport=transport, buffers="mix")
    model(torch.randn(3, 4).to(kind)).sum().backward()
    optimizer.step()
    with optimizer.average_model():
        assert model.scale.tolist() == [3.0] * 4
    gossip.disconnect()


def channels_last_stays_under_vmap(channels, weights, kind, store):
    model = nn.Sequential(nn.Conv2d(channels, 4, 3), nn.BatchNorm2d(4), nn.Conv2d(4, 4, 3), nn.BatchNorm2d(4))
    model.extend([nn.Flatten(), nn.Linear(16, 2)]).to(kind, memory_format=weights)
    oracle = gossip.Oracle(model, nn.functional.cross_entropy)
    x = oracle.layout.flatten(model).detach().repeat(3, 1)
    images = torch.randn(3, 5, 6, 6, channels).to(kind).movedim(-1, 2)
    oracle(x, images, torch.zeros(3, 5, dtype=torch.int64, device=kind))
    assert oracle.gradient_path.name == "vmap", oracle.gradient_path
    outputs = []

    def predict(*arguments, original=Batched.predict):
        outputs.append(original(*arguments))
        return outputs[-1]

    with mock.patch.object(Batched, "predict", predict):
        oracle.predict(x, images[0])
    assert outputs, "the models were evaluated one after the other"


CASES = {
    "emulator": emulator_refuses,
    "asynchronous clock": partial(losses_reach_the_host, gossip.Asynchronous()),
    "live clock": partial(losses_reach_the_host, "live"),
    "buffers": buffers_of_several_dtypes_are_averaged,
    "colour images": partial(channels_last_stays_under_vmap, 3, torch.contiguous_format),
    "grey images": partial(channels_last_stays_under_vmap, 1, torch.contiguous_format),
    "channels-last weights": partial(channels_last_stays_under_vmap, 3, torch.channels_last),
}


def run_cases(rank, size, store, kind):
    return {name: failure(check, kind, store) for name, check in CASES.items()}


@pytest.mark.parametrize("name", CASES)
def test_rules_of_real_devices_hold(name, tmp_path, tmp_path_factory):
    run = partial(launch_on_accelerator, run_cases, 1, tmp_path, devices=1, float64=False)
    text = values(made_once(tmp_path_factory, "rules of real devices", run))[0][name]
    assert not text, text
