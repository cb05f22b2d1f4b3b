"""The benchmark: its protocol is the same for all entries, anybody can enter, and its stored results are complete."""

import json

import pytest

from experiments.config.options import compose_config
from experiments.record import records
from experiments.studies import SEEDS
from experiments.studies.frontier import __main__ as study
from experiments.studies.frontier import measuring, scores
from experiments.studies.frontier.entries import BENCHMARKS, Entry, seeds_of

IMAGES, LANGUAGE = BENCHMARKS["images"], BENCHMARKS["language"]
ENTRIES, NETWORKS = IMAGES.entries, IMAGES.networks

MINE = """
import dataclasses, gossip

@dataclasses.dataclass(frozen=True)
class Mine(gossip.DPSGD):
    pass
"""


@pytest.fixture
def small(monkeypatch):
    """The protocol on digits, with 16 steps and three trials."""
    options = measuring.options_of
    shorter = "task=digits", "~task.standardise", "task.model.hidden=[8]", "epochs=3.1"
    monkeypatch.setattr(
        measuring, "options_of", lambda entry, split, common: options(entry, split, (*shorter, *common))
    )
    monkeypatch.setitem(BENCHMARKS, "images", IMAGES._replace(trials=3))


@pytest.mark.parametrize("key", ENTRIES)
def test_image_entries_share_training_protocol(key):
    config = compose_config(measuring.options_of(ENTRIES[key], "skewed", ()))
    if key == "diloco_4bit":
        assert (config.optimizer.momentum, config.algorithm.outer.momentum) == (0, 0.85)
    else:
        assert config.optimizer.momentum == 0.9 or (config.optimizer.momentum, config.algorithm.beta) == (0, 0.9)
    assert config.scheduler._target_.endswith("CosineAnnealingLR")
    assert config.epochs == {"allreduce_1_epoch": 1, "allreduce_2_epochs": 2}.get(key, 3)
    assert (config.warmup_epochs, config.validation, config.cost.average) == (0.15, 0.09, "fastest")


@pytest.mark.integration
def test_a_method_from_a_file_is_tuned_and_shown_beside_the_others(small, tmp_path, capsys, monkeypatch):
    (tmp_path / "mine.py").write_text(MINE)
    words = [f"algorithm={tmp_path}/mine.py:Mine", "split=even", "jobs=1", f"out={tmp_path}/out"]
    study.main(words)
    printed = capsys.readouterr().out
    rivals = [entry.name for entry in ENTRIES.values() if entry.runs_on("even")]
    assert all(f"| {name} |" in printed for name in ("Mine", *rivals))
    assert (tmp_path / "out/frontier.png").exists()

    (trials,) = (tmp_path / "out/trials").iterdir()
    tried = {json.loads(point)["optimizer.lr"]: v for point, v in map(json.loads, trials.read_text().splitlines())}
    mine = scores.load(tmp_path / "out/scores.jsonl")[-1]
    assert len(tried) == 3
    assert tried[mine.tuned["optimizer.lr"]] == max(tried.values())
    runs = [records.read(path) for path in records.find(tmp_path / "out/even/WAN")]
    assert sorted(run.config["seed"] for run in runs) == list(SEEDS)
    assert measuring.TUNING_SEED not in SEEDS
    steps = runs[0].config["rounds"]
    assert mine.point("bits")[0] == pytest.approx(2 * 32)  # a model to each neighbour
    assert mine.point("straggler")[0] == pytest.approx(steps * 0.1, rel=0.02)
    assert mine.point("LAN")[0] < mine.point("WAN")[0]

    monkeypatch.setattr(measuring, "train", None)  # a second call runs nothing again
    monkeypatch.setattr(measuring.job, "run", None)
    study.main(words)
    assert scores.load(tmp_path / "out/scores.jsonl")[-1] == mine


