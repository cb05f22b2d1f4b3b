"""Where workers keep their own models, nothing is ranked by the averaged one."""

import json
from dataclasses import dataclass

import pytest

import gossip
from experiments import train, tune
from experiments._migrations.personalization import is_personalized
from experiments.compare import compare
from experiments.comparison.html_page import page
from experiments.comparison.tables.table import best
from experiments.config.options import make_config
from experiments.jobs.job import objective
from experiments.record import records, writing
from experiments.record.reporting import progress

AVERAGE, LOCAL = "eval/average/accuracy", "eval/mean/local_accuracy"
SMALL = ["n=4", "rounds=6", "task.model=mlp", "partition=dirichlet", "track=off", "progress=false"]


def write_sweep(folder, local=True, **header):
    """D-PSGD has the better average, and the other method the better workers. Without `header`, as 0.4.0 wrote it."""
    for name, average, own, bits in (("DPSGD", 0.9, 0.8, 2), ("Mine" if header else "PrivateHeads", 0.5, 0.95, 3)):
        for seed in range(5):
            config = {"n": 4, "seed": seed, "algorithm": {"_target_": f"gossip.{name}"}}
            fields = header if name == "Mine" else {"format": 3}
            with writing.Writer(folder / f"{name}{seed}", writing.make_header(config) | fields, 2) as record:
                for k in (1, 2):
                    row = {AVERAGE: average, "eval/mean/accuracy": average - 0.1} | ({LOCAL: own} if local else {})
                    record.log(
                        {"round": k, "bits": bits * k} | {key: v * k / 2 + seed / 1000 for key, v in row.items()}
                    )
    return folder


@pytest.mark.integration
@pytest.mark.parametrize("header", [{}, {"personalized": True}])
def test_personalized_runs_default_to_the_local_test_metric(tmp_path, header):
    result = compare(write_sweep(tmp_path, **header), x="bits")
    assert list(result.rows[0]) == ["label", "runs", LOCAL, "bits"]
    assert best(result.rows, LOCAL) == {1}
    assert result.notes[-1].startswith(f"{LOCAL}: {'Mine' if header else 'PrivateHeads'} is significantly better")
    assert "local_accuracy" in result.figure.axes[0].get_ylabel()
    assert f'"y":"{LOCAL}"' in page(result)
    assert result.rows[0][AVERAGE].mean == pytest.approx(0.902)  # as programs read it


@pytest.mark.integration
@pytest.mark.parametrize("y", [AVERAGE, "eval/accuracy"])
@pytest.mark.parametrize("more", [{}, {"at": ("round", 2)}, {"plot": "pareto"}])
def test_averaged_model_is_shown_on_request_but_not_ranked(tmp_path, y, more):
    options = {"target": 0.4, "baseline": "DPSGD", "best": True, "figure": "plot" in more}
    result = compare(write_sweep(tmp_path), x="bits", y=y, **options, **more)
    marked = {column.removesuffix(" at 2 round") for column in list(result.rows[0])[2:] if best(result.rows, column)}
    assert marked == {LOCAL, "bits"}
    assert "*" not in result.table()
    claims = [note for note in result.notes if any(word in note for word in ("better", "worse", "DPSGD from"))]
    assert claims
    assert all(LOCAL in note for note in claims)


@pytest.mark.integration
def test_missing_local_tests_fall_back_to_mean_worker_accuracy_with_a_note(tmp_path):
    result = compare(write_sweep(tmp_path, local=False), figure=False)
    assert list(result.rows[0])[2] == "eval/mean/accuracy"
    assert any("worker_tests=0.2" in note for note in result.notes)


@pytest.mark.integration
def test_filtered_out_personalized_runs_do_not_change_the_default_metric(tmp_path):
    result = compare(write_sweep(tmp_path), where={"algorithm": "DPSGD"}, figure=False)
    assert list(result.rows[0])[2] == AVERAGE


@pytest.mark.parametrize(
    ("source", "wanted"),
    [
        ("class Mine(gossip.PrivateHeads): ...", True),
        ("class Mine(PrivateHeads):\n personalizes = False", False),
        ("class Mine(Algorithm):\n personalizes: ClassVar[bool] = True", True),
        ("class A(Algorithm):\n personalizes = True\ndef Mine(optimizer): return A(optimizer)", True),
        ("class A(Algorithm):\n personalizes = True\nclass Mine(Algorithm): ...", False),
        ("class Mine(Mine): ...", False),
        ("class (", False),
    ],
)
def test_old_record_infers_personalization_from_class_source(source, wanted):
    header = {"format": 3, "config": {"algorithm": {"_file_": "m.py:Mine"}}, "sources": {"m.py": source}}
    assert is_personalized(header) is wanted


@dataclass(frozen=True)
class Alone(gossip.DPSGD):
    personalizes = True


@pytest.mark.integration
def test_sweeper_and_progress_rank_personalized_runs_by_local_validation(tmp_path):
    train.run(make_config([*SMALL, f"algorithm={__file__}:Alone", "validation=0.1", "worker_tests=0.2"]), tmp_path)
    run, key = records.read(tmp_path), "eval/mean/val_local_accuracy"
    assert run.header["personalized"]
    assert objective(tmp_path) == run.rows[-1][key] != run.rows[-1]["eval/average/val_accuracy"]
    assert progress.rank_runs([progress.read(tmp_path)])[0] == key


@pytest.mark.parametrize(
    ("words", "metric", "shown", "warned"),
    [
        ("algorithm=dpsgd,private_heads validation=0.1 worker_tests=0.2", "mean/val_local_", "mean/local_", None),
        ("validation=0.1", "mean/val_local_", "mean/", "worker_tests=0.2"),
        ("validation=0 worker_tests=0.2", "mean/local_", "mean/local_", "chosen on the test set"),
        (f"worker_tests=0.2 metric={AVERAGE}", "average/", "average/", "none of its workers uses"),
    ],
)
def test_tune_uses_one_metric_for_personalized_and_other_methods(tmp_path, words, metric, shown, warned):
    over = "over={optimizer.lr: [0.1]}" if "algorithm" in words else "over={algorithm: [dpsgd, private_heads]}"
    assert tune.main([over, *words.split(), "jobs=1", f"out={tmp_path}", *SMALL], (said := []).append) == 0
    trials = [json.loads(line) for line in (tmp_path / "trials.jsonl").read_text().splitlines()]
    assert [f'"eval/{metric}accuracy"' in name for name, _ in trials] == [True, True]
    assert said[-1].endswith(f"y=eval/{shown}accuracy")
    warnings = " ".join(line for line in said if line.startswith("warning"))
    assert warned in warnings if warned else not warnings


@pytest.mark.integration
@pytest.mark.parametrize(("local", "y", "is_named"), [(True, None, True), (True, LOCAL, False), (False, None, False)])
def test_own_test_accuracy_is_named_if_no_method_is_marked_as_personalized(tmp_path, local, y, is_named):
    result = compare(write_sweep(tmp_path, local, personalized=False), y=y, figure=False)
    assert list(result.rows[0])[2] == (y or AVERAGE)
    assert any(f"y={LOCAL}" in note for note in result.notes) == is_named
