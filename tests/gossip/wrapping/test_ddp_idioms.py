"""Idioms of DDP scripts that mean something else under `wrap` get an error or a warning that says what to do."""

import copy
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gossip
import graphs
from gossip.integrations.dcp import GossipState
from tests.support import NEVER, launch, until, values
from tests.support.single_worker import ONE, net, trained
from tests.support.single_worker import alone as alone  # a fixture
from tests.support.timing import shorten_timeouts

REPLACED = "has also replaced the model's weights"


def wrap(model, transport, **options):
    return gossip.wrap(torch.optim.Adam(model.parameters()), gossip.DPSGD(), ONE, transport=transport, **options)


@pytest.mark.parametrize("clock", ["lockstep", "live"])
@pytest.mark.parametrize("change", ["train", "write"])
def test_loading_the_optimizer_warns_if_it_replaces_changed_weights(alone, caplog, clock, change):
    model = net()
    optimizer = wrap(model, alone, clock=clock)
    fresh = optimizer.state_dict()
    if change == "train":
        trained(model, optimizer)
    else:
        model[0].bias.data.zero_()
    optimizer.load_state_dict(fresh)
    optimizer.finish()
    assert REPLACED in caplog.text


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_ordinary_resumes_do_not_warn_of_replaced_weights(alone, caplog, tmp_path, dtype):
    model = net(dtype)
    optimizer = wrap(model, alone)
    trained(model, optimizer)
    weights, state = copy.deepcopy(model.state_dict()), optimizer.state_dict()
    gossip.save(tmp_path / "run.pt", optimizer)
    stateful = GossipState(optimizer)
    entry = stateful.state_dict()
    wrap(net(dtype), alone).load_state_dict(state)
    trained(model, optimizer)
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)
    trained(model, optimizer)
    gossip.load(tmp_path / "run.pt", optimizer)
    trained(model, optimizer)
    stateful.load_state_dict(entry)
    assert REPLACED not in caplog.text


def resume_live(rank, size, store):
    transport = gossip.connect(rank, size, store)

    def start():
        model = nn.Linear(1, 1)
        sgd = torch.optim.SGD(model.parameters(), lr=1)
        return model, gossip.wrap(sgd, gossip.ADPSGD(), graphs.ring(size), model=model, transport=transport)

    def step():
        model(torch.tensor([rank + 1.0])).backward()
        optimizer.step()

    model, optimizer = start()
    fresh = optimizer.state_dict()
    step()
    transport.barrier()
    if rank == 1:
        step()
    else:  # an exchange arrives that the model does not show
        until(lambda: optimizer.worker_state().leaves["x"][0, 0] != model.weight[0, 0])
    transport.barrier()
    weights, state = copy.deepcopy(model.state_dict()), optimizer.state_dict()
    with mock.patch("gossip.wrapping.model.model_row.ModelRow.warn_once") as warn:
        optimizer.load_state_dict(state)
        optimizer.finish()
        model, optimizer = start()
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        ordinary = str(warn.call_args_list)
        step()
        optimizer.load_state_dict(fresh)
    optimizer.finish()
    gossip.disconnect()
    return REPLACED in ordinary, REPLACED in str(warn.call_args_list)


@pytest.mark.integration
def test_a_live_resume_does_not_warn_of_exchanges_that_the_saved_model_lacks_but_a_reset_warns(tmp_path):
    assert values(launch(resume_live, 2, tmp_path)) == [(False, True)] * 2


def test_an_optimizer_may_step_inside_the_average_of_a_live_one_with_its_parameters(alone):
    model = net()
    live, other = wrap(model, alone, clock="live"), wrap(model, alone)
    with live.average_model():
        trained(model, other)
    live.finish()
    assert other.steps > 0


def test_torch_can_swap_the_parameters_of_a_wrapped_model(alone, monkeypatch):
    monkeypatch.setattr(torch.__future__, "_swap_module_params_on_conversion", True)
    model, twin = net(), net()
    optimizer = wrap(model, alone)
    model.load_state_dict(twin.state_dict())
    trained(model, optimizer)
    trained(twin, torch.optim.Adam(twin.parameters()))
    torch.testing.assert_close(model.state_dict(), twin.state_dict())


