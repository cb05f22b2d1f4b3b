"""A loop of one's own writes the record of the command."""

import argparse
import json
import math
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import ANY

import pytest
import torch

import experiments
import gossip
import graphs
from experiments.record import recorder, records, writing
from experiments.record.files import MAX_KEYS
from experiments.record.reporting import progress
from gossip.wrapping.base import get_manager
from tests.support import launch, script, until, values


def _loops(rank, size, store, folder):
    transport = gossip.connect(rank, size, store)
    for name, algorithm in (("a", gossip.DPSGD()), ("b", gossip.SGP()), ("a", gossip.DPSGD())):
        x = torch.nn.Parameter(torch.zeros(1))
        optimizer = gossip.wrap(torch.optim.SGD([("x", x)], lr=1), algorithm, graphs.path(3), transport=transport)
        resumed = gossip.load(folder / f"{name}.pt", optimizer, optional=True) is not None
        if name == "b":
            with pytest.raises(ValueError, match="already holds a run"):
                experiments.Recorder(optimizer, folder / "runs" / "a")
        record = experiments.Recorder(optimizer, folder / "runs" / name, topology="path")
        while optimizer.steps < 3 + resumed:
            x.grad = torch.tensor([-3.0 * rank])
            optimizer.step()
            record.log(lambda x=x: {"loss": x.square()}, loss=rank, epoch=optimizer.steps / 2)
            if optimizer.steps == 2:
                gossip.save(folder / f"{name}.pt", optimizer)
        if not resumed:
            record.close()
    gossip.disconnect()


@pytest.mark.integration
def test_a_loop_is_recorded_resumed_and_compared(tmp_path, capsys):
    values(launch(_loops, 3, tmp_path, tmp_path))
    run = records.read(tmp_path / "runs" / "a")
    assert run.status["status"] == "done"
    assert [row["round"] for row in run.rows] == [1, 2, 3, 4]
    expected = {"eval/average/loss": 9, "eval/mean/loss": 35 / 3, "eval/worst/loss": 25}  # W (0, 3, 6) = (1, 3, 5)
    expected |= {"consensus/distance": 8 / 3, "bits": 32 * 4 / 3, "train/loss": 1, "epoch": 0.5}
    assert {key: run.rows[0][key] for key in expected} == pytest.approx(expected)
    assert not experiments.compare.main([str(tmp_path / "runs"), "x=megabytes", f"html={tmp_path / 'page.html'}"])
    table = capsys.readouterr().out
    assert all(word in table for word in ("DPSGD", "SGP", "144", "81"))


@pytest.mark.integration
@pytest.mark.parametrize(("end", "status"), [("pass", "done"), ("sys.last_value = ValueError()", "failed")])
def test_the_end_of_the_script_ends_the_record(tmp_path, end, status):
    code = f"""import sys, torch, experiments, gossip, graphs
gossip.connect(0, 1, sys.argv[1] + "/store")
optimizer = gossip.wrap(torch.optim.SGD([torch.ones(1, requires_grad=True)]), gossip.DPSGD(), graphs.complete(1))
experiments.Recorder(optimizer, sys.argv[1] + "/run").log({{"accuracy": 1}})
{end}"""
    exitcode, output = script(code, tmp_path, str(tmp_path))
    assert exitcode == 0, output
    assert records.read(tmp_path / "run").status["status"] == status


@pytest.fixture
def wrap(tmp_path, monkeypatch):
    """Returns a function that makes a single worker's optimizer, and a function that takes steps with it."""
    monkeypatch.chdir(tmp_path)
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())

    def make(algorithm=None, lr=0.1):
        model = torch.nn.Linear(2, 1)
        sgd = torch.optim.SGD(model.parameters(), lr=lr)
        graph = graphs.complete(1)
        optimizer = gossip.wrap(sgd, algorithm or gossip.DPSGD(), graph, model=model, transport=transport)

        def step(count=1):
            for _ in range(count):
                model(torch.ones(2)).sum().backward()
                optimizer.step()

        return optimizer, step

    yield make
    gossip.disconnect()


def column(key, folder="run"):
    return [row.get(key) for row in records.read(folder).rows]


