"""`stop=METRIC:VALUE` ends a run at the first evaluation that reaches the target, as if that had been its planned end."""

import json
import math

import pytest
import torch

import experiments
import gossip
from experiments import export, train
from experiments.config.options import make_config
from experiments.record import records, wandb_summary
from experiments.record.provenance.identity import compute_identity
from experiments.runners.processes.outcome import WorkerError
from gossip import checkpoint
from tests.support.command import here  # noqa: F401
from tests.support.short_runs import assert_same, rows

pytestmark = pytest.mark.integration
GAP = "eval/average/suboptimality"
# The schedule does not depend on the planned length, so a shorter run is a prefix of a longer one.
SMALL = ["n=4", "rounds=12", "evaluate_every=2", "task=quadratic", "dtype=float64", "track=off", "progress=false"]
SMALL += ["optimizer.lr=0.05", "optimizer.weight_decay=0.01", "scheduler=exponential", "scheduler.gamma=0.98"]
SIMULATED_LIVE = "algorithm=adpsgd clock=live cost=stragglers"
BY_SECONDS = "algorithm=adpsgd cost=stragglers clock.every_seconds=0.013"
# From 8, the averaged model halves in each round, so its loss is 32 / 4^round.
HALVING = gossip.Problem(lambda x, i: x.square().sum() / 2, 4, torch.tensor([8.0], dtype=torch.float64))
QUIET = {"graph": "complete", "lr": 0.5, "rounds": 6, "evaluate_every": 1, "folder": None, "progress": False}


def run(folder, *options):
    train.run(make_config([*SMALL, *" ".join(options).split()]), folder)
    return records.read(folder)


def get_gap(record, round):
    return next(row[GAP] for row in record.rows if row["round"] == round)


@pytest.mark.parametrize(
    ("stop", "round"),
    [
        ("loss:2", 2),
        (f"eval/loss:{math.nextafter(2, 0)}", 3),
        ("eval/worst/loss:32", 1),
        ("consensus:1e-6", 1),
        ("loss:0.0078125", 6),
    ],
)
def test_run_ends_at_the_round_of_the_closed_form(stop, round):
    result = experiments.run(HALVING, stop=stop, **QUIET)
    assert [row["round"] for row in result.rows] == list(range(round + 1))
    assert result.models.tolist() == [[8 / 2**round]] * 4


@pytest.mark.parametrize(("target", "round"), [(-2, 2), (math.nextafter(-2, 0), 3), (0, 6)])
def test_declared_direction_decides_and_nan_reaches_nothing(target, round):
    def measure(x, task):
        return {"fit": math.nan if float(x) > 3 else -float(x)}

    result = experiments.run(HALVING, evaluate_with=measure, higher_is_better="fit", stop=f"fit:{target}", **QUIET)
    assert result["round"] == round


class Reporting(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x))

    def metrics(self, s):
        return {"error": s.x.mean()}


def test_metric_of_a_method_stops_a_run_although_round_0_lacks_it(tmp_path):
    options = QUIET | {"algorithm": Reporting(), "stop": "algorithm/error:1", "checkpoint_every": 100}
    options["folder"] = tmp_path
    stopped = experiments.run(HALVING, **options)
    assert stopped["round"] == experiments.run(HALVING, **options, resume=stopped.folder)["round"] == 3
    with pytest.raises(ValueError, match="names no metric"):
        experiments.run(HALVING, **options | {"stop": "algorithm/loss:1"})


