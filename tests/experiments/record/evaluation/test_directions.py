"""Every verdict follows the declared direction of a metric, and nothing is selected by a guess."""

import json
import math

import pytest

from experiments import tune
from experiments.compare import compare, main
from experiments.comparison.tables.standings import rank_entries
from experiments.comparison.tables.table import best
from experiments.jobs.job import objective
from experiments.planning.pilot import Target, pilot
from experiments.record import writing
from experiments.record.evaluation.directions import Directions
from experiments.record.provenance.identity import compute_identity
from experiments.record.reporting import progress
from experiments.tuning.halving import identify_trial
from tests.support.configs import config

FIT = "eval/average/fit"


@pytest.mark.parametrize(
    ("names", "grows", "is_clear"),
    [
        ("accuracy_top3 top2 top_5 exact_match rougeL auc_roc mAP50 mIoU pearson matthews_corrcoef", True, True),
        ("valAcc accuracy/class_0 f1_macro recall@10 explained_variance val_r2", True, True),
        ("top1_error DiceLoss rmse mape perplexity bits_per_character cross_entropy suboptimality", False, True),
        ("val_bce kl_div regret grad_norm optimality_gap misclassification_rate", False, True),
        ("neg_regret regret_reduction generalization_gap", False, False),
        ("loss_dice accuracy_drop neg_log_loss sharpness acceleration", False, False),
        ("distance_correlation error_recall_class_0", False, False),
        ("dice_bce DiceCE dice_focal accuracy_disparity accuracy_range acc_forgetting", False, False),
        ("heatmap accuracy_long_range accuracy_shortfall bce_dice", True, False),
        ("acc_ce val_acc_bce f1_focal recall_range_50m accuracy_residual_head", True, False),
        ("val_local_accuracy train_accuracy balanced_accuracy average_precision", True, True),
        ("clean_accuracy robustAcc worst_group_accuracy gloss_accuracy dice_coefficient", True, True),
        ("backdoor_accuracy membership_attack_acc poisonedAcc mia_acc", True, False),
        ("neg_accuracy std_acc one_minus_accuracy", True, False),
        ("gloss logloss bce_loss focal_loss gloss_error", False, True),
    ],
)
def test_words_count_anywhere_in_a_name(names, grows, is_clear):
    for name in names.split():
        assert Directions().grows(f"eval/mean/{name}") == grows, name
        assert Directions().is_known(f"eval/mean/{name}") == is_clear, name


def test_standings_need_a_direction():
    scores = {"low": {"fit": {"0": 0.1}}, "high": {"fit": {"0": 0.9}}}
    assert rank_entries(scores, "fit", maximize=True)[0].name == "high"
    with pytest.raises(ValueError, match="maximize="):
        rank_entries(scores, "fit")


def write_runs(folder, *declared, seeds=range(3), status="done"):
    """Write runs in which fit ends near the learning rate, and whose best and worst worker are those of a loss."""
    for rate in (0.3, 0.9):
        for seed in seeds:
            header = writing.make_header(config(f"optimizer.lr={rate}", f"seed={seed}", *declared))
            record = writing.Writer(folder / f"{rate}-{seed}", header, planned=10)
            for k in (0, 10):
                fit = rate * k / 10 * (1 + (seed - 1) / 100)
                record.log({"round": k, FIT: fit, "eval/best/fit": fit - 0.1, "eval/worst/fit": fit + 0.1})
            record.finish(status)


@pytest.mark.parametrize("is_stored", [False, True])
def test_compare_follows_the_declaration(is_stored, tmp_path):
    write_runs(tmp_path, seeds=[0, 1])
    write_runs(tmp_path, *["higher_is_better=[fit]"] * is_stored, seeds=[2])
    options = {"figure": False, "higher_is_better": None if is_stored else "fit"}
    result = compare(tmp_path, y="fit,eval/worst/fit", target=0.45, best=True, baseline="0.3", **options)
    assert best(result.rows, FIT) == best(result.rows, f"best {FIT}") == {1}
    winner = result.rows[1]
    assert winner["runs"] == 3
    assert winner["round to 0.45"].mean == pytest.approx(5, abs=0.01)
    assert winner["eval/worst/fit"].mean == pytest.approx(0.8)
    assert "unknown" not in str(result)
    assert not any("worse" in note for note in result.notes)
    assert compare(tmp_path, tuned="optimizer.lr", **options).rows[0][FIT].mean == pytest.approx(0.9)


@pytest.mark.parametrize(
    "options", [{"tuned": "optimizer.lr"}, {"target": 0.5}, {"best": True}, {"plot": "pareto"}, {"y": "eval/worst/fit"}]
)
def test_compare_selects_nothing_by_a_guess(options, tmp_path):
    write_runs(tmp_path)
    with pytest.raises(ValueError, match="higher_is_better=fit or lower_is_better=fit"):
        compare(tmp_path, figure=False, **options)


