"""The tracker is one run per job, offline by default, and harmless whatever goes wrong."""

import http.server
import json
import logging
import os
import socket
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import wandb

from experiments.comparison import wandb_workspace
from experiments.comparison.comparison import compare
from experiments.record import tracking, workers, writing
from gossip.utils.once import forget_warnings
from tests.support import PATIENCE, until
from tests.support.wandb_runs import parsed
from tests.support.wandb_settings import CONFINED

CONFIG = {
    "n": 4,
    "seed": 0,
    "algorithm": {"_target_": "gossip.DPSGD", "lr": 0.1},
    "topology": {"_target_": "graphs.ring"},
}
ROW = {"round": 10, "bits": 1e6, "seconds": 0.5, "epoch": 1.0, "eval/average/accuracy": 0.5, "train/loss": 2.0}


@pytest.fixture(autouse=True)
def no_environment(monkeypatch, tmp_path):
    forget_warnings()
    for name in [k for k in os.environ if "WANDB_" in k and k not in CONFINED]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("WANDB_CONFIG_DIR", str(tmp_path / "config"))
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path / "cache"))


def offline(folder: Path) -> tuple[dict, list[dict], list]:
    """What an offline run holds: its run record, its rows and its metric definitions."""
    (path,) = folder.glob("wandb/offline-run-*/*.wandb")
    until(lambda: parsed(path.read_bytes())[-1])  # W&B writes the last block a moment after `finish` has returned
    run, rows, defined, _ = parsed(path.read_bytes())
    return run, rows, defined


@pytest.fixture
def modes(monkeypatch):
    """The mode of each call of `wandb.init`. An online one would wait for the server."""
    seen, init = [], wandb.init

    def note_and_init(**options):
        seen.append(options["mode"])
        return init(**options)

    monkeypatch.setattr(wandb, "init", note_and_init)
    return seen


@pytest.mark.integration
def test_an_offline_run_holds_config_group_axes_and_rows(tmp_path, caplog, modes):
    caplog.set_level(logging.INFO)
    with tracking.open_tracker("offline", CONFIG, tmp_path) as track:
        track.log(ROW)
        track.log({**ROW, "round": 20, "train/loss": float("nan")})
    assert modes == ["offline"]
    assert "did not start" not in caplog.text
    run, rows, defined = offline(tmp_path)
    assert run["config"]["algorithm"] == CONFIG["algorithm"]
    assert (run["project"], run["group"], run["name"]) == (
        "gossip-sgd",
        tracking.make_group_name(CONFIG),
        "DPSGD ring n4 seed0",
    )
    assert {k: rows[0][k] for k in ROW} == ROW
    assert rows[1]["nonfinite"] == 1
    assert {"round", "bits", "seconds", "epoch", "eval/*", "idle/*", "staleness/*", "train/*"} <= set(defined)
    assert f"wandb sync {tmp_path}/wandb/offline-run-" in caplog.text


def test_a_long_study_is_cut_to_the_longest_job_type(tmp_path, monkeypatch):
    def refuse(**options):
        raise ConnectionError(options["job_type"])

    monkeypatch.setattr(wandb, "init", refuse)
    with pytest.raises(ConnectionError, match="^s{64}$"):
        tracking._start_run("offline", CONFIG | {"study": "s" * 78}, tmp_path, 1.0, False, {}, ())


@pytest.mark.integration
def test_media_include_the_worker_table_and_graph_and_partition_images(tmp_path):
    mixing = {"n": 2, "entries": [[0, 0, 0.5], [0, 1, 0.5], [1, 0, 0.5], [1, 1, 0.5]]}
    split = {"classes": [0, 1], "counts": [[3, 0], [1, 2]]}
    with writing.Writer(tmp_path, writing.make_header(CONFIG, mixing=mixing, split=split)) as record:
        for round in (0, 10):
            row = workers.Evaluation({"round": round})
            row.each = {"workers": [0, 3], "accuracy": [0.25, round / 20]}
            record.log(row)
    shown = tracking.make_media(tmp_path, seconds=60)
    assert shown["workers"].columns == ["round", "worker", "accuracy"]
    assert sorted(shown["workers"].data) == [[0, 0, 0.25], [0, 3, 0.0], [10, 0, 0.25], [10, 3, 0.5]]
    assert shown["graph"]._caption.startswith("neighbours: 1, spectral gap: 1, ")
    assert shown["split"]._caption == "samples of each label at each worker"
    assert "graph" not in tracking.make_media(tmp_path, seconds=1)


