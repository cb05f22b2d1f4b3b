"""The benchmark: all entries have the same means, it resumes, anybody can enter, and its stored results are complete."""

import json
import pickle
import re
import shlex

import pytest
from omegaconf import OmegaConf

from experiments.config.options import compose_cached, make_config
from experiments.record import records
from experiments.studies.benchmark import __main__ as study
from experiments.studies.benchmark import lead, running
from experiments.studies.benchmark.entries import uses_muon
from experiments.studies.benchmark.protocol import SCENARIOS
from experiments.studies.benchmark.results import load_results, rank_results
from experiments.tuning import halving

DIGITS = "task=digits ~task.standardise task.model.hidden=[4] n=4 budget=simulated:0.3"
MINE = """
import dataclasses, gossip

@dataclasses.dataclass(frozen=True)
class Mine(gossip.DPSGD):
    beta: float = 0.5
"""


@pytest.fixture
def small(monkeypatch):
    """Every scenario on digits, with two trials of one seed, and two reported seeds."""
    for name, scenario in SCENARIOS.items():
        smaller = scenario._replace(options=f"{scenario.options} {DIGITS}", trials=2, tuning_seeds=1, seeds=2)
        monkeypatch.setitem(SCENARIOS, name, smaller)


def read_trials(file):
    return [(*json.loads(name)[:3], value) for name, value in map(json.loads, file.read_text().splitlines())]


@pytest.mark.parametrize("name", SCENARIOS)
def test_no_entry_changes_the_protocol(name):
    scenario = SCENARIOS[name]
    entries = [*scenario.entries.values(), *scenario.further.values()]
    paces = [*scenario.paces.values(), *scenario.second_paces.values()]
    for entry in [*entries, *(entry.with_muon for entry in entries if entry.with_muon)]:
        options = [*entry.options, *scenario.restart.split(), *" ".join(paces).split()]
        keys = [option.lstrip("+").partition("=")[0] for option in options]
        assert {key.partition(".")[0] for key in [*keys, *entry.over]} <= study.FREE
        assert "optimizer.lr" in entry.over


def test_scenarios_can_be_sent_to_other_processes():
    assert pickle.loads(pickle.dumps(SCENARIOS)) == SCENARIOS


@pytest.mark.parametrize("name", ["images_8", "language_32"])
def test_every_entry_but_the_baselines_with_sgd_has_a_start_with_muon(name):
    for key, entry in SCENARIOS[name].entries.items():
        starts = running.plan_starts(SCENARIOS[name], key, entry, None)
        assert any(uses_muon(options) for options, _ in starts) == (key not in ("allreduce_sgd", "diloco_sgd"))


@pytest.mark.integration
def test_entries_have_equal_seconds_and_trials_and_are_reported_on_other_seeds(small, tmp_path, capsys, monkeypatch):
    words = ["only=ceiling,diloco,adpsgd", "jobs=1", f"out={tmp_path}"]
    study.main(words)
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    assert rows[0].endswith("| optimizer | graph | compression | overlap | batches a round |")
    assert rows[-1].startswith("| ceiling |")
    assert "**" not in rows[-1]
    results = load_results("images_8", tmp_path)
    for result in results:
        trials = read_trials(tmp_path / f"images_8/trials/{result.key}.jsonl")
        full, short = ([trial for trial in trials if (trial[2] == [1000]) == is_full] for is_full in (True, False))
        assert [uses_muon(options) for options, *_ in full[:2]] == [False, True]
        assert result.trials == 2
        assert any(set(result.options) <= set(options) and value == result.validation for options, *_, value in full)
        assert {seed for _, _, seeds, _ in short for seed in seeds} >= {1001, 1002}
        assert "short runs at 1.3 times" in result.stress[0]
        assert list(result.scores["simulated"]) == ["600", "601"]
        assert all(0.2 < seconds <= 0.3 + 1e-9 for seconds in result.scores["simulated"].values())
        git = records.read(records.find(tmp_path / "images_8/runs")[0]).header["git"]
        assert [commit[:8] for commit in result.commits] == ([git["commit"][:8]] if git else [])

    monkeypatch.setattr(running.job, "run", None)  # nothing runs again
    monkeypatch.setattr(halving, "train", None)
    study.main(words)
    assert load_results("images_8", tmp_path) == results


