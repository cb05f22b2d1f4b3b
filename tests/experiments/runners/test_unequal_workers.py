"""The record and `compare` on workers that are unequal: hubs, and absent, paused and attacking workers."""

import dataclasses
import json
import logging
import os
import shutil
import signal
import warnings
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import experiments
import gossip
import graphs
from experiments import train
from experiments._migrations import corrections
from experiments.data.tasks.linear import Linear
from experiments.data.tasks.quadratic import Quadratic
from experiments.record import records, writing
from experiments.record.provenance import effective, identity
from gossip.faults import Cut, Drop, Kill, Pause
from tests.releases.checkpoints import runs as released
from tests.releases.checkpoints.archive import extract
from tests.releases.snapshot import SNAPSHOTS
from tests.support import NEVER, launch, short_runs, slow_unless
from tests.support.command import here  # noqa: F401
from tests.support.pace import live_workers_in_step

pytestmark = pytest.mark.integration
D = 10
MODEL = D * 8 / 1e6  # megabytes
SMALL = {"task": "quadratic", "task.d": D, "dtype": "float64", "rounds": 8, "evaluate_every": 2, "progress": False}
GROWING = ("bits", "busiest", "exchanges", "samples", "gradients")
CHOCO = "algorithm=choco compressor=sign algorithm.gamma=0.3"
DECAY = "scheduler=step scheduler.step_size=3 optimizer.weight_decay=0.01"


def run(folder=None, **options):
    return experiments.run(folder=folder, **SMALL | options)


def command(folder, words):
    train.run(short_runs.config("topology=ring", f"task.d={D}", *words.split()), folder)
    return records.read(folder).rows


def kills(*times):
    """The override of faults with these (worker, round, back)."""
    events = ",".join(f"{{_target_:gossip.faults.Kill,worker:{w},round:{t},back:{back}}}" for w, t, back in times)
    return f"faults=list faults.events=[{events}]"


def assert_never_fall(rows, axes=GROWING):
    for axis in axes:
        assert [row[axis] for row in rows] == sorted(row[axis] for row in rows), axis


def compare(runs, **options):
    return str(experiments.compare(runs, figure=False, **options))


# -- the busiest worker ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "busiest", "mean"),
    [
        (f"topology=star {DECAY}", 3, 1.5),
        ("algorithm=allreduce algorithm.by=server", 3, 1.5),
        ("algorithm=fedavg", 3, 1.5),
        ("topology=path", 2, 1.5),
        slow_unless(False, "topology=star launch=workers", 3, 1.5),
        slow_unless(False, "topology=star launch=blocks", 3, 1.5),
        slow_unless(False, "topology=star compile=true", 3, 1.5),
    ],
)
def test_busiest_counts_the_models_of_the_hub(tmp_path, words, busiest, mean):
    for row in command(tmp_path, words):
        assert row["busiest"] == pytest.approx(row["round"] * busiest * MODEL)
        assert row["megabytes"] == pytest.approx(row["round"] * mean * MODEL)


@pytest.mark.parametrize("words", [CHOCO, "algorithm=adpsgd", "clock=live cost=lan", "clock=live launch=workers"])
def test_the_hub_of_a_star_sends_as_much_as_all_others(tmp_path, words):
    last = command(tmp_path, f"topology=star {words} {DECAY}")[-1]
    assert last["busiest"] == pytest.approx(4 * last["megabytes"] / 2)


def test_final_average_along_a_star_passes_through_its_hub(tmp_path):
    words = "topology=star n=6 task.d=600 cost=routed cost.links.latency=0.01 cost.average=graph"
    plain, averaged = (command(tmp_path / each, f"{words} final_average={each}")[-1] for each in ("false", "timed"))
    assert averaged["busiest"] - plain["busiest"] >= 5 * 600 * 8 / 1e6 - 1e-9


def test_compare_notes_a_hub_and_reads_at_its_traffic(here):  # noqa: F811
    here("-m", *short_runs.SMALL_FLOAT64, "n=8", f"task.d={D}", "topology=ring,star", "hydra.sweep.dir=runs")
    notes = [line for line in compare("runs", x="megabytes").splitlines() if "busiest" in line]
    assert len(notes) == 1
    assert all(part in notes[0] for part in ("star", "sends 4 times as much", "x=busiest"))
    assert "busiest" not in compare("runs", x="round")
    result = experiments.compare("runs", x="round,busiest", at=f"busiest:{15 * MODEL}", figure=False)
    assert [row["round"].mean for row in result.rows] == [6, 2]
    result = experiments.compare("runs", x="busiest", y="round", target=3, higher_is_better="round")
    assert [row["busiest to 3"].mean for row in result.rows] == pytest.approx([6 * MODEL, 21 * MODEL])
    assert result.figure.axes[0].get_xlabel().startswith("MB sent by the busiest worker")


