"""Every pair of options of `wrap` is refused by the table of support, or works in real processes that also lose a worker."""

import contextlib
import itertools
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gossip
import graphs
from gossip.faults import Kill
from gossip.network.message import Message
from gossip.network.transports.connecting import abort_connections
from gossip.run.support import CONFLICTS, FEATURES
from gossip.wrapping.base import get_manager
from gossip.wrapping.options import WrapKeywords
from tests.support import launch, made_once, values

N, STEPS, SPOILT, LOST = 3, 8, 1, 4  # worker 0 has a gradient of NaN in step 1, and worker 2 is lost before step 4
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.5)
OPTIONS = {
    "live": {"clock": "live"},
    "local_steps": {"local_steps": 2},
    "interval": {"interval": 1e-9},  # so that every step exchanges
    "overlap": {"overlap": True},
    "buckets": {"buckets": 2},
    "buffers": {"buffers": "mix"},
    "nonfinite": {"nonfinite": "skip"},
    "integrity": {"integrity": True},
    "reweight": {"clock": "live", "reweight": True},
    "on_loss": {"on_loss": "continue"},
    "process_group": {"process_group": "all ranks"},
}
REFUSED = {frozenset(conflict[:2]) for conflict in CONFLICTS}


def is_refused(pair):
    features = {*pair, "live" if {"live", "reweight"} & {*pair} else "lockstep"}
    return any(conflict <= features for conflict in REFUSED)


def keywords(pair):
    return OPTIONS[pair[0]] | OPTIONS[pair[1]]


PAIRS = list(itertools.combinations(OPTIONS, 2))
ALLOWED = [pair for pair in PAIRS if not is_refused(pair)]


def gradient(x, workers, step, spoilt):
    g = x - (workers[:, None] + 1.0) * torch.arange(1, x.shape[1] + 1)
    return torch.where((workers[:, None] == 0) & (spoilt and step == SPOILT), torch.nan, g)


class Model(nn.Module):
    def __init__(self, rank):
        super().__init__()
        self.first, self.second = (nn.Parameter(torch.zeros(2, dtype=torch.float64)) for _ in range(2))
        self.register_buffer("mark", torch.zeros(1, dtype=torch.float64))

    @property
    def row(self):
        return torch.cat((self.first, self.second))


def _wrapped(rank, transport, options):
    """The options that go with all others are given to every pair."""
    model = Model(rank)
    connection = {"process_group": dist.new_group(range(N))} if "process_group" in options else {"transport": transport}
    options = options | connection | {"model": model, "seed": 5, "force": True, "broadcast": False, "max_lead": 2}
    model.mark += rank
    return model, gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), graphs.path(N), **options)


def _step(model, optimizer, rank, step, spoilt=False):
    optimizer.zero_grad()
    g = gradient(model.row.detach()[None], torch.tensor([rank]), step, spoilt)[0]
    (model.row * g).sum().backward()
    optimizer.step()


def _vanish(optimizer):
    """To the others, this process has died."""
    get_manager(optimizer).member.close()
    abort_connections()
    get_manager(optimizer)._any_worker_active = lambda active: False  # so that it leaves `join` at once


def _train(rank, store, options):
    model, optimizer = _wrapped(rank, gossip.connect(rank, N, store), options)
    live, checked = options.get("clock") == "live", []
    intact, Message.checksum_matches = Message.checksum_matches, lambda *args: checked.append(1) or intact(*args)
    try:
        with optimizer.join() if "interval" in options and not live else contextlib.nullcontext():
            for step in range(STEPS):
                if step == LOST and "on_loss" in options and not live:
                    optimizer.transport.barrier()
                    if rank == 2:
                        return _vanish(optimizer)
                    optimizer.transport.barrier()
                    checked.clear()
                _step(model, optimizer, rank, step, "nonfinite" in options)
        row = model.row.tolist()
        optimizer.finish()
    finally:
        Message.checksum_matches = intact
    result = {"row": model.row.tolist() if live else row, "mark": float(model.mark), "checked": bool(checked)}
    result |= optimizer.report()
    gossip.disconnect()
    return result