@pytest.mark.parametrize(
    "method",
    [
        "final_average=timed cost=lan evaluate_workers=false",
        "algorithm=choco compressor=sign algorithm.gamma=0.5 overlap=true",
        "algorithm=adpsgd cost=stragglers final_average=true",
        SIMULATED_LIVE,
        "n=2 launch=workers final_average=true",
    ],
)
def test_stopped_run_equals_one_that_was_planned_to_end_there_and_resumes_like_it(method, tmp_path):
    simulated = method.replace("launch=workers", "")
    whole = run(tmp_path / "whole", simulated)
    run(tmp_path / "short", simulated, "rounds=6 checkpoint_every=100")
    stop = f"stop=suboptimality:{1.001 * get_gap(whole, 6)}"
    stopped = run(tmp_path / "stopped", method, stop, "checkpoint_every=100")

    assert_same(rows(tmp_path / "stopped"), rows(tmp_path / "short"))
    saved = [checkpoint.read(tmp_path / name / "checkpoint.pt")["leaves"] for name in ("stopped", "short")]
    torch.testing.assert_close(*saved, equal_nan=True)
    assert (stopped.status["status"], stopped.progress) == ("done", "6/12")
    assert stopped.stopped == {"metric": GAP, "target": 1.001 * get_gap(whole, 6)}
    assert wandb_summary.read_status(wandb_summary.summarize_status(stopped.folder))["stopped"] == stopped.stopped
    assert whole.stopped is None

    resume = f"resume={stopped.folder}"
    again = run(tmp_path / "again", method, stop, resume, "rounds=20")
    assert_same(rows(again.folder), rows(stopped.folder))
    assert again.stopped == stopped.stopped
    assert run(stopped.folder, simulated, resume).stopped is None
    has_closed = "final_average" in method or method == SIMULATED_LIVE  # a longer run drops the row that followed that
    assert_same(rows(stopped.folder), [row for row in rows(whole.folder) if row["round"] != 6 or not has_closed])


def test_stop_between_two_rounds_keeps_its_row_in_a_resume(tmp_path):
    evaluation = 3
    whole = run(tmp_path / "whole", BY_SECONDS)
    row = whole.rows[evaluation]
    assert row["round"] % 1
    stopped = run(tmp_path / "stopped", BY_SECONDS, f"stop=suboptimality:{row[GAP]} checkpoint_every=100")
    assert_same(rows(stopped.folder), rows(whole.folder)[: evaluation + 1])
    run(stopped.folder, BY_SECONDS, f"resume={stopped.folder}")
    assert_same(rows(stopped.folder), rows(whole.folder))


def test_resume_ends_where_the_uninterrupted_run_does(tmp_path):
    whole = run(tmp_path / "whole", "evaluate_every=1")
    stop = f"stop=suboptimality:{get_gap(whole, 5)} evaluate_every=4 checkpoint_every=3"
    assert run(tmp_path / "first", stop).progress == "8/12"
    (tmp_path / "first/checkpoint.1.pt").replace(
        tmp_path / "first/checkpoint.pt"
    )  # of round 6, which was not evaluated
    assert run(tmp_path / "second", stop, f"resume={tmp_path}/first").progress == "8/12"

    resume = f"resume={tmp_path}/second"
    assert run(tmp_path / "tighter", resume, f"stop=suboptimality:{get_gap(whole, 9)}").progress == "10/12"
    assert run(tmp_path / "looser", resume, "stop=suboptimality:1e9").progress == "8/12"
    assert run(tmp_path / "other", resume, "stop=distance:1e9").progress == "8/12"
    (tmp_path / "second" / records.METRICS).unlink()
    assert run(tmp_path / "bare", resume, stop).progress == "8/12"


def test_extra_evaluation_stops_a_compiled_run(tmp_path):
    whole = run(tmp_path / "whole", "evaluate_also=[3]")
    stopped = run(
        tmp_path / "stopped", f"evaluate_also=[3] compile=true stop=suboptimality:{1.001 * get_gap(whole, 3)}"
    )
    assert stopped.progress == "3/12"
    assert stopped.rows[-1][GAP] == pytest.approx(get_gap(whole, 3), rel=1e-10)


def test_real_workers_end_together_while_one_waits_to_rejoin(tmp_path):
    faults = "n=3 faults=rejoin faults.round=1 faults.back=10"
    whole = run(tmp_path / "whole", faults)
    stop = f"stop=suboptimality:{1.001 * get_gap(whole, 4)} checkpoint_every=100 launch=workers"
    stopped = run(tmp_path / "stopped", faults, stop)
    assert_same(rows(stopped.folder), rows(whole.folder)[:3])
    assert stopped.complete
    assert "too late" not in stopped.reason
    assert run(tmp_path / "again", faults, stop, f"resume={stopped.folder}").progress == "4/12"


