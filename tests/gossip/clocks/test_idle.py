"""Idle workers in a simulation and under wrap."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch

import gossip
import graphs
from tests.support import launch, values
from tests.support.wrapped_threads import wrapped_in_threads

N = 4
B = torch.tensor([[1.0, 0], [2, -1], [4, 3], [9, 5]], dtype=torch.float64)
X0, GRAPH = torch.ones(2, dtype=torch.float64), graphs.complete(N)
ADAMW = partial(torch.optim.AdamW, lr=0.1, weight_decay=0.1)


def gradient(x, workers, step):
    return x - B[workers], workers.double()


def run(algorithm, task=gradient, **options):
    return list(gossip.simulate(task, algorithm, GRAPH, 8, x0=X0, **options))


def test_fedavg_is_the_published_rule_and_computes_only_the_sampled_gradients():
    asked, sizes = [], torch.tensor([5.0, 1, 2, 3], dtype=torch.float64)

    def noting(x, workers, step):
        asked.append(workers.tolist())
        return gradient(x, workers, step)

    model = X0
    for record, sample in zip(run(gossip.FedAvg(count=2, samples=sizes), noting, local_steps=3), asked[::3]):
        local = B[sample] + 0.9**3 * (model - B[sample])
        model = sizes[sample] @ local / sizes[sample].sum()
        assert torch.allclose(record.model, model, rtol=0, atol=1e-12)
        assert (len(sample), record.loss) == (2, sum(sample) / 2)
    assert len(asked) == 24
    assert len(set(map(tuple, asked))) > 2


@pytest.mark.parametrize(
    "task",
    [
        lambda x, *_: x - B,
        lambda x, workers, step: torch.stack([row - b for row, b in zip(x, B)]),
        lambda x, workers, step: x - B + 0 * workers[:, None],
    ],
)
def test_gradient_function_that_needs_all_workers_gives_the_same_run(task):
    walk = gossip.RandomWalk(models=2)
    assert torch.equal(run(walk, task)[-1].x, run(walk)[-1].x)


def test_overridden_compute_gets_the_active_workers_unless_it_opts_out():
    seen = []

    @dataclass(frozen=True)
    class Own(gossip.RandomWalk):
        def compute(self, state, grad):
            seen.append(len(state.x))
            return super().compute(state, grad)

    @dataclass(frozen=True)
    class WithAllRows(Own):
        select_active_rows = select_model_rows = None

    assert torch.allclose(run(WithAllRows())[-1].x, run(Own())[-1].x)
    assert seen == [N] * 8 + [1] * 8


def test_wrap_follows_the_simulation_without_gradients_at_idle_workers():
    algorithm = gossip.FedAvg(ADAMW, count=2, samples=(5, 1, 2, 3))

    def train(transport):
        x = torch.nn.Parameter(X0.clone())
        optimizer = gossip.wrap(ADAMW([x]), algorithm, GRAPH, transport=transport)
        for _ in range(8):
            x.grad = x.detach() - B[transport.rank] if gossip.is_active(optimizer) else None
            optimizer.step()
        with optimizer.average_model():
            model = x.detach().clone()
        return model, optimizer.consensus_distance()

    for model, distance in wrapped_in_threads(N, train):
        assert torch.allclose(model, run(algorithm)[-1].model, rtol=0, atol=1e-10)
        assert distance < 1e-20


def test_a_budget_charges_the_active_workers():
    cost = gossip.Cost(gossip.work.Slow(gossip.work.Constant(1.0), 10, (2,)))
    options = {"x0": X0, "cost": cost}
    rounds = gossip.fit_rounds("simulated:30", gradient, gossip.FedAvg(ADAMW, count=1), GRAPH, **options)
    *_, last, further = gossip.simulate(gradient, gossip.FedAvg(count=1), GRAPH, rounds + 1, **options)
    assert last.seconds <= 30 < further.seconds


def test_fedavg_rejects_asynchronous_clock():
    with pytest.raises(gossip.Incompatible, match="FedAvg with the asynchronous clock"):
        run(gossip.FedAvg(), clock=gossip.Asynchronous())


def save_walk(rank, size, store, path):
    transport, model = gossip.connect(rank, size, store), torch.nn.ParameterList([X0.clone()])
    optimizer = gossip.wrap(ADAMW(model.parameters()), gossip.RandomWalk(), GRAPH, model=model, transport=transport)
    for _ in range(3):
        model[0].grad = model[0].detach() - B[rank]
        optimizer.step()
    gossip.save(path, optimizer)
    gossip.disconnect()


@pytest.mark.slow
def test_random_walk_checkpoint_exports_and_resumes_in_simulation(tmp_path):
    algorithm, path = gossip.RandomWalk(ADAMW), tmp_path / "run.pt"
    values(launch(save_walk, N, tmp_path, path))
    records, net = run(algorithm), gossip.Network(graphs.as_schedule(GRAPH))
    assert torch.allclose(gossip.export(path)["0"], records[2].model, rtol=0, atol=1e-10)
    state = algorithm.init(X0.repeat(N, 1), net)
    start = gossip.checkpoint.restore(gossip.checkpoint.read(path), state, net)
    *_, (_, state) = gossip.lockstep(algorithm, lambda x, step: x - B, net, state, 8, start)
    assert torch.allclose(state.x, records[-1].x, rtol=0, atol=1e-10)