def test_compare_shows_an_undeclared_metric_unranked_and_names_a_misspelt_declaration(tmp_path):
    write_runs(tmp_path)
    result = compare(tmp_path, figure=False, baseline="0.3")
    assert [row[FIT].mean for row in result.rows] == pytest.approx([0.3, 0.9])
    assert best(result.rows, FIT) == set()
    assert "fit is not ranked" in result.table("markdown")
    assert not any("significantly" in note or "worse" in note for note in result.notes)
    assert progress.rank_runs(progress.Watcher(tmp_path).scan()) == (FIT, [])
    said = []
    assert main([str(tmp_path), "out=null", "higher_is_better=[fit,fti]"], said.append) == 0
    assert "note: a direction is declared for fti, but there is no such metric" in said
    assert "unknown" not in "".join(said)


def test_runs_that_disagree_need_a_decision(tmp_path):
    write_runs(tmp_path, "higher_is_better=fit", seeds=[0, 1])
    write_runs(tmp_path, "lower_is_better=fit", seeds=[2])
    with pytest.raises(ValueError, match="opposite directions for fit"):
        compare(tmp_path, figure=False)
    assert best(compare(tmp_path, figure=False, lower_is_better=["fit"]).rows, FIT) == {0}


def test_watch_and_sweepers_follow_the_record(tmp_path):
    write_runs(tmp_path, "higher_is_better=fit", seeds=[0], status="failed")
    assert progress.rank_runs(progress.Watcher(tmp_path).scan())[1][0].folder.name == "0.9-0"
    assert objective(tmp_path / "0.9-0") == -math.inf


def test_a_declaration_changes_only_the_identity_of_a_trial_of_the_worst_worker():
    new = ("evaluate_train", "evaluate_with", "higher_is_better", "lower_is_better")
    stored = {key: value for key, value in config().items() if key not in new}
    assert compute_identity(stored) == compute_identity(config("higher_is_better=fit"))
    for metric, count in ((FIT, 1), ("eval/worst/fit", 2)):
        assert len({identify_trial(each, 5, [0], metric).identity for each in ([], ["higher_is_better=fit"])}) == count


def closeness(x, task):
    return dict.fromkeys(("fit", "pearson"), -(x - task.optimum).norm())


TASK = ["task=quadratic", "n=4", "rounds=5", f"evaluate_with={__name__}.closeness"]


def search(folder, *options):
    said = []
    arguments = ["over={optimizer.lr: [0.001, 0.3]}", *TASK, "stress=false", "jobs=1", f"out={folder}", *options]
    assert tune.main(arguments, said.append) == 0
    return "\n".join(said)


def read_rate(folder):
    return float((folder / "all.yaml").read_text().rpartition("optimizer.lr=")[2])


def test_tune_needs_a_direction_and_reuses_its_trials_after_another(tmp_path, capsys):
    assert tune.main(["over={optimizer.lr: [0.001, 0.3]}", *TASK, f"metric={FIT}", f"out={tmp_path}"], print) == 2
    assert "higher_is_better=fit or lower_is_better=fit" in capsys.readouterr().err
    assert not (tmp_path / "trials.jsonl").exists()
    search(tmp_path, f"metric={FIT}", "lower_is_better=fit")
    assert read_rate(tmp_path) == 0.001
    trials = (tmp_path / "trials.jsonl").read_text()
    assert "choose by the highest" in search(tmp_path, f"metric={FIT}", "higher_is_better=fit")
    assert read_rate(tmp_path) == 0.3
    assert (tmp_path / "trials.jsonl").read_text() == trials


@pytest.mark.parametrize("metric", ["eval/average/pearson", "eval/worst/pearson"])
def test_a_search_of_format_3_continues_as_it_began(metric, tmp_path):
    search(tmp_path, f"metric={metric}", "lower_is_better=pearson")
    file = tmp_path / "trials.jsonl"
    stored = ""
    for name, value in map(json.loads, file.read_text().splitlines()):
        *arguments, details = json.loads(name)
        arguments[0].remove("lower_is_better=pearson")
        stored += json.dumps([json.dumps([*arguments, {"identity": details["identity"], "format": 3}]), value]) + "\n"
    file.write_text(stored)
    assert "direction is wrong. To reverse it, pass higher_is_better=pearson" in search(tmp_path, f"metric={metric}")
    assert (read_rate(tmp_path), file.read_text()) == (0.001, stored)
    for _ in range(2):
        assert "wrong" not in search(tmp_path / "new", f"metric={metric}")
        assert read_rate(tmp_path / "new") == 0.3


def test_a_pilot_follows_the_declaration():
    setting = config(*TASK, "rounds=40", "higher_is_better=fit")
    reached = pilot(setting, Target(-1.0, FIT))
    assert 0 < reached.rounds < 40
    assert reached == pytest.approx(pilot(setting, Target(1.0, "eval/average/distance")))


@pytest.mark.parametrize("option", ["audit", "higher_is_better"])
def test_option_of_an_algorithm_counts_although_a_top_level_key_of_its_name_does_not(option):
    plain = config()
    assert compute_identity(plain | {option: "other"}) == compute_identity(plain)
    assert compute_identity(plain | {"algorithm": plain["algorithm"] | {option: "other"}}) != compute_identity(plain)
