"""`nonfinite="skip"`: a worker whose model is not finite is left out of an exchange, and goes on from its neighbours' average."""

from functools import partial

import pytest
import torch
from torch.optim import SGD

import gossip
import graphs
from experiments.data.tasks.quadratic import Quadratic
from experiments.record import records
from experiments.train import run
from gossip.network.skipping import SkippingNetwork
from tests.support import in_threads, launch, values
from tests.support.short_runs import config

N, D, SICK = 6, 50, [1, 2]
RING = graphs.as_schedule(graphs.ring(N))
PUSH = graphs.static(graphs.uniform(graphs.exponential(N)))


def start(dtype=torch.float64):
    x = torch.randn(N, D, dtype=dtype, generator=torch.Generator().manual_seed(0))
    x[SICK[0], 3], x[SICK[1]] = torch.inf, torch.nan
    return x


def expected(x, W, push):
    """The formula, row by row."""
    well = torch.ones(N, dtype=torch.bool)
    well[SICK] = False
    mixed = W[:, well] @ x[well]
    for i in range(N):
        if well[i] and not push:
            mixed[i] += W[i, ~well].sum() * x[i]
        elif not well[i] and not push:
            mixed[i] /= W[i, well].sum()
    return mixed


@pytest.mark.parametrize("push", [False, True])
@pytest.mark.parametrize("blocks", [[range(N)], [[0, 1], [2, 3, 4], [5]], [[i] for i in range(N)]], ids=len)
@pytest.mark.parametrize("chunk", [1 << 20, 16], ids=["staged", "in chunks from where it lies"])
def test_skipping_nonfinite_workers_matches_formula_in_any_placement(push, blocks, chunk):
    schedule = PUSH if push else RING
    want = expected(start(), schedule(0).to_dense(), push)

    def rank(placement, transport):
        net = SkippingNetwork(schedule, placement, transport, chunk=chunk, push=push)
        x = start()[net.workers]
        net.begin(0)
        net.mix(x)
        assert net.healed == any(int(i) in SICK for i in net.workers)
        y = start()[net.workers]
        net.begin(1)
        net.send(y)
        net.receive(y)
        w, net.background = start()[net.workers], True  # as with overlap: a thread sums up what is cut into many chunks
        net.begin(2)
        net.send(w)
        net.receive(w)
        z = torch.ones(len(net.workers), D, dtype=torch.float64) * net.workers[:, None]  # nobody is left out now
        net.background = False
        net.begin(3)
        net.mix(z)
        return x, y, w, z, net.left_out

    got = in_threads(blocks, rank)
    for i in range(3):
        torch.testing.assert_close(torch.cat([each[i] for each in got]), want)
    plain = schedule(0).to_dense() @ (torch.ones(N, D, dtype=torch.float64) * torch.arange(N)[:, None])
    torch.testing.assert_close(torch.cat([each[3] for each in got]), plain)
    assert torch.cat([each[4] for each in got]).tolist() == [3 * (i in SICK) for i in range(N)]


def test_nonfinite_worker_recovers_only_once_a_neighbour_is_finite():
    net, x = SkippingNetwork(graphs.as_schedule(graphs.path(3))), torch.tensor([[torch.nan], [torch.nan], [1.0]])
    net.mix(x)
    assert x.isfinite().squeeze(-1).tolist() == [False, True, True]
    net.mix(x)
    assert x.squeeze(-1).tolist() == [1.0, 1.0, 1.0]


def test_average_excludes_nonfinite_workers():
    net, x = SkippingNetwork(RING), start()
    net.average(x)
    torch.testing.assert_close(x, start()[[0, 3, 4, 5]].mean(0).expand(N, D))
    with pytest.raises(gossip.NotFinite):
        net.average(torch.full((N, 1), torch.nan))


CASES = {
    "dpsgd": (gossip.DPSGD(), {}),
    "overlap": (gossip.DPSGD(), {"overlap": True}),
    "sgp": (gossip.SGP(), {}),
    "allreduce": (gossip.AllReduce(), {}),
    "local steps": (gossip.DPSGD(), {"local_steps": 2}),
    "buffers": (gossip.DPSGD(), {"buffers": "mix"}),
}