@pytest.mark.integration
def test_straggler_scenario_inherits_tuned_options_and_sets_an_interval(small, tmp_path):
    line = {"key": "diloco", "name": "DiLoCo", "trials": 1, "validation": 0.5, "scores": {}}
    options = [
        "algorithm=diloco",
        "compressor=nearest",
        "local_steps=4",
        "overlap=2",
        "accumulate=2",
        "optimizer.lr=0.0123",
    ]
    (tmp_path / "images_8.jsonl").write_text(json.dumps(line | {"options": options}))
    study.main(
        ["scenario=straggler", "only=diloco", "trials=1", "seeds=1", "budget=simulated:1", "jobs=1", f"out={tmp_path}"]
    )
    (folder,) = records.find(tmp_path / "straggler/runs")
    config = records.read(folder).config
    assert (config["interval"], config["accumulate"]) == (0.1, 1)
    assert "optimizer.lr=0.0123" in read_trials(tmp_path / "straggler/trials/diloco.jsonl")[0][0]


@pytest.mark.parametrize("key", ["diloco", "dpsgd", "choco", "demuon"])
def test_straggler_scenario_starts_from_interval_overlap_and_waiting(key):
    scenario = SCENARIOS["straggler"]
    (parent,) = (result for result in load_results("images_8") if result.key == key)
    starts = running.plan_starts(scenario, key, scenario.entries[key], parent.options, DIGITS.split())
    found = [("interval=0.1" in options, "overlap=1" in options, "interval" in space) for options, space in starts]
    assert found == [(True, False, True), (True, True, True), (False, True, False)]


@pytest.mark.parametrize(("name", "steps"), [("ring_32", 20), ("ring_64", 40)])
@pytest.mark.parametrize(("key", "pace"), [("diloco", "local_steps"), ("compressed_allreduce", "accumulate")])
def test_baseline_starts_with_as_many_steps_as_its_all_reduce_takes(name, steps, key, pace):
    scenario = SCENARIOS[name]
    starts = running.plan_starts(scenario, key, scenario.entries[key], None)
    assert len(starts) == 4
    digits = ["task=digits", "~task.standardise"]  # resolving loads the data, and a fresh machine lacks Fashion-MNIST
    for options, space in starts[::2]:
        assert make_config([*scenario.options.split(), *options, *digits, "budget=null"])[pace] == steps
        assert max(space[pace]) >= 3 * steps


def test_straggler_scenario_tunes_each_start_separately(small, tmp_path, monkeypatch):
    def measured(options, *_):
        config = make_config(options)
        if not config["interval"]:
            return 0.6
        return 0.9 if config["overlap"] and config["optimizer"]["lr"] < 0.08 else 0.55

    monkeypatch.setattr(halving, "measured", measured)
    scenario = SCENARIOS["straggler"]._replace(trials=9)
    starts = running.plan_starts(scenario, "choco", scenario.entries["choco"], scenario.entries["choco"].options)
    tuned, trials, validation, _ = running._tune(scenario, scenario.options.split(), starts, tmp_path / "trials.jsonl")
    assert {"interval=0.1", "overlap=1"} <= set(tuned)
    assert (trials, validation) == (9, 0.9)


def test_the_better_start_is_tuned_further(small, tmp_path, monkeypatch):
    monkeypatch.setattr(halving, "measured", lambda options, *_: 0.9 if uses_muon(options) else 0.5)
    scenario = SCENARIOS["images_8"]._replace(trials=4)
    starts = running.plan_starts(scenario, "diloco", scenario.entries["diloco"], None)
    tuned, trials, validation, _ = running._tune(scenario, scenario.options.split(), starts, tmp_path / "trials.jsonl")
    full = [options for options, _, seeds, _ in read_trials(tmp_path / "trials.jsonl") if seeds == [1000]]
    assert list(map(uses_muon, full)) == [False, True, True, True]
    assert (uses_muon(tuned), trials, validation) == (True, 4, 0.9)