def test_clearing_the_state_resets_only_the_moments(alone):
    model, twin = net(), net()
    optimizer = wrap(model, alone)
    for _ in range(2):
        optimizer.state.clear()
        trained(model, optimizer)
        trained(twin, torch.optim.Adam(twin.parameters()))
    torch.testing.assert_close(model.state_dict(), twin.state_dict())


def test_state_dict_inside_the_average_says_where_to_save(alone):
    optimizer = wrap(net(), alone)
    with (
        pytest.raises(RuntimeError, match="before the block, and call torch.save inside it"),
        optimizer.average_model(),
    ):
        optimizer.state_dict()


def test_a_wrapped_state_may_be_loaded_before_wrap_if_all_workers_share_it(alone):
    plain = torch.optim.Adam(net().parameters())
    plain.load_state_dict(wrap(net(), alone).state_dict())
    assert "gossip_wrapped" not in gossip.wrap(plain, gossip.AllReduce(), ONE, transport=alone).param_groups[0]


def test_wrapping_a_frozen_model_says_to_freeze_it_afterwards(alone):
    with pytest.raises(ValueError, match="are frozen. Call wrap while they are trainable"):
        wrap(net().requires_grad_(False), alone)


def train_with_zero(rank, size, store):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of deprecations in torch
        from torch.distributed.optim import ZeroRedundancyOptimizer

    transport = gossip.connect(rank, size, store)
    own_group = [dist.new_group([each]) for each in range(size)][rank]

    def train(algorithm, group=None, averaged=None, **options):
        model = nn.Linear(1, 1)
        zero = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, process_group=group, lr=0.2, **options)
        optimizer = gossip.wrap(zero, algorithm, graphs.ring(size), transport=transport)
        for _ in range(40):
            optimizer.zero_grad()
            (model(torch.tensor([[-1.0], [1.0]]))[:, 0] - torch.tensor([0, 20.0 * rank])).square().mean().backward()
            if averaged == "by hand":
                for p in model.parameters():
                    dist.all_reduce(p.grad.div_(size))
            optimizer.step()
        return [p.item() for p in model.parameters()]

    for algorithm in (gossip.DPSGD(), gossip.ADPSGD(), gossip.Choco(), gossip.DiLoCo()):
        with pytest.raises(ValueError, match="ZeroRedundancyOptimizer lets one rank update"):
            train(algorithm)
    ends = [train(gossip.AllReduce()), train(gossip.PowerSGD()), train(gossip.DPSGD(), own_group)]
    ends.append(train(gossip.DPSGD(), averaged="by hand"))
    ends.append(train(gossip.AllReduce(), parameters_as_bucket_view=True))
    gossip.disconnect()
    return ends


@pytest.mark.integration
def test_zero_across_workers_is_refused_unless_they_step_along_one_gradient(tmp_path):
    for ends in values(launch(train_with_zero, 2, tmp_path)):
        assert ends == [pytest.approx([5, 5], abs=1e-3)] * 5


def average_at_rank_0(rank, size, store, algorithm, others):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    model = net()
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters()), algorithm, graphs.ring(size), transport=transport)
    trained(model, optimizer)
    transport.barrier()
    if rank == 1:
        if others == "wait":
            transport.store("test").wait(["failed"])
        return ""
    if others == "wait":
        shorten_timeouts(1.0)
    with pytest.raises(RuntimeError) as caught, optimizer.average_model():
        pass
    transport.store("test").set("failed", "")
    return " ".join([str(caught.value), *getattr(caught.value, "__notes__", ())])


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.ADPSGD()], ids=["lockstep", "live"])
@pytest.mark.parametrize("others", ["end", "wait"])
def test_errors_of_an_average_at_one_rank_say_that_every_rank_must_enter_it(tmp_path, algorithm, others):
    error, _ = values(launch(average_at_rank_0, 2, tmp_path, algorithm, others))
    assert "Let every rank call step, save and average_model" in error
    assert ("gossip.connect(timeout=" in error) == (others == "wait")