def test_chance_and_slightly_unequal_degrees_get_no_note(tmp_path):
    runs = [
        run(tmp_path, n=9, graph=graph, algorithm=name) for name in ("dpsgd", "adpsgd") for graph in ("ring", "grid")
    ]
    assert "busiest" not in compare(runs, x="megabytes")


def test_runs_that_lack_the_axis_get_an_error_and_no_advice_to_use_it(tmp_path):
    shutil.copytree(next(path for path in SNAPSHOTS if path.name == "0.19.0") / "sweep", tmp_path / "former")
    for graph in ("ring", "star"):
        run(tmp_path / graph, n=8, graph=graph)
    with pytest.raises(ValueError, match=r"busiest is missing in 1 of 3 runs.*before 0\.20\.0"):
        compare(tmp_path, x="busiest", y="consensus")
    text = compare(tmp_path, x="megabytes", y="consensus")
    assert "the busiest worker sends" in text
    assert "x=busiest" not in text


def test_a_separate_server_gets_a_caveat(tmp_path):
    command(tmp_path, "algorithm=allreduce cost=lan cost.average=server")
    assert "leaves out the server" in compare(tmp_path, x="busiest")


# -- absent workers ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", [DECAY, CHOCO, "algorithm=adpsgd", "clock=live cost=lan", "algorithm=fedavg"])
def test_a_resume_during_an_absence_keeps_all_axes(tmp_path, method):
    words = f"{method} evaluate_every=1 n=5 {kills((1, 1, 3), (2, 2, 'null'))}"
    whole = command(tmp_path / "whole", words)
    command(tmp_path / "first", f"{words} rounds=4 checkpoint_every=4")
    rest = command(tmp_path / "rest", f"{words} resume={tmp_path / 'first'}")
    assert [rest[-1][axis] for axis in GROWING] == pytest.approx([whole[-1][axis] for axis in GROWING])
    assert_never_fall(whole)


@pytest.mark.filterwarnings("ignore:A checkpoint of n=")
def test_a_resume_from_the_average_keeps_the_traffic_of_a_former_life(tmp_path):
    before = command(tmp_path / "first", f"{kills((1, 6, 7))} checkpoint_every=8")[-1]
    after = command(tmp_path / "rest", f"rounds=9 resume={tmp_path / 'first'} resume_average=true")[-1]
    assert after["megabytes"] == pytest.approx(before["megabytes"] + 2 * MODEL)
    assert "busiest" not in after


def test_a_checkpoint_without_a_ledger_keeps_the_traffic_of_absent_workers(tmp_path):
    words = "faults=kill faults.round=2"
    whole = command(tmp_path / "whole", words)[-1]
    command(tmp_path / "first", f"{words} rounds=4 checkpoint_every=4")
    table = gossip.checkpoint.read(tmp_path / "first/checkpoint.pt")
    former = {key: value for key, value in table.items() if key not in ("ledger", "missed_steps")}
    gossip.checkpoint.write(tmp_path / "first/checkpoint.pt", former | {"version": 18})
    rest = command(tmp_path / "rest", f"{words} resume={tmp_path / 'first'}")[-1]
    assert [rest[axis] for axis in GROWING] == pytest.approx([whole[axis] for axis in GROWING])


def test_a_run_of_0_19_0_with_a_dead_worker_resumes_with_its_traffic(tmp_path):
    extract(Path(released.__file__).with_name("version-18-0.19.0.tar.xz"), tmp_path)
    words = released.commands(20)["adpsgd-absent"]
    saved = gossip.checkpoint.read(tmp_path / "adpsgd-absent/checkpoint.pt")
    released.command(tmp_path / "next", *words, f"rounds={released.END}", f"resume={tmp_path / 'adpsgd-absent'}")
    last = records.read(tmp_path / "next").rows[-1]
    assert (last["workers"], last["missing/workers"]) == (3, 0)
    assert last["bits"] == pytest.approx(last["exchanges"] * saved["leaves"]["state.x"][0].nbytes * 8)