@pytest.mark.parametrize(
    ("name", "key", "trials", "timed"),
    [("ring_32_retuned", "demuon", 5, True), ("ring_32_retuned", "diloco", 2, True), ("ring_32", "demuon", 5, False)],
)
def test_retuning_scores_the_workers_models_and_counts_prior_trials(
    small, tmp_path, monkeypatch, name, key, trials, timed
):
    def measured(options, rounds, seeds, metric, share):
        if metric == "eval/average/val_accuracy":
            return 0.8 if "final_average=timed" in options else 0.85
        assert share == 1, "the workers' models are evaluated only at the end of a run"
        return 0.8 if "final_average=timed" in options else 0.7

    monkeypatch.setattr(halving, "measured", measured)
    scenario = SCENARIOS[name]._replace(trials=5, seeds=1)
    (parent,) = (result for result in load_results(scenario.parent) if result.key == key)
    result = running.run_entry(scenario, key, scenario.entries[key], parent.options, (), tmp_path)
    assert result.trials == trials
    assert ("final_average=timed" in result.options) == timed
    assert result.validation == (0.8 if timed else 0.85)


@pytest.mark.parametrize("key", ["demuon", "diloco", "ceiling"])
def test_conv_net_scenario_sets_kernels_for_muon_only(key):
    scenario = SCENARIOS["ring_16_cnn"]
    starts = running.plan_starts(scenario, key, scenario.entries[key], None)
    assert any(uses_muon(options) for options, _ in starts)
    for options, space in starts:
        assert any(option.endswith(".kernels=true") for option in options) == uses_muon(options)
        assert space.get("final_average") == (None if key == "ceiling" else [False, "timed"])


@pytest.mark.parametrize("name", ["ring_16", "calibrated", "straggler"])
def test_the_ceiling_takes_a_step_every_10_ms_on_any_network(name):
    options = running.list_shared_options(SCENARIOS[name], "ceiling", DIGITS.split())
    assert make_config([*options, "algorithm=allreduce"])["rounds"] == 30


def test_routed_scenario_fixes_the_gossip_graph_to_the_physical_links():
    scenario = SCENARIOS["ring_16"]
    for key in ("dpsgd", "adpsgd", "choco", "demuon"):
        entry = scenario.entries[key]
        ((options, space),) = running.plan_starts(scenario, key, entry, entry.options)
        assert {"topology=ring", "schedule=static"} <= set(options)
        assert not {"topology", "schedule"} & space.keys()


def test_muon_scenario_selects_the_two_best_entries_by_validation_loss(tmp_path):
    scenario = SCENARIOS["language_8_muon"]
    lines = [
        {"key": key, "name": key, "options": [key], "trials": 8, "validation": loss, "scores": {}}
        for key, loss in zip(scenario.entries, (2.0, 2.3, 1.8, 2.1, 2.2, 1.9, 2.4, 1.5), strict=True)
    ]
    (tmp_path / "language_8.jsonl").write_text("\n".join(map(json.dumps, lines)))
    request = study.Request(None, "", (), {}, 1, tmp_path)
    assert study._find_starts(scenario, scenario.entries, request) == {
        key: [key] for key in ("diloco", "choco", "ceiling")
    }


@pytest.mark.integration
def test_a_method_from_a_file_is_tuned_and_shown_beside_the_stored_ones(small, tmp_path, capsys):
    (tmp_path / "mine.py").write_text(MINE)
    study.main([f"algorithm={tmp_path}/mine.py:Mine", "over={algorithm.beta: [0.5]}", "jobs=1", f"out={tmp_path}"])
    printed = capsys.readouterr().out
    assert all(f"| {entry.name} |" in printed for entry in SCENARIOS["images_8"].entries.values())
    assert "| Mine |" in printed
    assert "algorithm.beta=0.5" in load_results("images_8", tmp_path)[0].options


@pytest.mark.integration
def test_an_entered_method_pays_for_all_its_gradients(small, tmp_path, monkeypatch):
    def count_epochs(*words):
        study.main([*words, "trials=1", "seeds=1", "jobs=1", f"out={tmp_path}"])
        return load_results("images_8", tmp_path)[0].scores["epoch"]["600"]

    monkeypatch.setattr(halving, "measured", lambda *_: 0.5)
    assert count_epochs("algorithm=dfedsam") < 0.85 * count_epochs("algorithm=dfedsam", "cost.all_gradients=false")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "geant" else pytest.mark.slow) for name in SCENARIOS]
)
def test_the_command_of_a_stored_entry_has_its_config_and_seeds(name):
    scenario = SCENARIOS[name]
    for result in load_results(name):
        _, _, _, *options, seeds = shlex.split(running._format_command(scenario, result))
        assert seeds == f"seed={','.join(str(scenario.first_seed + k) for k in range(scenario.seeds))}"
        used = (*running.list_shared_options(scenario, result.key, ()), *result.options)
        printed = (*options, "progress=false")
        assert OmegaConf.to_container(compose_cached(printed)) == OmegaConf.to_container(compose_cached(used))


