"""The example in plain torch computes what the toolkit computes, on the same samples and partners."""

import ast
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from experiments.data.partition import dirichlet
from experiments.data.tasks.digits import digits
from experiments.examples import from_scratch
from tests.benchmarks.main_job import draw_partners, tabulate
from tests.support import PATIENCE, launch, values

FILE = Path(from_scratch.__file__)
ROUNDS, LR = 25, 0.2  # the straggler steps twice
SGD = partial(torch.optim.SGD, lr=LR)


def make_task(n):
    """Return the toolkit's skewed digits, and the example's gradient function on the same batches."""
    task = digits(n, partial(dirichlet, alpha=0.1), seed=3, dtype="float64")
    train = from_scratch.Digits(task.inputs.double(), task.targets)
    return task, partial(from_scratch.compute_gradient, train, tabulate(task.batches, n, ROUNDS))


def simulate(task, algorithm):
    cost = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), 10.0, [0]))
    return next(gossip.simulate(task, algorithm, graphs.ring(task.n), ROUNDS, every=ROUNDS, cost=cost))


@pytest.mark.parametrize("method", ["dpsgd", "choco", "adpsgd"])
def test_method_reaches_the_toolkits_models_bytes_and_seconds(method):
    n = from_scratch.WORKERS
    task, gradient = make_task(n)
    W = from_scratch.ring(n, torch.float64)
    algorithm, graph = {
        "dpsgd": (gossip.DPSGD(SGD), W),
        "choco": (gossip.Choco(SGD, gossip.Sign(bucket=256)), W),
        "adpsgd": (gossip.ADPSGD(SGD), tabulate(draw_partners, n, ROUNDS).tolist()),
    }[method]
    train = getattr(from_scratch, method)
    result = train(gradient, task.initial().repeat(n, 1), LR, ROUNDS, graph, from_scratch.STEP_SECONDS)
    expected = simulate(task, algorithm)
    torch.testing.assert_close(result.x, expected.x, rtol=0, atol=1e-12)
    assert 8 * result.sent == expected.bits
    assert result.seconds == pytest.approx(expected.seconds)


@pytest.mark.parametrize("n", [2, 3, 16])
def test_ring_has_the_toolkits_weights_and_gap(n):
    W, expected = from_scratch.ring(n, torch.float64), graphs.metropolis(graphs.ring(n))
    torch.testing.assert_close(W, expected.to_dense())
    assert from_scratch.spectral_gap(W) == pytest.approx(graphs.gap(expected))


def test_example_is_short_and_imports_nothing_of_ours():
    source = FILE.read_text(encoding="utf-8")
    nodes = list(ast.walk(ast.parse(source)))
    modules = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    modules |= {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    assert {module.partition(".")[0] for module in modules} - sys.stdlib_module_names == {"torch", "sklearn"}
    assert len(source.splitlines()) <= 300


@pytest.mark.integration
def test_script_prints_good_models_at_the_costs_of_the_readme(capsys):
    with torch.random.fork_rng():
        from_scratch.simulate()
    printed = capsys.readouterr().out
    assert "spectral gap 0.0507" in printed
    rows = {name: numbers for name, *numbers in map(str.split, printed.splitlines()[3:])}
    costs = {"D-PSGD": ["23.06", "30.00"], "CHOCO-SGD": ["0.81", "30.00"], "AD-PSGD": ["23.06", "3.18"]}
    assert {name: numbers[1:] for name, numbers in rows.items()} == costs
    assert all(float(numbers[0]) > 0.9 for numbers in rows.values()), printed
    shown = {
        name: numbers
        for name, *numbers in map(str.split, re.findall(r"^    \S+SGD .*", from_scratch.__doc__, re.MULTILINE))
    }
    assert {name: numbers[1:] for name, numbers in shown.items()} == costs
    assert all(float(shown[name][0]) == pytest.approx(float(rows[name][0]), abs=0.02) for name in rows), printed


def train_one_worker(rank, size, store):
    task, gradient = make_task(size)
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=size)
    x = from_scratch.dpsgd_in_process(gradient, task.initial(), LR, ROUNDS, from_scratch.ring(size, torch.float64))
    dist.barrier()
    dist.destroy_process_group()
    return x.tolist()


@pytest.mark.integration
def test_processes_reach_the_toolkits_models(tmp_path):
    x = torch.tensor(values(launch(train_one_worker, 4, tmp_path)), dtype=torch.float64)
    torch.testing.assert_close(x, simulate(make_task(4)[0], gossip.DPSGD(SGD)).x, rtol=0, atol=1e-12)


@pytest.mark.slow
def test_script_under_torchrun_reaches_the_accuracy_of_its_simulation(tmp_path):
    n = 3
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(n), FILE]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    printed = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=PATIENCE)
    with torch.random.fork_rng():
        gradient, model, test = from_scratch.set_up(n)
    rate, rounds = from_scratch.LEARNING_RATE, from_scratch.ROUNDS
    x = from_scratch.dpsgd(gradient, model.repeat(n, 1), rate, rounds, from_scratch.ring(n), [0.01] * n).x
    (accuracy,) = re.findall(r"in 3 processes: .* ([\d.]+)$", printed, re.MULTILINE)
    assert float(accuracy) == pytest.approx(from_scratch.accuracy(x.mean(0), test), abs=0.01)  # float32 rounds apart