def read_end(folder):
    status = records.read(folder).status
    return "unconfirmed" if status.get(records.UNCONFIRMED) else status["status"]


def test_a_second_value_replaces_the_first_with_one_warning_for_its_name(wrap, caplog):
    optimizer, step = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        for _ in range(2):
            step()
            record.log(lambda: {"accuracy": 0.1}, loss=1, lr=7, norm=math.nan)
            record.log(loss=2, norm=math.nan)
            record.log(lambda: {"accuracy": 0.2})
    assert [column(key) for key in ("train/loss", "train/lr", "eval/worst/accuracy")] == [[2, 2], [7, 7], [0.2, 0.2]]
    assert [text.split("value of ")[1].split(".")[0] for text in caplog.messages] == ["train/loss", "accuracy"]


def test_a_second_epoch_at_one_step_needs_no_warning_and_never_turns_the_axis_back(wrap, caplog):
    optimizer, step = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        step()
        record.log(loss=1, epoch=0)
        record.log({"accuracy": 0.5}, epoch=1)
        gossip.save("best.pt", optimizer)
        step()
        record.log(loss=1, epoch=2)
        record.log({"accuracy": 0.6}, epoch=0)
        gossip.load("best.pt", optimizer)
        record.log({"test": 0.4}, epoch=3)
    assert (column("epoch"), caplog.messages) == ([1, 2], [])


def test_the_users_rate_replaces_the_automatic_one_without_a_warning(wrap, caplog):
    optimizer, step = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        for lr in (7, 8):
            step()
            record.log(loss=1)
            record.log(lr=lr)
        assert (column("train/lr"), caplog.messages) == ([7, 8], [])
        record.log(lr=9)
    assert "already has a value of train/lr" in caplog.text


@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.ADPSGD()], ids=["lockstep", "live"])
def test_training_on_from_an_earlier_state_replaces_the_later_rows(algorithm, wrap, caplog):
    optimizer, step = wrap(algorithm)
    with experiments.Recorder(optimizer, "run") as record:
        for number in range(1, 5):
            step(2)
            record.log(loss=number)
            if number == 1:
                gossip.save("best.pt", optimizer)
        gossip.load("best.pt", optimizer)
        record.log({"test": 0.5})
        assert (column("train/loss"), caplog.messages) == ([1, 2, 3, 4], [])
        step(3)
        record.log(loss=9)
    assert (column("round"), column("train/loss"), column("eval/average/test")) == ([2, 5], [1, 9], [0.5, None])
    assert read_end("run") == "done"
    (warning,) = caplog.messages
    assert "up to round 8 (train/loss)" in warning
    assert '"round": 8' in Path("run/cut.metrics.jsonl").read_text()


@pytest.mark.parametrize("algorithm", [gossip.DPSGD, gossip.ADPSGD], ids=["lockstep", "live"])
def test_a_later_script_tests_the_best_state_and_drops_no_row(algorithm, wrap, caplog):
    optimizer, step = wrap(algorithm())
    with experiments.Recorder(optimizer, "run") as record:
        for number in (1, 2, 3):
            step()
            record.log(loss=number)
            gossip.save(f"{number}.pt", optimizer)
    optimizer, step = wrap(algorithm())
    gossip.load("2.pt", optimizer)
    with experiments.Recorder(optimizer, "run") as record:
        record.log({"test": 0.5})
    assert (column("train/loss"), column("eval/average/test"), caplog.messages) == ([1, 2, 3], [None, 0.5, None], [])
    with experiments.Recorder(optimizer, "run") as record:
        step(2)
        record.log(loss=9)
    assert (column("round"), column("train/loss")) == ([1, 2, 4], [1, 2, 9])