def test_the_table_of_workers_takes_values_that_are_not_finite(tmp_path):
    for round, losses in enumerate([[1.0, 2.0], [float("nan"), float("inf")]]):
        row = workers.Evaluation({"round": round})
        row.each = {"workers": [0, 1], "loss": losses}
        workers.write(tmp_path, row)
    assert str(tracking.make_media(tmp_path, seconds=1)["workers"].get_column("loss")) == "[nan, inf, 1.0, 2.0]"


class Api:
    """A stand-in for `wandb.Api`, with a finished, a crashed and a broken run."""

    def runs(self, path, lazy):
        if path != "us/gossip":
            raise ConnectionError("404: no such project\ntry another")
        rows = [
            {"_step": k, "round": 10 * k, "eval/average/accuracy": k / 4, "loss": "NaN", "image": {}} for k in (0, 1, 2)
        ]
        table = {"_step": 3, "workers": {"_type": "table-file"}}
        states = ("finished", "crashed", "finished")
        return [
            SimpleNamespace(
                id=f"r{k}",
                config=CONFIG | {"seed": k, "rounds": 20} if k < 2 else {"x\n": 1},
                state=state,
                created_at="2026-01-01",
                scan_history=lambda use_cache: iter([*rows, table]),
            )
            for k, state in enumerate(states)
        ]


@pytest.mark.integration
def test_runs_of_a_server_are_compared_with_those_on_disk(tmp_path, monkeypatch):
    import wandb

    monkeypatch.setattr(wandb, "Api", lambda timeout: Api())
    with writing.Writer(tmp_path / "here", writing.make_header(CONFIG | {"seed": 7, "rounds": 20})) as record:
        record.log({"round": 20, "eval/average/accuracy": 1.0})
    result = compare(["wandb:us/gossip", tmp_path / "here"], figure=False)
    (row,) = result.rows
    assert (row["label"], row["runs"], row["eval/average/accuracy"].mean) == ("DPSGD", 2, 0.75)
    broken, crashed = result.notes
    assert broken.startswith("wandb:us/gossip/r2: left out: the key 'x")
    assert crashed == "DPSGD: wandb:us/gossip/r1 is interrupted, round 20/20, left out"
    with pytest.raises(ValueError, match="Cannot read the runs of us/other from W&B \\(404: no such project\\)"):
        compare("wandb:us/other")
    with pytest.raises(ValueError, match="must have the form wandb:ENTITY/PROJECT.*, got 'wandb:us'"):
        compare("wandb:us")


def test_a_workspace_has_a_panel_for_each_pair_of_the_comparison(monkeypatch):
    pytest.importorskip("wandb_workspaces", reason="wandb-workspaces is not installed")
    pairs = [("round", "eval/average/accuracy"), ("round", "consensus/distance"), ("bits", "eval/average/accuracy")]
    made = wandb_workspace.build("wandb:us/gossip", "Curves", pairs)
    assert (made.entity, made.project, made.name) == ("us", "gossip", "Curves")
    sent = json.loads(made._to_model().spec.model_dump_json(by_alias=True))["section"]["panelBankConfig"]["sections"]
    panels = [panel["config"] for section in sent for panel in section["panels"]]
    assert [(panel["xAxis"], *panel["metrics"]) for panel in panels] == pairs
    assert [len(section["panels"]) for section in sent] == [2, 1]
    assert {panel["groupBy"] for panel in panels} == {"group"}  # runs that differ in their seed only

    def refused(self):
        raise ConnectionError("403: read only\nmore")

    monkeypatch.setattr(type(made), "save", refused)
    with pytest.raises(ValueError, match=r"^Cannot save the workspace to W&B \(403: read only\). .* `wandb login`.$"):
        wandb_workspace.save(made)