def test_export_and_notes_are_those_of_the_stopped_run(tmp_path, capsys):
    options = (
        "n=4 track=off progress=false evaluate_every=1 checkpoint_every=1000 budget=megabytes:10 stop=accuracy:0.12"
    )
    train.run(make_config(options.split()), tmp_path)
    record = records.read(tmp_path)
    *earlier, last = (row["eval/average/accuracy"] for row in record.rows)
    assert max(earlier, default=0) < 0.12 <= last
    assert not [note for note in record.notes if note.level == "warning"]  # neither of chance nor of the unspent budget
    export.main([str(tmp_path), f"out={tmp_path}/model.pt"])
    assert "it has the record's test loss" in "".join(capsys.readouterr())


def test_divergence_outweighs_the_target(tmp_path):
    options = "optimizer.lr=30 higher_is_better=suboptimality"
    last = run(tmp_path / "whole", options).rows[-1]
    record = run(tmp_path / "stopped", options, f"stop=suboptimality:{last[GAP]}")
    assert record.rows[-1][GAP] == last[GAP]
    assert record.diverged
    assert record.stopped is None


def test_repeated_sweep_runs_no_stopped_job_again(here, tmp_path):  # noqa: F811
    command = ["-m", *SMALL, "stop=suboptimality:1e9,suboptimality:-1", f"hydra.sweep.dir={tmp_path}/sweep"]
    here(*command)
    files = sorted(tmp_path.glob("sweep/*/run.json"))
    before = [file.read_text() for file in files]
    assert [(json.loads(text)["status"], json.loads(text)["done"]) for text in before] == [("done", 2), ("done", 12)]
    here(*command)
    assert [file.read_text() for file in files] == before


def test_optimizing_sweeper_is_refused(here, tmp_path, capsys):  # noqa: F811
    with pytest.raises(SystemExit) as ended:
        here("-m", *SMALL, "stop=distance:1", "hydra.sweeper._target_=hydra_plugins.search.Sweeper")
    assert "Pass stop=null" in f"{ended.value} {capsys.readouterr().err}"
    assert not list(tmp_path.rglob(records.METRICS))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("stop=suboptimality", "METRIC:VALUE"),
        ("stop=0.1", "METRIC:VALUE"),
        ("stop=distance:nan", "METRIC:VALUE"),
        ("stop=accuracy:0.9", "stop=accuracy:0.9 names no metric.*suboptimality"),
        ("stop=eval/worst/distance:1 evaluate_workers=false", "need evaluate_workers=true"),
        ("stop=megabytes:1", "names a cost"),
        ("stop=distance:1 n=2 launch=workers clock=live algorithm=adpsgd", "stop is not supported with clock=live"),
    ],
)
def test_unusable_target_is_refused_before_the_first_round(options, message, tmp_path):
    with pytest.raises((ValueError, WorkerError), match=message):
        run(tmp_path, options)
    assert not (tmp_path / records.METRICS).exists() or not records.read(tmp_path).rows


def test_metric_without_a_direction_is_refused():
    with pytest.raises(ValueError, match="stop=fit:1 has no direction.*higher_is_better=fit or lower_is_better=fit"):
        experiments.run(HALVING, evaluate_with=lambda x, task: {"fit": 0.0}, stop="fit:1", **QUIET)


def test_refused_resume_leaves_the_record_as_it_was(tmp_path):
    before = run(tmp_path, "rounds=4 checkpoint_every=4").status
    with pytest.raises(ValueError, match="names no metric"):
        run(tmp_path, f"resume={tmp_path} stop=accuracy:1")
    assert records.read(tmp_path).status == before


def test_only_a_given_target_changes_the_identity():
    config = make_config(SMALL)
    earlier = {key: value for key, value in config.items() if key != "stop"}
    assert compute_identity(earlier) == compute_identity(config) != compute_identity(config | {"stop": "loss:1"})