def test_a_loop_with_too_many_metrics_trains_on_with_one_warning(wrap, caplog):
    optimizer, step = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        for count in (MAX_KEYS // 2, MAX_KEYS, MAX_KEYS):
            step()
            record.log({f"norm{number}": 1 for number in range(count)})
            assert len(caplog.messages) == (count == MAX_KEYS)
    assert f"more than {MAX_KEYS} values" in caplog.text
    assert json.loads(Path("run/metrics.jsonl").read_text().splitlines()[-1])["round"] == 3


def test_each_rollback_keeps_the_rows_that_it_cuts(wrap):
    optimizer, step = wrap()
    gossip.save("start.pt", optimizer)
    with experiments.Recorder(optimizer, "run") as record:
        for fold in range(3):
            gossip.load("start.pt", optimizer)
            step()
            record.log(loss=fold)
    cut = [json.loads(line).get("train/loss") for line in Path("run/cut.metrics.jsonl").read_text().splitlines()]
    assert (cut, column("train/loss")) == ([0, 1], [2])


def _test_the_best_weights(rank, size, store, folder):
    transport = gossip.connect(rank, size, store)
    x = torch.nn.Parameter(torch.zeros(1))
    sgd = torch.optim.SGD([x], lr=1)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(2), transport=transport, local_steps=2)
    with experiments.Recorder(optimizer, folder) as record:
        x.grad = torch.tensor([4.0 * rank])
        optimizer.step()
        record.log(loss=1)
        torch.nn.init.ones_(x)
        record.log({"test": 0.5})
    gossip.disconnect()


@pytest.mark.integration
def test_a_test_of_other_weights_keeps_the_distance_of_the_training(tmp_path):
    values(launch(_test_the_best_weights, 2, tmp_path, tmp_path / "run"))
    (row,) = records.read(tmp_path / "run").rows
    assert (row["consensus/distance"], row["eval/average/test"]) == (4, 0.5)


def test_a_test_of_a_state_without_a_row_lets_no_axis_run_backwards(wrap):
    optimizer, step = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        for _ in range(2):
            step()
            gossip.save("best.pt", optimizer)
            step()
            record.log(loss=1)
        gossip.load("best.pt", optimizer)
        record.log({"test": 0.5})
    assert (column("round"), column("eval/average/test")) == ([2, 3, 4], [None, 0.5, None])
    assert column("seconds") == sorted(column("seconds"))


@pytest.mark.integration
def test_the_record_of_another_training_is_moved_aside_whole(wrap, caplog):
    for accuracy, algorithm in enumerate([gossip.DPSGD(), gossip.SGP(), gossip.DPSGD()]):
        optimizer, step = wrap(algorithm)
        step(3)
        with experiments.Recorder(optimizer, "run", track="offline") as record:
            record.log({"accuracy": accuracy})
        Path("run/mine.pt").touch()
    folders = ["run.former-1", "run.former-2", "run"]
    assert [column("eval/average/accuracy", folder) for folder in folders] == [[0], [1], [2]]
    assert records.read("run.former-2").config["algorithm"]["_target_"] == "gossip.SGP"
    assert len({part.name for folder in folders for part in Path(folder).glob("wandb/offline*/*.wandb")}) == 3
    assert list(Path().glob("*/mine.pt")) == [Path("run/mine.pt")]
    assert "run.former-2" in caplog.text


def resume(wrap, folder="run", rate=0.1, algorithm=None, **config):
    optimizer, step = wrap(algorithm, rate)
    gossip.load("run.pt", optimizer, optional=True)
    with experiments.Recorder(optimizer, folder, **config) as record:
        step()
        record.log(loss=rate)
    gossip.save("run.pt", optimizer)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"rate": 0.5}, "lr=0.1 instead of 0.5"),
        ({"rate": 0.5, "folder": "other"}, "lr=0.1 instead of 0.5"),
        ({"algorithm": gossip.Choco(gamma=0.2)}, "algorithm.gamma=0.2 instead of 0.5"),
        ({"seed": 1}, "seed=1 instead of 0"),
        ({"dropout": 0.5}, "dropout=0.5 instead of None"),
    ],
)
def test_a_resume_with_other_settings_is_refused(wrap, change, named):
    settings = {"algorithm": gossip.Choco(gamma=0.5)}
    resume(wrap, **settings)
    before = Path("run", records.METRICS).read_bytes()
    with pytest.raises(ValueError, match=f"{named}.*may_change"):
        resume(wrap, **settings | change)
    assert (Path("run", records.METRICS).read_bytes(), Path("other").exists()) == (before, False)
    resume(wrap, **settings | change, may_change=named.partition("=")[0])
    assert column("round", change.get("folder", "run"))[-1] == 2