@pytest.mark.parametrize("average", ["true", "timed cost=lan"])
def test_only_present_workers_pay_for_the_final_average(tmp_path, average):
    words = "faults=kill faults.round=2"
    plain = command(tmp_path / "plain", words)[-1]
    averaged = command(tmp_path / "averaged", f"{words} final_average={average}")[-1]
    assert averaged["megabytes"] - plain["megabytes"] == pytest.approx(2 * (3 - 1) * MODEL / 4)
    assert averaged["exchanges"] - plain["exchanges"] == 3 / 4


def test_a_budget_counts_the_traffic_of_all_workers():
    # Two rounds send 8 models, and each later one 4, among 4 workers.
    task = Quadratic(torch.zeros(4, D, dtype=torch.float64))
    budget = f"megabytes:{10.5 * MODEL}"
    assert gossip.fit_rounds(budget, task, gossip.DPSGD(), graphs.ring(4), faults=[Kill(1, round=2)]) == 8


@pytest.mark.parametrize(
    "words",
    [
        f"n=5 cost=lan {kills((1, 1, 6), (2, 1, 3), (3, 1, 6))}",
        f"n=5 algorithm=allreduce {kills((1, 2, 'null'), (3, 2, 'null'))}",
        slow_unless(False, "cost=lan faults=pause faults.round=3 faults.lasting=0.2"),
    ],
)
def test_real_processes_record_what_a_simulation_does(tmp_path, words):
    command(tmp_path / "here", words)
    command(tmp_path / "real", f"{words} launch=workers launch.timeout={NEVER}")
    short_runs.assert_same(short_runs.rows(tmp_path / "real"), short_runs.rows(tmp_path / "here"))


def test_a_restarted_live_process_continues_its_counts_also_after_a_resume(tmp_path):
    words = (
        f"clock=live launch=workers launch.timeout={NEVER} evaluate_every=1 checkpoint_every=20 {kills((1, 30, 33))}"
    )
    with live_workers_in_step():
        first = command(tmp_path / "first", f"{words} rounds=60")
    assert_never_fall(first, (*GROWING, "seconds"))
    rest = command(tmp_path / "rest", f"{words} rounds=64 resume={tmp_path / 'first'}")
    assert_never_fall([first[-2], *rest[-4:]], (*GROWING, "seconds"))
    assert rest[-1]["exchanges"] == pytest.approx(rest[-1]["megabytes"] / MODEL)


@pytest.mark.parametrize("algorithm", [gossip.AllReduce(), gossip.DiLoCo(), gossip.FedAvg(), gossip.DPSGD()])
def test_only_methods_with_a_graph_lose_the_workers_that_a_split_cuts_off(algorithm):
    faults = [Kill(1, round=1), Kill(5, round=1)]
    *_, last = gossip.simulate(Quadratic(torch.randn(8, 2)), algorithm, graphs.ring(8), 3, faults=faults)
    assert int(last.x.isfinite().all(1).sum()) == (3 if type(algorithm) is gossip.DPSGD else 6)


def test_compare_counts_the_runs_that_lack_workers(tmp_path):
    faults = [Kill(1, round=3, back=6), Kill(5, round=3, back=6)]
    runs = [run(tmp_path, n=8, faults=faults, seed=seed) for seed in range(2)]
    assert "lack 3 of the expected workers" in compare(runs)
    assert "expected workers" not in compare(runs, at=2)
    assert "expected workers" not in compare([run(tmp_path, n=8, faults=faults[:1])])


def test_a_live_process_between_dead_neighbours_returns_with_them(tmp_path):
    words = f"n=5 clock=live launch=workers launch.timeout={NEVER} {kills((1, 2, 12), (2, 2, 6), (3, 2, 12))}"
    config = short_runs.config(
        "topology=ring", "rounds=1000000", "evaluate_every=20", "clock.pace=0.01", *words.split()
    )

    def stop_once_all_are_back(writer, row, log=writing.Writer.log):
        log(writer, row)
        assert row["round"] < 10000, "a worker has not returned"
        if row["round"] > 12 and row["workers"] == 5:
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writing.Writer, "log", stop_once_all_are_back)
        with pytest.raises(KeyboardInterrupt):
            train.run(config, tmp_path)


