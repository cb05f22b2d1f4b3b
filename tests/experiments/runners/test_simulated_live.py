"""`clock=live` without `launch=workers` runs in simulated time."""

from pathlib import Path

import pytest
import torch

import gossip
from experiments._migrations.corrections import find_corrections
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.record import records
from experiments.runners.building import build
from gossip.checkpoint.average import average_row

SMALL = "task=quadratic n=4 dtype=float64 clock=live cost=wan cost/work=slow evaluate_every=5 track=off progress=false"
METHODS = ["algorithm=adpsgd", "algorithm=choco compressor=topk compressor.ratio=0.5 faults=rejoin"]


def run(words, folder):
    options = f"{SMALL} {words}".split()
    trajectory = job.run(make_config(options), Path(folder), keep=True, overrides=options)
    return trajectory[-1], records.read(Path(folder))


def test_command_equals_simulate_until_its_end(tmp_path):
    options = f"{SMALL} algorithm=adpsgd rounds=25".split()
    models = job.run(make_config(options), tmp_path, keep=True, overrides=options)[-2]
    *_, row, final_row = records.read(tmp_path).rows
    setup = build(make_config(options))
    *_, last = gossip.simulate(setup.task, setup.algorithm, setup.schedule, 20, cost=setup.cost, clock="live")
    torch.testing.assert_close(models, last.x, rtol=0, atol=1e-13)
    assert (row["simulated"], row["bits"]) == (last.seconds, last.bits / 4)
    assert final_row["live/skipped"] > 0.4  # an exchange takes longer than two steps of the fast workers


def test_exchanges_in_flight_complete_also_without_final_rounds(tmp_path):
    words = "algorithm=adpsgd topology=star cost.links.nic=1000 rounds=10"
    without, with_one = (run(f"{words} clock.consensus={k}", tmp_path / str(k))[1].rows[-1] for k in (0, 1))
    for key in ("simulated", "bits", "consensus/distance"):
        assert without[key] == pytest.approx(with_one[f"live/before_final_rounds/{key}"])
    assert without["live/exchanges"] == without["live/answers"]


def test_cut_of_a_routed_network_says_that_traffic_takes_no_detour(tmp_path, caplog):
    run("algorithm=adpsgd rounds=4 cost=routed cost.links.latency=0.01 faults=cut", tmp_path)
    assert "Routed messages of others still cross it" in caplog.text


@pytest.mark.parametrize("method", METHODS)
def test_finished_run_continues_exactly_although_it_ended_with_final_rounds(method, tmp_path):
    method += " checkpoint_every=5"
    if "rejoin" in method:
        method += " faults.round=3 faults.back=8"
    whole, record = run(f"{method} rounds=20", tmp_path / "whole")
    ended, first = run(f"{method} rounds=10", tmp_path / "first")
    resumed, second = run(f"{method} rounds=20 resume={tmp_path / 'first'}", tmp_path / "second")
    torch.testing.assert_close(resumed, whole, rtol=0, atol=1e-13)
    assert [second.rows[-1][key] for key in ("simulated", "bits")] == [
        record.rows[-1][key] for key in ("simulated", "bits")
    ]

    last = first.rows[-1]
    assert last["consensus/distance"] <= 1e-4 * last["live/before_final_rounds/consensus/distance"]
    assert last["simulated"] > last["live/before_final_rounds/simulated"]
    saved = gossip.checkpoint.read(tmp_path / "first" / "checkpoint.pt")
    torch.testing.assert_close(average_row(saved, [1]), ended[1])
    with pytest.raises(ValueError, match="is from a simulation"):
        run(f"{method} rounds=20 resume={tmp_path / 'first'} launch=workers", tmp_path / "real")


@pytest.mark.parametrize(("words", "final_rounds"), [("", 0), ("clock.consensus=3", 3)])
def test_budget_pays_for_final_rounds_only_if_they_are_asked_for(words, final_rounds, tmp_path):
    last = run(f"algorithm=adpsgd budget=simulated:0.5 {words}", tmp_path)[1].rows[-1]
    assert 0.45 < last["simulated"] <= 0.5 + 1e-9
    assert last["live/final_rounds"] == final_rounds


def test_paces_are_the_step_times_without_a_cost_model(tmp_path):
    words = "algorithm=adpsgd rounds=31 clock.pace=[0.1,0.01,0.01,0.01] clock.consensus=0"
    options = [*SMALL.replace("cost=wan cost/work=slow", "").split(), *words.split()]
    job.run(make_config(options), tmp_path, overrides=options)
    last = records.read(tmp_path).rows[-1]
    assert (last["simulated"], last["live/share/smallest"]) == pytest.approx((0.4, 4 / 124))


def test_real_workers_ignore_the_cost_model():
    setup = build(make_config(f"{SMALL} algorithm=adpsgd launch=workers".split()))
    assert (setup.clock, setup.cost) == ("live", None)


def test_asynchronous_run_names_the_live_clock_if_its_workers_wait(tmp_path, caplog):
    run("algorithm=adpsgd rounds=5 clock=asynchronous", tmp_path)
    assert caplog.text.count("clock=live simulates them") == 1


@pytest.mark.parametrize(
    ("option", "latencies"),
    [("", 1), ("clock.eager_bytes=65536", 3), ("clock.eager_bytes=65536 +clock.handshake=false", 1)],
)
def test_long_message_takes_a_round_trip_more_unless_the_handshake_is_left_out(option, latencies, tmp_path):
    words = f"algorithm=adpsgd n=2 task.d=10000 cost/work=constant rounds=20 clock.consensus=0 {option}"
    _, record = run(words, tmp_path)
    # The two workers' messages always cross, and only worker 0 counts these exchanges as its own.
    assert 2 * record.rows[-1]["live/seconds_per_exchange"] == pytest.approx(latencies * 0.01 + 80_000 / 12.5e6)


@pytest.mark.parametrize(
    ("fault", "count"),
    [("drop", 1), ("kill", 1), ("cut faults.until=301", 1), ("cut", 0), ("rejoin", 0), ("drop clock.consensus=0", 0)],
)
def test_only_faults_that_reach_the_final_rounds_outdate_a_stored_result(fault, count):
    corrections = find_corrections(make_config(f"{SMALL} faults={fault}".split()), since=4)
    assert [each.revision for each in corrections].count(5) == count