def test_a_workspace_needs_a_project_and_its_package(monkeypatch):
    with pytest.raises(ValueError, match=r"needs a W&B project of the form .*, got 'runs/latest'"):
        wandb_workspace.build("runs/latest", "Curves", ())
    monkeypatch.setitem(sys.modules, "wandb_workspaces", None)
    with pytest.raises(ValueError, match=r"pip install wandb-workspaces"):
        wandb_workspace.build("wandb:us/gossip", "Curves", ())


@pytest.mark.integration
def test_resumed_offline_run_adds_a_folder_with_the_same_id(tmp_path):
    tracking.open_tracker("offline", CONFIG, tmp_path).finish()
    (part,) = tracking.offline_parts(tmp_path)
    part.rename(part.with_name(f"offline-run-20260101_000000-{part.name.split('-')[-1]}"))  # of a while ago
    tracking.open_tracker("offline", CONFIG, tmp_path).finish()
    first, second = tracking.offline_parts(tmp_path)
    assert first.name.split("-")[-1] == second.name.split("-")[-1]  # one run of W&B, not two repetitions


@pytest.mark.integration
def test_sweep_jobs_ignore_wandb_run_id(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("WANDB_RUN_ID", "mine")
    for name, swept in (("single", False), ("a", True), ("b", True)):
        tracking.open_tracker("offline", CONFIG, tmp_path / name, swept=swept).finish()
    ids = [tracking.offline_parts(tmp_path / name)[0].name.rpartition("-")[2] for name in ("single", "a", "b")]
    assert ids[0] == "mine"
    assert len(set(ids)) == 3
    assert "every job has a run of its own" in caplog.text


@pytest.mark.integration
def test_wandb_environment_variables_are_honoured(tmp_path, monkeypatch, caplog):
    import wandb

    monkeypatch.setenv("WANDB_PROJECT", "mine")
    monkeypatch.setenv("WANDB_ENTITY", "us")
    monkeypatch.setenv("WANDB_MODE", "offline")
    track = tracking.open_tracker("online", CONFIG, tmp_path)
    track.finish()
    run, _, _ = offline(tmp_path)
    assert (run["project"], track._run.settings.entity) == ("mine", "us")
    monkeypatch.setenv("WANDB_NAME", "first")
    monkeypatch.setenv("WANDB_RUN_GROUP", "ours")
    monkeypatch.setenv("WANDB_TAGS", "draft,second")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path / "scratch"))
    caplog.set_level(logging.INFO)
    track = tracking.open_tracker("offline", CONFIG, tmp_path / "run")
    track.finish()
    run, _, _ = offline(tmp_path / "scratch")
    assert (run["name"], run["group"], track._run.tags) == ("first", "ours", ("draft", "second"))
    assert f"wandb sync {tmp_path}/scratch/wandb/offline-run-" in caplog.text
    monkeypatch.setenv("WANDB_MODE", "disabled")
    assert type(tracking.open_tracker("online", CONFIG, tmp_path)) is tracking.NullTracker
    monkeypatch.setenv("WANDB_MODE", "online")
    assert type(tracking.open_tracker("off", CONFIG, tmp_path)) is tracking.NullTracker
    monkeypatch.delenv("WANDB_MODE")
    monkeypatch.setattr(wandb.setup().settings, "mode", "disabled")  # as `wandb disabled` sets it for a folder
    assert type(tracking.open_tracker("offline", CONFIG, tmp_path)) is tracking.NullTracker


@pytest.mark.integration
def test_a_run_that_the_user_has_opened_stays_open(tmp_path, monkeypatch):
    import wandb

    quiet = wandb.Settings(silent=True, x_disable_stats=True)
    with wandb.init(mode="offline", dir=tmp_path / "mine", settings=quiet) as mine:
        monkeypatch.setattr(tracking.wandb_service, "_find_connection_problem", lambda *_: "no answer")
        track = tracking.open_tracker("online", CONFIG, tmp_path / "ours")
        track.log(ROW)
        track.finish()
        assert track._run.id != mine.id
        assert wandb.run is mine
        mine.log({"still": 1})  # an error if the run was finished
        assert "WANDB_MODE" not in os.environ  # the user's next run goes online