def test_a_method_with_the_name_of_an_entry_gets_a_row_of_its_own():
    own = study._read_own_entry({"only": "", "over": "", "name": ""}, ["algorithm=mine.py:DeMuon"])
    assert own.name == "DeMuon (yours)"


@pytest.mark.parametrize("option", ["rounds=48", "batch=16", "cost.links.latency=0"])
def test_stored_results_are_shown_only_under_their_protocol(option, tmp_path, capsys):
    own = study._read_own_entry({"only": "", "over": "", "name": ""}, ["algorithm=dpsgd", option])
    assert study._load_rivals("images_8", study.Request(own, "", (), {}, 1, tmp_path)) == []
    assert capsys.readouterr().out.startswith(f"note: {option.partition('=')[0]} belongs to the protocol")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["scenario=moon"], "scenario=moon is not part of the benchmark"),
        (["only=spice"], "only=spice is not part of the benchmark"),
        (["over={optimizer.lr: [1]}"], "without algorithm"),
        (["algorithm=dpsgd", "only=choco"], "Your method is run alone"),
        (["trials=0"], "trials must be an integer >= 1, got '0'"),
    ],
)
def test_invalid_options_raise_before_anything_runs(small, words, said, tmp_path):
    with pytest.raises(ValueError, match=said):
        study.main([*words, f"out={tmp_path}/new"])
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("name", [name for name in SCENARIOS if load_results(name)])
def test_stored_results_have_every_entry_and_seed_within_the_budget(name):
    scenario, results = SCENARIOS[name], load_results(name)
    budget = {"short_step": 3, "long_step": 18.75}.get(name, 7.5)
    assert {result.key for result in results} == scenario.entries.keys()
    for result in results:
        assert result.trials + scenario.prior_trials.get(result.key, 0) <= scenario.trials
        assert "survived" in result.stress[-1]
        assert result.commits
        assert all(re.fullmatch("[0-9a-f]{8}", commit) for commit in result.commits)
        assert list(result.scores["simulated"]) == [str(scenario.first_seed + k) for k in range(scenario.seeds)]
        # This entry has 15 rounds, and a 16th would exceed the budget.
        share = 15 / 16 if (name, result.key) == ("ring_64", "compressed_allreduce") else 0.95
        assert all(
            share * budget < seconds <= budget + 1e-9 for seconds in result.scores["simulated"].values() if seconds
        )


def test_entries_are_ranked_by_the_models_that_the_workers_hold():
    scenario, results = SCENARIOS["ring_32"], load_results("ring_32")
    assert rank_results(scenario, results)[0].name == "DiLoCo"
    assert rank_results(scenario, results, averaged=True)[0].name == "DeMuon"


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [("ring_32_retuned", "timed", True), ("ring_32_retuned", "true", False), ("ring_32", "timed", False)],
)
def test_custom_method_may_use_a_timed_average_where_the_stored_entries_may(name, value, shown, tmp_path):
    own = study._read_own_entry({"only": "", "over": "", "name": ""}, ["algorithm=dpsgd", f"final_average={value}"])
    assert bool(study._load_rivals(name, study.Request(own, "", (), {}, 1, tmp_path))) == shown


@pytest.mark.parametrize(("network", "expected"), [("ring_32", "+0.41 ± 0.13"), ("ring_64", "+0.34 ± 0.45")])
def test_summary_uses_the_best_known_baseline_and_marks_the_final_all_reduce(network, expected, monkeypatch):
    monkeypatch.setattr(lead, "time_all_reduce", lambda _: 20.0)
    assert f"| DeMuon, final all-reduce | DiLoCo | {expected} points |" in lead.format_points(
        [lead.find_point(network)]
    )
    (demuon,) = (result for result in load_results(f"{network}_retuned") if result.key == "demuon")
    assert "final_average=timed" in demuon.options


def test_stored_tables_are_printed_without_a_run(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    study.main(["stored=true"])
    printed = capsys.readouterr().out
    assert "| compressed all-reduce | **87.20** ± 0.18 |" in printed  # GÉANT
    assert "84.58" in printed  # the best other setting of DiLoCo on the ring of 64
    assert "short_step" not in printed
    assert not list(tmp_path.iterdir())
    with pytest.raises(ValueError, match="no stored results"):
        study.main(["stored=true", "scenario=short_step"])