def test_a_resume_may_be_longer_and_have_another_batch_or_library(wrap, caplog):
    resume(wrap, epochs=1, max_steps=5, batch_size=8, sizes=(1, 2))
    run = records.read("run")
    del run.header["config"]["optimizer"]["maximize"]
    writing.Writer("run", run.header, None, True, run.rows).finish()
    resume(wrap, epochs=2, max_steps=9, batch_size=8, sizes=(1, 2))
    assert not caplog.messages
    resume(wrap, epochs=2, max_steps=9, batch_size=16, sizes=(1, 2))
    assert column("round") == [1, 2, 3]
    assert "continues with batch_size=16 instead of 8" in caplog.text
    assert records.read("run").config["batch_size"] == 16


def test_a_resume_may_have_other_paths_and_a_start(wrap, caplog):
    names = "max_epoch nepochs start_epoch resume_from_checkpoint print_freq workers output_dir ckpt_path"
    for value in (1, 2):
        resume(wrap, **dict.fromkeys(names.split(), value))
    assert (column("round"), caplog.messages) == ([1, 2], [])


@pytest.mark.parametrize("logs", [False, True])
def test_a_finished_run_that_starts_again_with_another_batch_keeps_its_label(wrap, logs):
    resume(wrap, batch_size=8)
    optimizer, _ = wrap()
    gossip.load("run.pt", optimizer)
    with experiments.Recorder(optimizer, "run", batch_size=16) as record:
        if logs:
            record.log({"accuracy": 1.0})
    run = records.read("run")
    assert (run.config["batch_size"], run.status["status"], column("round")) == (8, "done", [1])


def _log_inside_average(rank, size, store, folder):
    transport = gossip.connect(rank, size, store)
    distances = []
    for algorithm in (gossip.DPSGD(), gossip.Choco(), gossip.ADPSGD()):
        x = torch.nn.Parameter(torch.tensor([2.0 * rank]))
        optimizer = gossip.wrap(torch.optim.SGD([x]), algorithm, graphs.path(2), transport=transport, broadcast=False)
        with experiments.Recorder(optimizer, folder / type(algorithm).__name__) as record, optimizer.average_model():
            row = record.log({"x": x})
            with pytest.raises(RuntimeError, match="Recorder.log with a function was called inside"):
                record.log(lambda: {"loss": 0})
        distances.append((row["eval/average/x"], row["consensus/distance"], x.item()))
        optimizer.finish()
    gossip.disconnect()
    return distances


@pytest.mark.integration
def test_a_log_inside_the_average_has_the_distance_of_the_workers_own_models(tmp_path):
    assert values(launch(_log_inside_average, 2, tmp_path, tmp_path)) == [[(1, 1, 0)] * 3, [(1, 1, 2)] * 3]


def _log_while_a_worker_joins(rank, size, store, folder, algorithm):
    if rank == 2:
        until((folder / "begun").exists)
    gossip.connect(rank, size, store.removeprefix("file://"), elastic=True, start_after=2)
    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = gossip.wrap(torch.optim.SGD([x]), algorithm, graphs.path(3), on_loss="continue")
    rounds = []
    with experiments.Recorder(optimizer, folder / "run") as record:
        for epoch in optimizer.epochs(range(10), 10**6):
            for _ in epoch:
                x.grad = torch.ones(1)
                optimizer.step()
            rounds.append((record.log(epoch=epoch.number)["round"], get_manager(optimizer).mean_steps))
            (folder / "begun").touch()
            if len(optimizer.members) == 3:
                break
        optimizer.finish()
    gossip.disconnect()
    return rounds


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.ADPSGD()], ids=["lockstep", "live"])
def test_an_elastic_record_has_the_whole_graph_and_the_rounds_of_the_run(algorithm, tmp_path):
    rounds, means = zip(*values(launch(_log_while_a_worker_joins, 3, tmp_path, tmp_path, algorithm))[0])
    run = records.read(tmp_path / "run")
    assert (run.config["n"], run.header["spectral_gap"]) == (
        3,
        pytest.approx(1 / 3) if algorithm == gossip.DPSGD() else ANY,
    )
    assert rounds == means