@pytest.mark.integration
def test_runs_of_a_sweep_agent_are_online(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("WANDB_SWEEP_ID", "abc")
    monkeypatch.setattr(tracking.wandb_service, "_find_connection_problem", lambda *_: "no answer to the agent")
    tracking.open_tracker("offline", CONFIG, tmp_path).finish()
    assert "goes on offline (ConnectionError: no answer to the agent)" in caplog.text
    assert type(tracking.open_tracker("off", CONFIG, tmp_path)) is tracking.NullTracker


def test_runs_that_differ_in_their_seed_share_a_group():
    seeds = [{**CONFIG, "seed": s, "task": {"seed": s, "split_seed": 0}} for s in (0, 1, 2)]
    graphs = [{**c, "topology": {"_target_": "graphs.path"}} for c in seeds]
    assert len({tracking.make_group_name(c) for c in seeds + graphs}) == 2


class Broken:
    """A W&B run whose every call raises."""

    url = None

    def log(self, row):
        raise ValueError("NaN in a histogram")

    def finish(self, exit_code):
        raise OSError("disk full")


def test_errors_of_the_tracker_never_end_training(tmp_path, caplog):
    track = tracking.Tracker(Broken(), tmp_path)
    for _ in range(5):
        track.log(ROW)
    track.finish()
    assert [r.levelname for r in caplog.records] == ["WARNING"]
    assert "training goes on (ValueError: NaN in a histogram)" in caplog.text


@pytest.mark.integration
def test_failed_wandb_start_warns_once_and_falls_back_to_offline(tmp_path, monkeypatch, caplog):
    import wandb

    tried, start = [], wandb.init

    def refuse(mode, **options):
        tried.append(mode)
        if mode == "online":
            (tmp_path / "job" / "wandb" / "run-20260101_000000-in_use").mkdir(parents=True)  # as W&B does
            raise TimeoutError("no network")
        return start(mode=mode, **options)

    monkeypatch.setattr(wandb, "init", refuse)
    monkeypatch.setattr(tracking.wandb_service, "_find_connection_problem", lambda *_: None)
    monkeypatch.setenv("WANDB_MODE", "online")
    tracking.open_tracker("online", CONFIG, tmp_path / "job").finish()
    assert "the run goes on offline (TimeoutError: no network)" in caplog.text
    (part,) = tracking.offline_parts(tmp_path / "job")
    assert not part.name.endswith("in_use")
    start = json.loads  # fails too
    for _ in range(2):  # jobs of a sweep: they do not wait for the network again, and tell once
        track = tracking.open_tracker("online", CONFIG, tmp_path / "next job")
        track.log(ROW)
        track.finish()
    assert tried == ["online", "offline", "offline", "offline"]
    assert "the run goes on without it (TypeError" in caplog.text
    assert caplog.text.count("track=off silences this") == 2


@pytest.mark.integration
def test_unreachable_or_silent_server_is_detected_within_the_timeout(tmp_path, monkeypatch, caplog, modes):
    monkeypatch.setenv("WANDB_MODE", "online")  # to be restored
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert tracking.wandb_service._find_connection_problem(url, 0.3) == f"no answer from {url} within 0.3 s"
    assert "refused" in (tracking.wandb_service._find_connection_problem(url, PATIENCE) or "")
    monkeypatch.setenv("WANDB_BASE_URL", url)
    monkeypatch.setenv("WANDB_API_KEY", "a" * 40)
    track = tracking.open_tracker("online", CONFIG, tmp_path)  # W&B itself would try for half a minute
    track.finish()
    assert modes == ["offline"]
    assert "goes on offline (ConnectionError: " in caplog.text
    assert len(tracking.offline_parts(tmp_path)) == 1


def test_http_error_counts_as_a_reachable_server():
    class Refuses(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_error(404)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Refuses) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        assert tracking.wandb_service._find_connection_problem(f"http://127.0.0.1:{server.server_port}", 20.0) is None


class Counting:
    def __init__(self):
        self.rows, self.codes = [], []

    def log(self, row):
        self.rows.append(row)

    def finish(self, exit_code):
        self.codes.append(exit_code)


def test_tracker_ignores_calls_from_other_processes_and_after_finish(tmp_path, monkeypatch, caplog):
    run = Counting()
    track = tracking.Tracker(run, tmp_path)
    track.log(ROW)
    here = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: here + 1)  # as in a forked loader worker
    track.log(ROW)
    track.log(ROW)
    track.finish()
    monkeypatch.setattr(os, "getpid", lambda: here)
    track.finish()
    track.finish()
    track.log(ROW)
    assert (len(run.rows), run.codes) == (1, [0])
    assert [r.message.split(" is ignored")[0] for r in caplog.records] == [
        "log in another process than the one that opened the W&B run",
        "log after the W&B run was finished",
    ]


