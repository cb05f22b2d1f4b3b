"""`wrap` and the command recover alike: counts go on, and models that should be equal stay equal."""

import os
import signal
import time

import pytest
import torch

import gossip
import graphs
from experiments.runners import trainer
from experiments.runners.processes.launch import run_processes
from tests.support import configs, launch, until, values, variants

pytestmark = pytest.mark.integration


def _trains(rank, size, store, algorithm, elastic, death):
    gossip.connect(rank, size, store, **({"elastic": True, "min_workers": size} if elastic else {}))
    x = torch.nn.Parameter(torch.arange(8.0) + rank)
    options = {"on_loss": "continue" if elastic or death else "stop", "overlap": not death}
    optimizer = gossip.wrap(torch.optim.Adam([x], lr=0.1), algorithm, graphs.ring(size), **options)
    for step in range(30):
        if step == death:
            optimizer.transport.barrier()
            if rank == 0:
                os.kill(os.getpid(), signal.SIGKILL)
        x.grad = x.detach() - rank
        optimizer.step()
    report = optimizer.report()
    gossip.disconnect()
    return x.tolist(), report["messages"], report["bits"], report["rounds timed"]


def test_meter_keeps_counting_after_worker_failure(tmp_path):
    for _, messages, bits, timed in values(launch(_trains, 3, tmp_path, gossip.DPSGD(), False, 20)[1:]):
        assert 20 * 2 + 9 <= messages <= 21 * 2 + 9  # round 21 may have failed
        assert bits == messages * 8 * 32
        assert timed >= 29


def test_elastic_run_without_membership_changes_matches_non_elastic_run(tmp_path):
    algorithm = gossip.Choco(compressor=gossip.RandK(0.5), gamma=0.3)
    plain, elastic = (values(launch(_trains, 3, tmp_path, algorithm, flag, None)) for flag in (False, True))
    assert plain == elastic


def _misses_an_average(rank, transport, send, config, supervised):
    finish = gossip.Network.finish_average

    def broken(net, into):
        finish(net, into)
        if (rank, net.n, net.round) == (1, 3, 3):
            raise gossip.PeerError("the last part did not come")

    gossip.Network.finish_average = broken
    trainer.run_rank(rank, transport, send, config, None, False, supervised)


def test_cli_resyncs_replica_that_missed_the_last_allreduce():
    options = ("task=quadratic", "n=3", "algorithm=allreduce", "optimizer=momentum", "dtype=float64", "rounds=10")
    config = configs.config(*options, "launch=workers", "faults=kill", "faults.worker=2", "faults.round=4")
    rows = []
    run_processes(_misses_an_average, (config,), 3, rows.append, faults=gossip.Faults())
    assert (rows[-1]["round"], rows[-1]["workers"]) == (10, 2)
    assert rows[-1]["consensus/distance"] == pytest.approx(0, abs=1e-24)


def _joins(rank, size, store, folder, algorithms, clock):
    """Worker 2 joins the other two, in one run for each algorithm. Live, worker 0 has finished by then."""
    results = {}
    for algorithm in algorithms:
        name = type(algorithm).__name__
        until(lambda: rank < 2 or (folder / name).exists())  # noqa: B023
        gossip.connect(rank, size, f"{store}-{name}", elastic=True, min_workers=2, start_after=0)
        x = torch.nn.Parameter(torch.ones(4, 4, dtype=torch.float64))
        optimizer = gossip.wrap(
            torch.optim.SGD([x], lr=0.01), algorithm, graphs.path(size), on_loss="continue", clock=clock
        )
        (folder / name).touch()
        taken = together = 0
        while together < 4 and (clock, rank) != ("live", 0):
            optimizer.zero_grad()
            optimizer.step(lambda: (x - rank).square().sum().backward())  # noqa: B023
            taken, together = taken + 1, together + (len(optimizer.members) == size)
            time.sleep(0.02)
        optimizer.finish()
        results[name] = x.detach().clone(), taken, optimizer.total if clock == "live" else optimizer.steps
        gossip.disconnect()
    return results


def test_a_live_worker_that_has_finished_takes_part_in_a_join(tmp_path):
    results = values(launch(_joins, 3, tmp_path, tmp_path, [gossip.SGP()], "live"))
    models, taken, totals = zip(*(each["SGP"] for each in results))
    assert totals == (sum(taken),) * 3
    assert all(torch.equal(x, models[0]) for x in models)


@pytest.mark.slow
def test_every_restartable_algorithm_admits_a_joining_worker(tmp_path):
    path = graphs.as_schedule(graphs.path(3))
    firsts = {type(a): a for a in reversed(variants.VARIANTS.values()) if "optimizer" in variants.fields(a)}
    algorithms = [a for a in firsts.values() if a.restarts and variants.accepts(a, path)]
    results = values(launch(_joins, 3, tmp_path, tmp_path, algorithms, "lockstep", timeout=380))
    assert len(results[0]) > 25
    for name in results[0]:
        models, _, steps = zip(*(each[name] for each in results))
        assert len(set(steps)) == 1, name
        assert torch.stack(models).isfinite().all(), name
