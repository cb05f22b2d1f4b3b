"""`keep_best` saves the model of the best evaluation, which `export RUN/best` writes."""

import pytest
import torch

import experiments
import gossip
from experiments import export, train
from experiments.config.options import make_config
from experiments.record import records
from experiments.record.provenance.identity import compute_identity
from experiments.runners.best_model import BEST
from experiments.runners.processes.outcome import WorkerError
from gossip import checkpoint
from gossip.checkpoint import archive
from tests.support.folders import assert_same

pytestmark = pytest.mark.integration
SMALL = ["n=4", "rounds=8", "evaluate_every=1", "validation=0.1", "track=off", "progress=false"]
NOISY = ["optimizer.lr=2", "keep_best=val_loss"]  # the best round is neither the first nor the last


def run(folder, *options):
    train.run(make_config([*SMALL, *options]), folder)
    return records.read(folder)


def find_best(record):
    return min(record.rows, key=lambda row: row["eval/average/val_loss"])["round"]


def read_round(folder):
    return checkpoint.read(folder / BEST)["best"]["round"]


@pytest.mark.parametrize(
    "method",
    [
        "algorithm=choco compressor=sign",
        "algorithm=adpsgd cost=stragglers clock.every_seconds=0.013",
        "algorithm=adpsgd clock=live cost=stragglers optimizer.lr=0.1",
        "n=2 launch=workers",
    ],
)
def test_export_has_the_recorded_loss_of_the_best_round(method, tmp_path, capsys):
    record = run(tmp_path, *NOISY, *method.split())
    export.main([str(tmp_path / "best"), f"out={tmp_path}/model.pt"])
    text = "".join(capsys.readouterr())
    assert f"from round {find_best(record):g}," in text
    assert "it has the record's test loss" in text
    assert not any("keep_best" in note.text for note in record.notes)


def test_best_model_equals_a_run_that_ends_there_and_survives_resumes(tmp_path):
    best = find_best(run(tmp_path / "whole", *NOISY))
    assert 0 < best < 8
    run(tmp_path / "short", *NOISY, f"rounds={best}", "checkpoint_every=100")
    expected = gossip.export(tmp_path / "short")
    for name in ("resumed", "short"):
        run(tmp_path / name, *NOISY, f"resume={tmp_path}/short")
    run(tmp_path / "from_best", *NOISY, f"resume={tmp_path}/whole/best")
    for name in ("whole", "resumed", "short", "from_best"):
        assert_same(expected, gossip.export(tmp_path / name / "best"), name)