def test_a_recorder_before_the_checkpoint_of_epochs_gets_advice_that_works(wrap):
    def train(epochs, loads):
        optimizer, step = wrap()
        if loads:
            gossip.load("run.pt", optimizer, optional=True)
        with experiments.Recorder(optimizer, "run") as record:
            for epoch in optimizer.epochs(range(2), epochs, checkpoint="run.pt"):
                for _ in epoch:
                    step()
                record.log(epoch=epoch.number)

    train(2, loads=False)
    with pytest.raises(ValueError, match=r"call gossip.load\(checkpoint, optimizer, optional=True\) before"):
        train(4, loads=False)
    train(4, loads=True)
    assert column("epoch") == [0, 1, 2, 3]


def _resume_live_record(rank, size, store, folder, is_old):
    transport = gossip.connect(rank, size, store)
    state = None
    for epoch in (1, 2):
        x = torch.nn.Parameter(torch.zeros(1))
        optimizer = gossip.wrap(torch.optim.SGD([x]), gossip.ADPSGD(), graphs.complete(2), transport=transport)
        if state:
            optimizer.load_state_dict(state)
        with experiments.Recorder(optimizer, folder) as record:
            for _ in range(2 if rank else 6):
                x.grad = torch.ones(1)
                optimizer.step()
            record.log(epoch=epoch)
        state = optimizer.state_dict()
        optimizer.finish()
        if is_old and epoch == 1 and rank == 0:
            run = records.read(folder)
            del run.header["mean_rounds"]
            writing.Writer(folder, run.header | {"format": 17}, None, True, [run.rows[0] | {"round": 6}]).finish()
    gossip.disconnect()


@pytest.mark.integration
@pytest.mark.parametrize(("is_old", "rounds"), [(False, [4, 8]), (True, [6, 12])], ids=["mean steps", "version 17"])
def test_a_live_record_resumes_with_its_way_to_count_rounds(is_old, rounds, tmp_path):
    values(launch(_resume_live_record, 2, tmp_path, tmp_path / "run", is_old))
    assert (column("round", tmp_path / "run"), column("epoch", tmp_path / "run")) == (rounds, [1, 2])


def _take_turns_being_slow(rank, size, store, folder):
    now = 0
    recorder.time = SimpleNamespace(perf_counter=lambda: now)
    transport = gossip.connect(rank, size, store)
    sgd = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(2), transport=transport, local_steps=2)
    with experiments.Recorder(optimizer, folder) as record:
        for slow_rank in (1, 0, 1):
            now += 10 if rank == slow_rank else 1
            optimizer.step()
            record.log(loss=1)
    gossip.disconnect()


@pytest.mark.integration
def test_seconds_follow_the_slowest_rank(tmp_path):
    values(launch(_take_turns_being_slow, 2, tmp_path, tmp_path / "run"))
    assert column("seconds", tmp_path / "run") == [10, 20, 30]


def test_a_namespace_gets_a_warning_and_splits_no_seeds(wrap, caplog):
    for seed in (0, 1):
        optimizer, _ = wrap()
        options = argparse.Namespace(out=f"runs/{seed}")
        with experiments.Recorder(optimizer, options.out, config=options, seed=seed) as record:
            record.log({"accuracy": seed})
    assert "none of the options in the namespace config=" in caplog.text
    assert [row["runs"] for row in experiments.compare("runs", figure=False).rows] == [2]


def test_a_second_recorder_in_a_folder_ends_the_first(wrap):
    optimizer, step = wrap()
    for loss in (1, 2):
        step()
        experiments.Recorder(optimizer, "run").log(loss=loss)
    gossip.disconnect()
    assert (column("train/loss"), read_end("run")) == ([1, 2], "unconfirmed")


def test_a_record_ends_in_its_folder_after_a_change_of_directory(wrap, tmp_path):
    optimizer, _ = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        os.chdir("run")
        record.log(loss=1)
    assert read_end(tmp_path / "run") == "done"


@pytest.mark.parametrize("value", [None, "high", [0.1], {"a": 1}, torch.ones(2)])
def test_a_value_that_is_no_number_is_named(value, wrap):
    optimizer, _ = wrap()
    refusal = pytest.raises((TypeError, ValueError, RuntimeError), match="The metric 'norm' must be one number")
    with experiments.Recorder(optimizer, "run") as record, refusal:
        record.log(norm=value)