def sick(rank, size, store):
    transport = gossip.connect(rank, size, store)
    said = {}
    for name, (algorithm, options) in CASES.items():
        x, norm = torch.nn.Parameter(torch.zeros(3)), torch.nn.BatchNorm1d(1, affine=False)
        optimizer = gossip.wrap(
            SGD([x], lr=0.1, momentum=0.5),
            algorithm,
            graphs.ring(size),
            transport=transport,
            nonfinite="skip",
            model=norm,
            **options,
        )
        for step in range(40):
            optimizer.zero_grad()
            loss = (x - rank).square().sum()
            factor = torch.nan if (rank, step) == (1, 5) else 1.0
            (loss * factor).backward()
            norm(torch.tensor([[0.0], [factor]]))
            optimizer.step()
        optimizer.finish()
        assert norm.running_mean.isfinite().all()
        said[name] = x.detach().clone(), optimizer.report()["left out, not finite"]
    gossip.disconnect()
    return said


@pytest.mark.integration
def test_wrap_skips_and_counts_nonfinite_steps(tmp_path):
    said = values(launch(sick, 3, tmp_path))
    for name in CASES:
        assert [each[name][1] for each in said] == [0, 1, 0], name
        for each in said:
            torch.testing.assert_close(each[name][0], torch.ones(3), rtol=0, atol=0.35)


def validates_before_the_repair(rank, size, store, path):
    transport = gossip.connect(rank, size, store)
    for options in ({"overlap": True}, {"local_steps": 2}, {"clock": "live", "local_steps": 2}):
        model = torch.nn.BatchNorm1d(1, momentum=1)
        options |= {"model": model, "transport": transport, "nonfinite": "skip"}
        optimizer = gossip.wrap(SGD(model.parameters(), lr=1), gossip.DPSGD(), graphs.ring(size), **options)
        value = [torch.nan, 1.0, 3.0][rank]
        (model(torch.full((2, 1), value)).mean() * value).backward()
        optimizer.step()
        gossip.save(path, optimizer)
        with optimizer.average_model():
            assert (model.bias.item(), model.running_mean.item(), model.running_var.item()) == (-2, 2, 1)
            torch.testing.assert_close(gossip.export(path), dict(model.state_dict()))
        optimizer.finish()
    gossip.disconnect()


@pytest.mark.integration
def test_wrap_averages_without_a_model_that_awaits_its_repair(tmp_path):
    values(launch(validates_before_the_repair, 3, tmp_path, tmp_path / "run.pt"))


class OnceNaN(Quadratic):
    """Worker 1 has a gradient that is not finite at step 5."""

    def gradient(self, x, workers, step):
        g, losses = super().gradient(x, workers, step)
        return g.masked_fill((workers == 1)[:, None], torch.nan) if step == 5 else g, losses


def once_nan(n):
    return OnceNaN(torch.arange(n, dtype=torch.float64)[:, None])


@pytest.mark.integration
def test_cli_stops_on_nonfinite_worker_or_skips_and_counts_it(tmp_path):
    sick = {"task": {"_target_": f"{__name__}.once_nan", "n": 4}}
    run(config("rounds=40", "optimizer.lr=0.1") | sick, tmp_path / "stop")
    status = records.read(tmp_path / "stop").status
    assert status["status"] == "diverged"
    assert "row of worker 1" in status["reason"]
    run(config("rounds=40", "optimizer.lr=0.1", "nonfinite=skip") | sick, tmp_path / "skip")
    record = records.read(tmp_path / "skip")
    assert record.status["status"] == "done"
    assert record.rows[-1]["nonfinite/left_out"] == 1
    with pytest.raises(gossip.Incompatible, match="with Choco"):
        run(config("nonfinite=skip", "algorithm=choco"), tmp_path / "choco")


def test_wrap_rejects_skip_with_choco_and_unknown_nonfinite_mode(tmp_path):
    transport = gossip.connect(0, 1, f"file://{tmp_path / 'store'}")
    wrap = partial(gossip.wrap, mixing=graphs.complete(1), transport=transport)
    for clock in ("lockstep", "live"):
        with pytest.raises(gossip.Incompatible, match='nonfinite="skip" with Choco'):
            wrap(SGD([torch.nn.Parameter(torch.zeros(1))]), gossip.Choco(), nonfinite="skip", clock=clock)
    with pytest.raises(ValueError, match="nonfinite must be .* got 'ignore'"):
        wrap(SGD([torch.nn.Parameter(torch.zeros(1))]), gossip.DPSGD(), nonfinite="ignore")
    gossip.disconnect()