def test_an_interrupted_save_leaves_the_previous_best(tmp_path, monkeypatch):
    dump = archive.dump

    def interrupt(table, file, *args, **kwargs):
        if "best" in table and table["round"] == 3:
            file.write(b"half")
            raise KeyboardInterrupt
        dump(table, file, *args, **kwargs)

    monkeypatch.setattr(archive, "dump", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run(tmp_path, "keep_best=val_loss", "checkpoint_every=1")
    assert read_round(tmp_path) == 2
    monkeypatch.undo()
    run(tmp_path, "keep_best=val_loss", "rounds=3", f"resume={tmp_path}")
    assert read_round(tmp_path) == 3


def test_real_processes_refuse_an_unknown_metric_without_a_traceback(tmp_path):
    with pytest.raises(WorkerError, match="keep_best=los is not a metric") as error:
        run(tmp_path, "keep_best=los", "n=2", "launch=workers")
    assert "Traceback" not in str(error.value)


def test_a_resume_with_another_metric_checks_it_and_keeps_the_previous_file(tmp_path):
    run(tmp_path, "keep_best=val_loss", "rounds=2", "checkpoint_every=2")
    with pytest.raises(ValueError, match="keep_best=val_los is not a metric"):
        run(tmp_path, "keep_best=val_los", f"resume={tmp_path}")
    assert records.read(tmp_path).complete
    record = run(tmp_path, "keep_best=train_loss", "evaluate_train=50", f"resume={tmp_path}")
    assert any("only the later rounds compete" in note.text for note in record.notes)
    assert checkpoint.read(tmp_path / "best/checkpoint.1.pt")["best"]["metric"] == "eval/average/val_loss"


def test_python_follows_a_declared_direction_and_notes_a_test_metric(tmp_path):
    data = torch.eye(4).repeat(10, 1), torch.arange(4).repeat(10)
    options = {"keep_best": "loss", "higher_is_better": "loss", "evaluate_also": (1, 2), "progress": False}
    result = experiments.run("logreg", data, data, n=2, rounds=4, folder=tmp_path, **options)
    assert read_round(result.folder) == 0
    assert any("chosen on test data" in note.text for note in records.read(result.folder).notes)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("keep_best=true", "must name a metric"),
        ("keep_best=val_accuracy validation=0", "need a validation set"),
        ("keep_best=eval/worst/loss evaluate_workers=false", "need evaluate_workers=true"),
        ("keep_best=loss clock=live launch=workers", "not supported with clock=live"),
    ],
)
def test_unsupported_options_are_refused(options, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        run(tmp_path, *options.split())


def test_identity_ignores_the_option_but_not_a_users_key_of_that_name():
    config = make_config(["keep_best=loss"])
    earlier = {key: value for key, value in config.items() if key not in ("keep_best", "evaluate_also")}
    assert compute_identity(config) == compute_identity(earlier)
    for other in ({"algorithm": "mine"}, {}):
        assert compute_identity(other | {"keep_best": "loss"}) != compute_identity(other)
    assert compute_identity(config | {"task": config["task"] | {"keep_best": 1}}) != compute_identity(config)


def test_a_model_that_later_rounds_have_beaten_is_not_called_the_best(tmp_path, capsys):
    def list_warnings(*options):
        return " ".join(note.text for note in run(tmp_path, "checkpoint_every=1", *options).notes)

    def describe_export():
        export.main([str(tmp_path / "best"), f"out={tmp_path}/model{len(list(tmp_path.glob('model*')))}.pt"])
        return "".join(capsys.readouterr())

    assert "keep_best" not in list_warnings(*NOISY, "rounds=1")
    assert "with the best" in describe_export()
    assert "continues without keep_best" in list_warnings("rounds=7", f"resume={tmp_path}")
    best = find_best(records.read(tmp_path))
    assert best > 1
    assert f"not the run's best model: round {best} has a better" in describe_export()
    assert f"but round {best} has a better" in list_warnings(*NOISY, f"resume={tmp_path}")


@pytest.mark.parametrize("value", ["nan", "inf"])
def test_a_metric_that_is_never_finite_gets_a_warning(value, tmp_path):
    options = {"task": "quadratic", "n": 2, "rounds": 2, "progress": False, "folder": tmp_path}
    result = experiments.run(evaluate_with=lambda *_: {"val_error": float(value)}, keep_best="val_error", **options)
    assert not (result.folder / BEST).exists()
    assert any("keep_best=val_error has kept no model" in note.text for note in records.read(result.folder).notes)


def test_a_repeated_sweep_says_which_finished_jobs_have_no_best_model(here, capsys):
    sweep = ["-m", "task=quadratic", "n=2", "rounds=2", "track=off", "hydra/launcher=basic", "hydra.sweep.dir=sweep"]
    here(*sweep, "seed=0")
    for _ in range(2):
        here(*sweep, "seed=0,1", "keep_best=suboptimality")
        printed = capsys.readouterr().out
        assert "job 0: warning: keep_best=suboptimality saves no model" in printed
        assert "job 1: warning" not in printed


@pytest.mark.parametrize("is_typed", [True, False])
def test_a_repeated_sweep_says_which_finished_jobs_have_another_metric(is_typed, here, tmp_path, capsys):
    sweep = (
        "-m --config-dir conf study=a task=quadratic n=2 rounds=2 track=off hydra/launcher=basic hydra.sweep.dir=sweep"
    )
    (tmp_path / "conf/study").mkdir(parents=True)
    for metric, seeds in (("suboptimality", "1"), ("distance", "0,1")):
        (tmp_path / "conf/study/a.yaml").write_text("n: 2" if is_typed else f"keep_best: {metric}")
        here(*sweep.split(), f"seed={seeds}", *[f"keep_best={metric}"] * is_typed)
    printed = capsys.readouterr().out
    assert "job 1: warning: keep_best=distance saves no model" in printed
    assert "job 0: warning" not in printed
    assert [records.read(tmp_path / "sweep" / job).config["keep_best"] for job in "01"] == ["distance", "suboptimality"]


def test_a_sweep_over_two_metrics_is_not_continued_with_a_third(here):
    sweep = ["-m", "task=quadratic", "n=2", "rounds=1", "track=off", "hydra/launcher=basic", "hydra.sweep.dir=sweep"]
    here(*sweep, "keep_best=suboptimality,distance")
    with pytest.raises(SystemExit, match="holds another sweep"):
        here(*sweep, "keep_best=eval/mean/distance")