def test_a_name_that_no_record_can_hold_is_escaped_or_refused(wrap, caplog):
    optimizer, _ = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        row = record.log({"$\theta$": 1, "x" * 300: 2}, **{"$\theta$": 3})
    assert (row["eval/average/$\theta$"], row["eval/average/" + "x" * 300], row["train/$\theta$"]) == (1, 2, 3)
    assert column(r"train/$\theta$") == [3]
    assert column(r"eval/average/$\theta$") == [1]
    assert len(caplog.messages) == 2
    with (
        writing.Writer("command", writing.make_header({})) as writer,
        pytest.raises(ValueError, match="must be printable"),
    ):
        writer.log({"round": 0, "eval/average/$\theta$": 1})


def test_watch_shows_a_metric_that_the_last_row_lacks(wrap):
    optimizer, step = wrap()
    with experiments.Recorder(optimizer, "run") as record:
        for accuracy in (0.25, 0.5):
            record.log({"accuracy": accuracy})
            step()
        record.log(loss=1)
    shown = progress.read(Path("run")).metrics
    assert (shown["round"], shown["eval/average/accuracy"]) == (2, 0.5)


def test_compare_warns_of_a_short_run_that_was_closed_during_an_error(wrap):
    def train(folder, steps):
        optimizer, step = wrap()
        record = experiments.Recorder(optimizer, folder, seed=steps)
        try:
            step(steps)
            record.log({"accuracy": 0.5})
            if steps < 4:
                raise MemoryError
        finally:
            record.close()

    train("runs/whole", 4)
    with pytest.raises(MemoryError):
        train("runs/crashed", 1)
    assert [read_end(f"runs/{name}") for name in ("whole", "crashed")] == ["done", "unconfirmed"]
    assert any("1 of 2 runs may have crashed" in note for note in experiments.compare("runs", figure=False).notes)


TWO_RUNS = """import os, signal, sys, torch, experiments, gossip, graphs
os.chdir(sys.argv[1])
gossip.connect(0, 1, "file://" + os.path.abspath("store"))
def start(folder):
    x = torch.ones(1, requires_grad=True)
    x.grad = torch.ones(1)
    optimizer = gossip.wrap(torch.optim.SGD([x]), gossip.DPSGD(), graphs.complete(1))
    return optimizer, experiments.Recorder(optimizer, folder)
def train_until_sigterm(optimizer):
    for epoch in optimizer.epochs(range(2), 10**6, checkpoint="run.pt"):
        for _ in epoch:
            optimizer.step()
        if epoch == 0:
            os.kill(os.getpid(), signal.SIGTERM)
(first, first_record), (second, record) = start("first"), start("second")
record.log(loss=1)
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("end", "ends"),
    [
        ("sys.last_value = ValueError()", ["unconfirmed", "failed"]),
        ("sys.last_value = ValueError(); record.log(loss=1)", ["unconfirmed", "unconfirmed"]),
        ("first_record.close(); sys.exit(1)", ["done", "unconfirmed"]),
        ("with first_record: gossip.disconnect()", ["done", "unconfirmed"]),
        ("train_until_sigterm(second)", ["unconfirmed", "interrupted"]),
        ("with first_record: train_until_sigterm(second)", ["interrupted", "interrupted"]),
    ],
)
def test_a_status_says_only_what_the_recorder_knows(end, ends, tmp_path):
    _, output = script(TWO_RUNS + end, tmp_path, str(tmp_path))
    assert [read_end(tmp_path / name) for name in ("first", "second")] == ends, output


@pytest.mark.integration
def test_sigterm_calls_the_close_of_a_subclass(tmp_path):
    code = """class Mine(experiments.Recorder):
    def close(self):
        open("closed", "w").close()
        super().close()
mine = Mine(second, "mine")
train_until_sigterm(second)"""
    _, output = script(TWO_RUNS + code, tmp_path, str(tmp_path))
    assert (read_end(tmp_path / "mine"), (tmp_path / "closed").exists()) == ("interrupted", True), output