@pytest.mark.parametrize(("option", "fair"), [("local_steps=4", True), ("batch=16", False), ("rounds=99", False)])
def test_stored_results_are_shown_only_under_their_protocol(small, option, fair, capsys):
    assert bool(study._rivals(IMAGES, Entry("mine", ("algorithm=dpsgd", option)), ["even"])) == fair
    assert fair or capsys.readouterr().out.startswith(f"note: {option.partition('=')[0]} differs")


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["only=dpgsd"], "Choose from allreduce"),
        (["tune=algorithm.gamma"], "without algorithm="),
        (["algorithm=choco", "tune=algorithm.gamma"], "Add algorithm.gamma=0.5"),
    ],
)
def test_invalid_options_raise_before_any_run(small, words, told, tmp_path):
    with pytest.raises(ValueError, match=told):
        study.main([*words, f"out={tmp_path}/out"])
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("benchmark", BENCHMARKS.values(), ids=BENCHMARKS)
def test_the_stored_results_are_complete(benchmark):
    stored = scores.load_stored(benchmark)
    assert [(s.split, s.name) for s in stored] == [
        (split, entry.name)
        for split in benchmark.splits
        for entry in benchmark.entries.values()
        if entry.runs_on(split)
    ]
    assert all(len(s.runs[network]) == len(seeds_of(s.split)) for s in stored for network in benchmark.networks)


@pytest.mark.parametrize("key", LANGUAGE.entries | LANGUAGE.further)
def test_language_entries_share_training_protocol(key):
    config = compose_config(measuring.options_of((LANGUAGE.entries | LANGUAGE.further)[key], "roles", ()))
    assert (config.tokens, config.warmup_steps, config.clip) == (640 * config.n * config.batch * 32, 32, 1)
    assert 640 % config.local_steps == 0
    assert config.optimizer.get("others", config.optimizer)._target_.endswith("AdamW")


@pytest.mark.integration
def test_the_language_model_is_tuned_towards_the_lowest_loss(tmp_path, capsys):
    (tmp_path / "text.txt").write_text("to be, or not to be: that is the question. " * 200)
    text = ["task=text", f"task.path={tmp_path}/text.txt", "partition=iid", "~partition.column", "task.model.layers=1"]
    words = ["benchmark=language", "only=allreduce", "jobs=1", f"out={tmp_path}/out"]
    study.main(
        [*words, *text, "task.model.width=8", "task.test_samples=4", "tokens=8192", "validation=0.1", "warmup_steps=1"]
    )
    (trials,) = (tmp_path / "out/trials").iterdir()
    losses = {json.loads(point)["optimizer.lr"]: -v for point, v in map(json.loads, trials.read_text().splitlines())}
    (found,) = scores.load(tmp_path / "out/scores_language.jsonl")
    assert len(losses) == LANGUAGE.trials
    assert 0 < losses[found.tuned["optimizer.lr"]] == min(losses.values()) < max(losses.values())
    assert "| method | averaged model, loss | workers, loss | bits | WAN, s | straggler, s |" in capsys.readouterr().out
    assert (tmp_path / "out/frontier_language.png").exists()


def test_pareto_front_and_table_prefer_lower_loss():
    def score(name, loss, bits):
        return scores.Score(
            name, "roles", {}, {n: [scores.FinalValues(loss, loss, bits, 1.0)] for n in LANGUAGE.networks}
        )

    found = [score("worse", 2.2, 32), score("cheap", 2.0, 2), score("exact", 1.9, 64)]
    assert scores.front(found, "bits") == ["cheap", "exact"]
    assert [line.split()[1] for line in scores.table(found, "roles").splitlines()[2:]] == ["exact", "cheap", "worse"]


def test_table_prints_pareto_front_in_bold():
    def score(name, accuracy, bits):
        return scores.Score(
            name, "even", {}, {n: [scores.FinalValues(accuracy, accuracy, bits, 1.0)] for n in NETWORKS}
        )

    found = [score("exact", 90, 64), score("worse", 85, 32), score("cheap", 88, 2), score("lost", float("nan"), 1)]
    assert scores.front(found, "bits") == ["exact", "cheap"]
    assert scores.front(found, "WAN") == ["exact"]
    assert "| **2** | 1 | 1 | 1 |" in scores.table(found, "even")