def test_the_traffic_of_a_process_that_died_without_notice_survives_a_resume(tmp_path):
    words = f"faults=list launch=workers launch.timeout={NEVER} topology=complete checkpoint_every=8 evaluate_every=1"
    task = {"task": {"_target_": f"{__name__}.Dying"}}
    for name, more in (("first", []), ("rest", ["rounds=9", f"resume={tmp_path / 'first'}"])):
        train.run(short_runs.config(*words.split(), *more) | task, tmp_path / name)
    before, after = (records.read(tmp_path / name).rows[-1] for name in ("first", "rest"))
    assert after["megabytes"] - before["megabytes"] == pytest.approx(3 * 2 * MODEL / 4)
    assert "lack 1 of the expected workers" in compare(tmp_path / "rest")


@pytest.mark.parametrize("compile", ["false", "true"])
def test_processes_resume_without_a_worker_that_was_killed(tmp_path, compile):
    words = f"faults=kill faults.round=2 topology=complete checkpoint_every=4 compile={compile}"
    whole = command(tmp_path / "whole", f"{words} rounds=6")
    command(tmp_path / "first", f"{words} rounds=4")
    rest = command(
        tmp_path / "rest", f"{words} rounds=6 resume={tmp_path / 'first'} launch=workers launch.timeout={NEVER}"
    )
    for key in ("workers", "busiest", "eval/average/suboptimality"):
        assert rest[-1][key] == pytest.approx(whole[-1][key])


class Dying(Quadratic):
    def __init__(self):
        super().__init__(torch.ones(4, D, dtype=torch.float64))

    def gradient(self, x, workers, step):
        if (workers.tolist(), step) == ([2], 5):
            os.kill(os.getpid(), signal.SIGKILL)
        return super().gradient(x, workers, step)


def test_a_class_that_gossips_or_mixes_buffers_gets_no_new_links():
    class Gossiping(gossip.AllReduce):
        def communicate(self, state, net):
            net.mix(state.x)
            return super().communicate(state, net)

    class Renamed(gossip.AllReduce):
        pass

    faults = [Kill(1, round=1), Kill(5, round=1)]

    def count_present(algorithm):
        *_, last = gossip.simulate(Quadratic(torch.randn(8, 2)), algorithm, graphs.ring(8), 3, faults=faults)
        return int(last.x.isfinite().all(1).sum())

    assert [count_present(Gossiping()), count_present(Renamed())] == [3, 6]
    options = {"task": "digits", "model": "logreg", "n": 8, "rounds": 2, "progress": False, "folder": None}
    assert experiments.run(algorithm="allreduce", buffers="mix", faults=faults, **options)["workers"] == 3


def test_a_record_of_0_19_0_that_lacks_workers_gets_the_caveat(tmp_path):
    rows = [{"round": 1, "eval/average/loss": 1.0, "workers": 3}]
    with writing.Writer(tmp_path, writing.make_header({"n": 4}), begun=rows):
        pass
    assert "lack 1 of the expected workers" in compare(tmp_path)


# -- a Recorder --------------------------------------------------------------------------------------------------------


def _record(rank, n, store, folder, algorithm, steps, dies_at=None):
    transport = gossip.connect(rank, n, store, timeout=NEVER)
    model = torch.nn.Linear(D, 1, bias=False).double()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.01)
    optimizer = gossip.wrap(sgd, algorithm, graphs.star(n), model=model, transport=transport, on_loss="continue")
    warnings.filterwarnings("ignore", "A checkpoint of n=")
    gossip.load(folder / "checkpoint.pt", optimizer, optional=True, average=True)
    with experiments.Recorder(optimizer, folder / "run") as record:
        while optimizer.steps < steps:
            if (rank, optimizer.steps) == dies_at:
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            (model(torch.ones(1, D).double()) - rank).square().mean().backward()
            optimizer.step()
            record.log({"loss": 1.0})
    gossip.save(folder / "checkpoint.pt", optimizer)
    gossip.disconnect()


def test_recorder_counts_a_killed_worker_also_after_a_resume(tmp_path):
    for name, arguments in (("first", (8, (3, 2))), ("second", (10,))):
        (tmp_path / name).mkdir()
        outcomes = launch(_record, 4, tmp_path / name, tmp_path, gossip.DPSGD(), *arguments)
        assert not any(outcome.error for outcome in outcomes), outcomes
        if name == "first":
            assert "lack 1 of the expected workers" in compare(tmp_path / "run")
    rows = records.read(tmp_path / "run").rows
    assert [row["missing/workers"] for row in rows] == [0, 0, *[1] * 6, 0, 0]
    added = [
        [(after[axis] - before[axis]) / MODEL for before, after in zip(rows, rows[1:])]
        for axis in ("megabytes", "busiest")
    ]
    assert added[0][2:] == pytest.approx([4 / 4] * 5 + [6 / 4] * 2)
    assert added[1][2:] == pytest.approx([2] * 5 + [3] * 2)
    assert (rows[1]["megabytes"], rows[1]["busiest"]) == pytest.approx((3 * MODEL, 6 * MODEL))