def test_an_exception_marks_the_run_as_failed(tmp_path):
    run = Counting()
    with pytest.raises(RuntimeError), tracking.Tracker(run, tmp_path):
        raise RuntimeError("worker 3")
    assert run.codes == [1]


def test_null_tracker_has_the_interface_of_tracker():
    names = {n for n in dir(tracking.Tracker) if not n.startswith("_")}
    assert names == {n for n in dir(tracking.NullTracker) if not n.startswith("_")}
    with tracking.open_tracker("off", CONFIG, ".") as track:
        track.log(ROW)
        track.finish()
    with pytest.raises(ValueError, match="track must be one of off, offline, online.*got 'on'"):
        tracking.open_tracker("on", CONFIG, ".")


def test_tensorboard_gets_the_same_metrics_over_each_axis(tmp_path):
    pytest.importorskip("tensorboard", reason="the extra 'tensorboard' is not installed")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for _ in range(2):  # as a run that is resumed in its folder sends all again
        with tracking.open_tracker("tensorboard", CONFIG, tmp_path) as track:
            for k in (1, 2):
                row = {key: k * value for key, value in ROW.items()}
                track.log(row | {"simulated": 30.0 * k, "train/loss": float("nan") if k == 2 else 2.0})
    read = {axis: EventAccumulator(str(tmp_path / "tensorboard" / axis)) for axis in ("round", "bits", "simulated")}
    for events in read.values():
        events.Reload()
        assert set(ROW) | {"nonfinite"} <= set(events.Tags()["scalars"])
        assert [event.value for event in events.Scalars("eval/average/accuracy")] == [0.5, 1.0]
    assert [event.step for event in read["round"].Scalars("bits")] == [10, 20]
    assert [event.step for event in read["bits"].Scalars("train/loss")] == [1_000_000, 2_000_000]
    first, second = read["simulated"].Scalars("bits")
    assert second.wall_time - first.wall_time == pytest.approx(30)
    first, second = read["round"].Scalars("bits")
    assert second.wall_time - first.wall_time == pytest.approx(0.5)


def test_failed_tensorboard_start_only_warns(tmp_path, caplog, monkeypatch):
    def broken(*_):
        raise ImportError("protobuf is too old")

    monkeypatch.setattr(tracking, "tensorboard", SimpleNamespace(Events=broken))
    monkeypatch.setattr(tracking.keys, "check_installed", lambda track: None)
    tracking.open_tracker("tensorboard", CONFIG, tmp_path).log(ROW)
    said = caplog.text
    assert "TensorBoard did not start, the run goes on without it (ImportError: protobuf is too old)" in said


def test_missing_tensorboard_error_names_the_extra_to_install(tmp_path, monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ValueError, match=r"TensorBoard is not installed. .* pip install '\.\[tensorboard\]'"):
        tracking.open_tracker("tensorboard", CONFIG, tmp_path)
