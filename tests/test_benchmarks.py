"""What `make bench` says of its rows, and those of its measurements that depend on internals. Nothing is timed."""

import time
from functools import partial

import pytest
import torch

import graphs
from tests.benchmarks import cnn_jobs, engine, lenet_job, main_job, plain_gossip, untuned, wire
from tests.benchmarks.harness import Row, compared


def test_regressions_are_marked_according_to_goal_direction():
    old = {
        "a": [Row("speed", "x", 2.0, "≥ 1", True), Row("cost", "x", 2.0, "≤ 3", True), Row("gone", "x", 1, "", True)]
    }
    new = {"a": [Row("speed", "x", 1.8, "≥ 1", True), Row("cost", "x", 1.8, "≤ 3", True), Row("new", "x", 1, "", True)]}
    speed, cost = compared(old, new).splitlines()[1:]
    assert speed.endswith("-10.0% worse")
    assert cost.rstrip().endswith("-10.0%")


def test_convolution_benchmark_variants_agree():
    ours, vectorised = engine.convolutions(2)
    torch.testing.assert_close(ours(), vectorised())


def test_benchmark_stub_transport_works_with_network():
    exchange = wire.own_python(10)
    assert [int(exchange().meter.messages.sum()) for _ in range(2)] == [2, 4]


@pytest.mark.parametrize("make", [main_job.make_logistic, main_job.make_quadratics, main_job.make_mlp])
def test_plain_scripts_reach_the_toolkits_models(make):
    problem = make(5, "float64", main_job.CHECKED_ROUNDS)
    for method in main_job.METHODS:
        main_job.check_models(problem, method)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_main_job_fails_if_a_script_does_other_work(monkeypatch, dtype):
    monkeypatch.setattr(plain_gossip, "signs", lambda rows: rows)
    problem = main_job.make_quadratics(5, dtype, main_job.CHECKED_ROUNDS)
    with pytest.raises(AssertionError, match="the models of CHOCO, signs in NumPy differ"):
        next(main_job.measure(problem, main_job.SIGNS, turns=1))


@pytest.mark.integration
def test_lenet_job_fails_unless_the_plain_loop_reaches_its_loss(monkeypatch):
    options = f"task=digits n=3 rounds=3 optimizer.lr={lenet_job.RATE} track=off progress=false"
    threads = torch.get_num_threads()
    sides = partial(lenet_job.run_job, options), lenet_job.make_plain_loop(options)
    sides = [partial(side, time.process_time, threads) for side in sides]
    assert len(lenet_job.take_turns(sides, 1)) == 2
    monkeypatch.setattr(lenet_job, "RATE", 1.0)
    with pytest.raises(AssertionError, match="different losses"):
        lenet_job.take_turns(sides, 1)


@pytest.mark.integration
def test_a_cnn_job_fails_unless_the_plain_loop_finds_its_losses(tmp_path):
    data = torch.rand(64, 1, 28, 28), torch.arange(64) % 10
    job = cnn_jobs.Job(cnn_jobs.Plan(cnn_jobs.Small, 0.4, n=3, rounds=1, images=64), data, tmp_path)
    threads = torch.get_num_threads()
    assert len(job.compare(time.process_time, threads, turns=1)) == 1
    job.images = 1 - job.images
    with pytest.raises(AssertionError, match="different losses"):
        job.compare(time.process_time, threads, turns=1)


def test_the_untuned_script_reaches_the_toolkits_models():
    found = untuned.simulate(lambda: graphs.ring(untuned.N), 3)
    torch.testing.assert_close(found.numpy(), untuned.descend(untuned.mix_ring, 3))


def test_operators_per_round_leave_out_the_set_up():
    def run(rounds):
        x = torch.zeros(3)
        for _ in range(rounds):
            x = x.exp().neg()

    assert main_job.count_operators(run, 10) == 2