def test_an_all_reduce_under_wrap_survives_a_split_of_its_unused_graph(tmp_path):
    outcomes = launch(_reduce_without_worker_1, 4, tmp_path)
    assert [outcome.value for outcome in outcomes] == [(0, 2, 3), None, (0, 2, 3), (0, 2, 3)]


def _reduce_without_worker_1(rank, n, store):
    transport = gossip.connect(rank, n, store, timeout=NEVER)
    model = torch.nn.Linear(2, 1)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(
        sgd, gossip.AllReduce(), graphs.path(n), model=model, transport=transport, on_loss="continue"
    )
    for step in range(5):
        if (rank, step) == (1, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.ones(1, 2)).sum().backward()
        optimizer.step()
    gossip.disconnect()
    return optimizer.members


# -- pauses, and lists of faults ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "algorithm", [gossip.DPSGD(), gossip.Choco(compressor=gossip.Sign(), gamma=0.3), gossip.AllReduce()]
)
def test_a_pause_delays_the_simulated_rounds(algorithm):
    simulate = partial(gossip.simulate, Quadratic(torch.randn(4, 2)), algorithm, graphs.ring(4), 6)
    *_, last = simulate(cost=gossip.Cost(gossip.work.Constant(1.0)), faults=[Pause(2, 5.0, round=1)])
    assert last.seconds == 6 + 5


def test_nobody_waits_for_a_paused_worker_until_it_is_sampled():
    calls = []

    def gradient(x, workers, step):
        calls.append(workers.tolist())
        return x

    options = {"cost": gossip.Cost(gossip.work.Constant(1.0)), "x0": torch.ones(1)}
    simulate = partial(gossip.simulate, gradient, gossip.FedAvg(count=1), graphs.complete(6), 12, **options)
    plain = [record.seconds for record in simulate()]
    worker, sampled = next((calls[k][0], k) for k in range(2, 12) if calls[k] not in calls[:k] and calls[k] != [0])
    paused = [record.seconds for record in simulate(faults=[Pause(worker, 50.0, round=1)])]
    assert paused[:sampled] == plain[:sampled]
    assert paused[sampled] == plain[0] + 50 + 1


@pytest.mark.parametrize(("pause", "budget", "rounds"), [("", 4, 2), ("", 20, 15), ("faults.round=3", 6, 3)])
def test_a_budget_that_cannot_pay_for_a_pause_ends_the_run_there(tmp_path, pause, budget, rounds):
    words = f"faults=pause {pause} algorithm=allreduce cost=stragglers cost/work=constant cost.work.seconds=1"
    assert command(tmp_path, f"{words} budget=simulated:{budget}")[-1]["round"] == rounds
    options = {
        "cost": gossip.Cost(gossip.work.Constant(1.0)),
        "faults": [Pause(1, 5.0, round=3)],
        "budget": "simulated:6",
    }
    *_, last = gossip.simulate(Quadratic(torch.randn(4, 2)), gossip.AllReduce(), graphs.ring(4), **options)
    assert last.round == 3


TIMED = {"task": "quadratic", "n": 4, "cost": gossip.Cost(gossip.work.Constant(1.0)), "lr": 0.001, "progress": False}
PAUSES = pytest.mark.parametrize("faults", ["pause", [Pause(1, 5.0)]], ids=["choice", "list"])