def _train_all(rank, size, store, pairs):
    return [_train(rank, f"{store}-{k}", keywords(pair)) for k, pair in enumerate(pairs)]


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    run = partial(launch, _train_all, N, tmp_path_factory.mktemp("pairs"), ALLOWED, timeout=400)
    by_rank = values(made_once(tmp_path_factory, __name__, run))
    return {pair: [result for result in each if result is not None] for pair, each in zip(ALLOWED, zip(*by_rank))}


def test_option_pairs_cover_all_wrap_options():
    assert set(OPTIONS) == {name for name, feature in FEATURES.items() if feature.wrap} - {"lockstep"}
    go_with_all = {"model", "seed", "force", "broadcast", "transport", "timeout", "max_lead"}
    assert set(WrapKeywords.__annotations__) - go_with_all == set(OPTIONS) - {"live"}


@pytest.mark.parametrize("pair", [pair for pair in PAIRS if is_refused(pair)], ids="+".join)
def test_incompatible_option_pair_raises_before_connecting(pair):
    model = Model(0)
    with pytest.raises(gossip.Incompatible, match=r"\S+ cannot be used with \S+: .*\. Set \w+=\S+\.$"):
        gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), graphs.path(N), model=model, **keywords(pair))


@pytest.mark.integration
@pytest.mark.parametrize("pair", ALLOWED, ids="+".join)
def test_compatible_option_pair_trains_correctly(pair, results):
    options, workers = keywords(pair), results[pair]
    rows = torch.tensor([worker["row"] for worker in workers], dtype=torch.float64)
    assert all(worker["checked"] == ("integrity" in options) for worker in workers)
    if "nonfinite" in options:
        assert workers[0]["left out, not finite"] >= 1
    if options.get("clock") == "live":
        assert sum(worker["exchanges"] for worker in workers) > 0
        assert (rows == rows[0]).all()
        assert (rows > 0).all()
        return
    shared = {name: options[name] for name in ("local_steps", "overlap", "nonfinite") if name in options}
    task, rounds = partial(gradient, spoilt="nonfinite" in options), STEPS // options.get("local_steps", 1)
    faults = Kill(2, LOST * rounds // STEPS) if "on_loss" in options else None
    x0 = torch.zeros(4, dtype=torch.float64)
    *_, last = gossip.simulate(task, gossip.DPSGD(SGD), graphs.path(N), rounds, x0=x0, faults=faults, **shared)
    torch.testing.assert_close(rows, last.x[: 2 if faults else N], rtol=0, atol=1e-12)
    assert (workers[0]["mark"] > 0) == ("buffers" in options)


def _joins_after_a_loss(rank, size, store):
    """Worker 0 has ended its loop when worker 2 is lost, and worker 1 takes three steps for each exchange."""
    model, optimizer = _wrapped(rank, gossip.connect(rank, N, store), {"on_loss": "continue", "interval": 1e6})
    with optimizer.join():
        for step in range((2, 24, LOST + 1)[rank]):
            if rank != 1 or step % 3 == 2:
                get_manager(optimizer)._last_exchange -= 1e6
            _step(model, optimizer, rank, step)
        if rank == 2:
            return _vanish(optimizer)
    optimizer.finish()
    result = optimizer.members, optimizer.rounds
    gossip.disconnect()
    return result


def _damaged(rank, size, store):
    """Worker 1 finds a wrong checksum in step 3."""
    model, optimizer = _wrapped(rank, gossip.connect(rank, N, store), {"on_loss": "continue", "integrity": True})
    intact, generations = Message.checksum_matches, []
    Message.checksum_matches = lambda *args: intact(*args) and (rank, optimizer.steps) != (1, 3)
    for step in range(STEPS):
        _step(model, optimizer, rank, step)
        generations.append(get_manager(optimizer).member.view.generation)
    Message.checksum_matches = intact
    result = optimizer.members, optimizer.steps, generations[-1], bool(model.row.isfinite().all())
    gossip.disconnect()
    return result


def _both(rank, size, store):
    return _damaged(rank, size, f"{store}-1"), _joins_after_a_loss(rank, size, f"{store}-2")


@pytest.mark.integration
def test_on_loss_continue_handles_corrupt_message_and_uneven_loops(tmp_path):
    damaged, uneven = zip(*values(launch(_both, N, tmp_path)))
    assert damaged == (((0, 1, 2), STEPS, 1, True),) * N
    assert uneven == (((0, 1), 8), ((0, 1), 8), None)