@pytest.mark.parametrize(
    ("kill", "budget", "rounds", "missed"),
    [
        (Kill(2, round=8), 6, 3, "the end of worker 1's pause and Kill(worker=2, round=8"),
        (Kill(2, round=1, back=3), 6, 3, "the end of worker 1's pause and the return of worker 2"),
        (Kill(2, round=8), 12, 7, "Kill(worker=2, round=8"),
        (Kill(2, round=8), 13, 8, "Kill(worker=2, round=8"),
        (Kill(2, round=5, back=9), 12, 7, "the return of worker 2"),
        (Kill(2, round=5, back=9), 15, 10, None),
    ],
)
def test_a_fault_that_a_pause_puts_beyond_the_budget_warns(tmp_path, caplog, kill, budget, rounds, missed):
    options = {"faults": [Pause(1, 5.0, round=3), kill], "budget": f"simulated:{budget}"}
    task = Quadratic(torch.randn(4, 2))
    *_, last = gossip.simulate(task, gossip.AllReduce(), graphs.ring(4), cost=TIMED["cost"], **options)
    assert last.round == rounds
    assert (f"the budget ends the run before {missed or ''}" in caplog.text) == bool(missed)

    run = partial(experiments.run, algorithm="allreduce", checkpoint_every=1, **TIMED)
    first = run(folder=tmp_path / "first", **options)
    assert first["round"] == rounds
    assert (f"the budget ends the run before {missed or ''}" in compare(first.folder)) == bool(missed)
    options["budget"] = "simulated:20"
    longer = run(folder=tmp_path / "longer", resume=first.folder, **options)
    unbroken = run(folder=tmp_path / "unbroken", **options)
    for key in ("round", "simulated", "bits", "workers", "eval/average/distance"):
        assert longer[key] == unbroken[key]
    assert "the budget ends" not in compare(longer.folder)


def test_a_subclass_of_faults_keeps_its_overrides_under_a_budget():
    class Lossy(gossip.Faults):
        loss = 0.5

        def __init__(self, pauses):
            super().__init__(pauses)

    simulate = partial(
        gossip.simulate, Quadratic(torch.randn(4, 2)), gossip.DPSGD(), graphs.ring(4), cost=TIMED["cost"]
    )
    for events in ([], [Pause(1, 2.0, round=3)]):
        *_, last = simulate(faults=Lossy(events), budget="simulated:12")
        *_, expected = simulate(faults=[*events, Drop(0.5)], rounds=last.round)
        assert torch.equal(last.x, expected.x)


def test_a_subclass_of_faults_with_slots_runs_until_its_budget_ends():
    @dataclasses.dataclass(frozen=True, slots=True)
    class Slotted(gossip.Faults):
        pass

    simulate = partial(
        gossip.simulate, Quadratic(torch.randn(4, 2)), gossip.DPSGD(), graphs.ring(4), cost=TIMED["cost"]
    )
    pause = Pause(1, 8.0, round=1)
    *_, last = simulate(faults=Slotted((pause, Kill(2, round=8))), budget="simulated:12")
    *_, expected = simulate(faults=[pause], budget="simulated:12")
    assert torch.equal(last.x, expected.x)


def test_a_fault_beyond_a_budget_without_a_pause_is_refused():
    with pytest.raises(ValueError, match="would never happen"):
        experiments.run(faults=[Kill(2, round=8)], budget="simulated:6", algorithm="allreduce", **TIMED)


@PAUSES
def test_a_pause_that_the_budget_places_is_one_setting(faults):
    over = {"algorithm": ["dpsgd", "allreduce"], "local_steps": [1, 2], "seed": [0, 1, 2]}
    runs = experiments.sweep(over=over, faults=faults, budget="simulated:20", **TIMED)
    assert len({str(each.config["faults"]) for each in runs}) > 1
    text = compare(runs)
    assert "different problems" not in text
    assert "faults." not in text


@PAUSES
def test_a_pause_that_the_budget_places_is_that_of_a_live_run(faults):
    options = TIMED | {"over": {"seed": [0, 1, 2]}, "faults": faults, "budget": "simulated:20"}
    lockstep = experiments.sweep(algorithm="dpsgd", **options)
    live = experiments.sweep(algorithm="adpsgd", clock="live", **options)
    text = compare([*lockstep, *live])
    assert "significantly better" in text
    assert "faults." not in text


def test_a_listed_pause_with_a_null_round_is_that_of_a_live_run(tmp_path):
    words = "faults=list faults.events=[{_target_:gossip.faults.Pause,round:null}] budget=simulated:20 cost=stragglers"
    command(tmp_path / "lockstep", f"{words} cost/work=constant cost.work.seconds=1")
    command(tmp_path / "live", f"{words} cost/work=constant cost.work.seconds=1 algorithm=adpsgd clock=live")
    assert records.read(tmp_path / "lockstep").config["faults"] != records.read(tmp_path / "live").config["faults"]
    assert "different problems" not in compare([tmp_path / "lockstep", tmp_path / "live"])


@pytest.mark.parametrize("faults", ["faults=pause", "faults=list faults.events=[{_target_:gossip.faults.Pause}]"])
def test_a_run_that_stored_no_round_for_its_pause_goes_on(here, tmp_path, monkeypatch, faults):  # noqa: F811
    words = f"task=quadratic n=4 algorithm=allreduce cost=stragglers cost/work=constant {faults}".split()
    words += ["cost.work.seconds=1", "optimizer.lr=0.001", "checkpoint_every=5"]
    sweep = partial(here, "-m", *words, "budget=simulated:20", "hydra.sweep.dir=sweep")
    with monkeypatch.context() as patch:  # as before 0.20.0
        patch.setattr("experiments.config.budget._list_untimed_pauses", lambda config: [])
        sweep("seed=0")
    first = records.read(tmp_path / "sweep" / "0")
    sweep("seed=0,1")
    assert records.read(tmp_path / "sweep" / "0").config == first.config
    assert records.read(tmp_path / "sweep" / "1").rows[-1]["round"] == first.rows[-1]["round"]
    here(*words, "budget=simulated:60", "resume=sweep/0", "hydra.run.dir=longer")
    assert "'round': 7" in str(records.read(tmp_path / "longer").config["faults"])  # the pause stays where it was


@PAUSES
def test_a_pause_that_the_budget_places_stays_on_a_resume(tmp_path, caplog, faults):
    options = TIMED | {"faults": faults, "algorithm": "allreduce", "checkpoint_every": 5}
    first = experiments.run(budget="simulated:20", folder=tmp_path / "first", **options)
    longer = experiments.run(budget="simulated:40", resume=first.folder, folder=tmp_path / "longer", **options)
    assert (first["round"], longer["round"], longer["simulated"]) == (15, 35, 40)
    assert "other settings" not in caplog.text


def test_a_pause_without_simulated_time_is_refused(tmp_path):
    with pytest.raises(ValueError, match="pause would have no effect.*cost=lan"):
        command(tmp_path, "faults=pause")
    with pytest.raises(ValueError, match="pause would have no effect.*cost="):
        list(
            gossip.simulate(lambda x, *_: x, gossip.DPSGD(), graphs.ring(3), 2, x0=torch.ones(2), faults=Pause(round=1))
        )
    command(tmp_path, "faults=pause clock=live")
    assert records.read(tmp_path).status["status"] == "done"


@pytest.mark.parametrize("words", ["faults=kill", "faults=kill faults.round=4"])
def test_extending_a_run_does_not_move_its_kill(tmp_path, words):
    command(tmp_path / "first", f"{words} checkpoint_every=8")
    command(tmp_path / "rest", f"{words} rounds=24 resume={tmp_path / 'first'}")
    assert records.read(tmp_path / "rest").config["faults"]["round"] == 4


def test_lists_of_faults_are_swept_and_printed_whole():
    lists = [[], [Kill(1, round=2, back=4), Kill(2, round=3)], [Kill(3, round=1)]]
    runs = experiments.sweep(over={"faults": lists}, n=4, **SMALL)
    text = "Kill(worker=1, round=2, back=4)+Kill(worker=2, round=3)"
    assert [run["workers"] for run in runs] == [4, 3, 3]
    assert torch.equal(runs[0].models, experiments.run(n=4, **SMALL).models)
    assert text in str(runs[1].setup)
    assert sum(text in row["label"] for row in experiments.compare(runs, figure=False).rows) == 1


@pytest.mark.parametrize("fault", [Kill, Pause, Cut, Drop])
def test_printed_faults_have_the_defaults_of_their_classes(fault):
    defaults = {field.name: field.default for field in dataclasses.fields(fault) if field.default is not None}
    assert effective._FAULTS[fault.__name__] == json.loads(json.dumps(defaults))


def test_refusal_of_lost_messages_does_not_advise_the_refused_method(tmp_path):
    with pytest.raises(gossip.Incompatible, match=r"or use SGP\."):
        command(tmp_path, "schedule=one_peer_exponential faults=drop")


# -- attacks -----------------------------------------------------------------------------------------------------------


ATTACK = {
    "attack": "sign_flip",
    "attack.workers": [0, 2],
    "graph": "complete",
    "rounds": 3,
    "progress": False,
    "folder": None,
}


def test_quadratic_under_attack_measures_the_honest_objective():
    b, h = torch.randn(5, 3, dtype=torch.float64), torch.arange(1.0, 6.0, dtype=torch.float64)
    result = experiments.run(Quadratic(b, h), **ATTACK)
    honest = [1, 3, 4]
    x, optimum = result.models[honest].mean(0), h[honest] @ b[honest] / h[honest].sum()

    def f(x):
        return float((h[honest] * (x - b[honest]).square().sum(1)).mean() / 2)

    assert result["eval/average/suboptimality"] == pytest.approx(f(x) - f(optimum))
    assert result["eval/average/distance"] == pytest.approx(float((x - optimum).norm()))


@pytest.mark.parametrize("objective", ["workers", "samples"])
def test_least_squares_under_attack_measure_the_honest_optimum(objective):
    rng = np.random.default_rng(1)
    a, y, parts = rng.normal(size=(30, 3)), rng.normal(size=30), torch.arange(30).split([4, 5, 6, 7, 8])
    task = Linear(a, y, 5, False, lambda labels, n: list(parts), l2=0.0, dtype="float64")
    result = experiments.run(task, objective=objective, **ATTACK)
    rows = torch.cat([parts[worker] for worker in (1, 3, 4)]).numpy()
    roots = np.repeat([5, 7, 8], [5, 7, 8]) ** (-0.5 if objective == "workers" else 0.0)
    optimum = np.linalg.lstsq(a[rows] * roots[:, None], y[rows] * roots)[0]
    distance = np.linalg.norm(result.models[[1, 3, 4]].mean(0).numpy() - optimum)
    assert result["eval/average/distance"] == pytest.approx(distance)


def test_training_metrics_under_attack_use_the_honest_samples():
    inputs, labels = torch.randn(50, 4), torch.arange(50) % 2
    parts = list(torch.arange(50).chunk(5))
    data = inputs, labels
    result = experiments.run(
        "logreg", data, data, n=5, partition=lambda labels, n, seed: parts, evaluate_train=True, **ATTACK
    )
    rows = torch.cat([parts[worker] for worker in (1, 3, 4)])
    loss = torch.nn.functional.cross_entropy(result.model(inputs[rows]), labels[rows])
    assert result["eval/average/train_loss"] == pytest.approx(float(loss.detach()), rel=1e-5)


def test_problem_and_subclass_keep_their_objective_with_a_caveat(caplog):
    class Own(Quadratic):
        pass

    b = torch.randn(5, 3, dtype=torch.float64)
    problem = gossip.Problem(lambda x, i: (x - b[i]).square().sum() / 2, 5, torch.zeros(3).double(), optimum=b.mean(0))
    for task, warns in ((problem, True), (Own(b), True), (Quadratic(b), False)):
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            result = experiments.run(task, **ATTACK)
        distance = float((result.models[[1, 3, 4]].mean(0) - b.mean(0)).norm())
        assert (result["eval/average/distance"] == pytest.approx(distance)) == warns
        assert ("including the attackers" in caplog.text) == warns


def test_divergence_under_attack_names_the_attack(tmp_path):
    command(tmp_path, "attack=sign_flip attack.scale=1e200")
    assert "the attack SignFlip may be the cause" in records.read(tmp_path).status["reason"]


# -- runs of earlier releases ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "subjects"),
    [
        ("faults=drop", []),
        ("faults=cut", []),
        ("faults=pause", []),
        ("faults=pause clock=live cost=lan", []),
        ("task=digits attack=sign_flip", []),
        ("attack=sign_flip attack.count=0", []),
        ("faults=kill", ["death"]),
        ("faults=kill algorithm=allreduce", ["death", "split"]),
        (kills((1, 1, 3), (2, 1, 5)), ["death", "split"]),
        ("faults=pause cost=lan", ["pause"]),
        ("attack=sign_flip", ["attack"]),
        ("task=logistic attack=sign_flip", ["attack"]),
        ("task=digits attack=sign_flip evaluate_train=true", ["attack"]),
    ],
)
def test_only_runs_with_other_results_count_as_corrected(words, subjects):
    found = corrections.find_corrections(short_runs.config(*words.split()), since=14)
    assert all(subject in each.subject for subject, each in zip(subjects, found, strict=True))


def test_an_extended_run_of_0_19_0_says_that_its_metric_changes(tmp_path, caplog, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(identity, "REVISION", 14)
        command(tmp_path / "first", "attack=sign_flip checkpoint_every=8")
    command(tmp_path / "rest", f"attack=sign_flip rounds=12 resume={tmp_path / 'first'}")
    assert "0.20.0 has corrected the meaning of suboptimality, distance and train_… under an attack" in caplog.text
