"""The effective gap in records and comparisons, and the command `gossip-sgd consensus`."""

import math
import re

import numpy as np
import pytest
import torch
from matplotlib.figure import Figure

import gossip
import graphs
from experiments import _consensus_rows, consensus
from experiments._migrations.former_records import upgrade_header
from experiments.compare import compare
from experiments.config.options import make_config
from experiments.config.validation.schema import CONF
from experiments.jobs import job
from experiments.jobs.rate import explain_run_without_rate
from experiments.record import records
from experiments.record.recorder import Recorder
from experiments.runners.building import build
from gossip.rates import stand_in
from tests.support.command import here  # noqa: F401

pytestmark = pytest.mark.integration

SMALL = ["task=quadratic", "task.d=50"]
DISTANCE = "consensus/distance"
RING_GAP = 2 / 3 * (1 - math.cos(math.tau / 16))
OWN = """
import torch, gossip

class Twice(gossip.DPSGD):
    def communicate(self, state, net):
        print("exchange", torch.rand(()).item())
        return super().communicate(super().communicate(state, net), net)

class Slowing(gossip.DPSGD):
    def receive(self, state, net):
        net.receive(state.x, scale=1 if net.round < 10 else 0.05)
        return state
"""


@pytest.fixture
def train(tmp_path):
    def run(words=""):
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        job.run(make_config([*SMALL, "rounds=4", "track=off", "progress=false", *words.split()]), folder)
        return records.read(folder)

    return run


def read_rows(text):
    return [re.split(" {2,}", line) for line in text.partition("\n\n")[0].splitlines()[1:]]


def test_compare_plots_against_effective_gaps_and_notes_where_the_spectral_gap_misleads(train, tmp_path):
    expected = {"": RING_GAP, "algorithm.gossip_steps=4": 1 - (1 - RING_GAP) ** 4, "algorithm=adpsgd": 0.07981}
    for words, gap in expected.items():
        header = train(words).header
        assert header["spectral_gap"] == pytest.approx(RING_GAP)
        assert header["effective_gap"] == {"value": pytest.approx(gap, abs=1e-5), "exact": True}
    assert train("algorithm=choco compressor=sign").header["effective_gap"] is None

    result = compare(tmp_path, x="effective_gap", y=DISTANCE, by="task")
    plotted = {x for line in result.figure.axes[0].lines for x in line.get_xdata()}
    assert sorted(plotted) == pytest.approx(sorted(expected.values()), rel=1e-3)
    assert "left out: the record has no effective_gap. Train with measure_gap=true" in str(result)
    assert any(note.startswith("Choco Sign on ring (") for note in result.notes)
    with pytest.raises(ValueError, match="use x=effective_gap"):
        compare(tmp_path, x="spectral_gap", y=DISTANCE)
    train("topology=torus")
    text = " ".join(str(compare(tmp_path, x="spectral_gap", y=DISTANCE)).split())
    assert "adpsgd on ring has 0.08, not 0.051" in text
    assert "has 0.051, not" not in text
    assert "may be far from it for Choco Sign on ring" in text


def test_equal_asynchronous_runs_record_equal_gaps(train):
    plain = train("n=6 algorithm=adpsgd")
    for words in ("schedule=every", "schedule=drop", "weights=best_constant"):
        run = train(f"n=6 algorithm=adpsgd {words}")
        assert run.rows[-1][DISTANCE] == plain.rows[-1][DISTANCE]
        assert run.fields == pytest.approx(plain.fields)
    assert train("n=6 algorithm=adpsgd faults=drop").fields["effective_gap"] < plain.fields["effective_gap"]


def test_fedavg_has_no_gap_even_in_an_older_record(train):
    header = train("algorithm=fedavg").header
    assert [header[key] for key in ("mixing", "spectral_gap", "effective_gap")] == [None] * 3
    assert header["own_mixing"] is False  # the config already tells
    assert records.fields_of(upgrade_header(header | {"format": 6, "spectral_gap": 0.05}))["spectral_gap"] is None


@pytest.mark.parametrize("faults", ["kill", "cut faults.round=1 faults.until=3", "drop"])
def test_compare_notes_that_a_fault_changed_the_graph(train, faults):
    train("n=4 topology=complete")
    folder = train(f"n=4 faults={faults}").folder.parent
    for key in ("spectral_gap", "effective_gap"):
        assert ("intact graph" in str(compare(folder, x=key, y=DISTANCE))) == (faults != "drop")


@pytest.mark.parametrize(
    "words", ["algorithm=choco compressor=randk compressor.ratio=0.5", "algorithm=adpsgd cost=stragglers"]
)
def test_measuring_the_gap_changes_neither_results_nor_setting(train, words):
    plain, measured = train(f"n=4 {words}"), train(f"n=4 {words} measure_gap=true")
    assert measured.header["effective_gap"]["exact"] is False
    assert 0 < measured.fields["effective_gap"] < 1
    assert measured.rows[-1][DISTANCE] == plain.rows[-1][DISTANCE]
    assert measured.setting == plain.setting


def test_one_more_seed_gives_a_finished_sweep_its_measured_gaps(here):  # noqa: F811
    sweep = ["-m", *SMALL, "n=4", "rounds=2", "track=off", "hydra/launcher=basic", "hydra.sweep.dir=s"]
    sweep += ["algorithm=dpsgd,choco", "compressor=topk", "compressor.ratio=0.5"]
    here(*sweep, "seed=0")
    with pytest.warns(UserWarning, match="measure_gap=true has no effect on the jobs that have finished"):
        here(*sweep, "seed=0,1", "measure_gap=true")
    text = str(compare("s", x="effective_gap", y=DISTANCE))
    assert "choco" in text
    assert "left out" not in text


def test_run_in_processes_records_the_measured_gap_of_a_simulation(train):
    words = "n=4 algorithm=choco compressor=topk compressor.ratio=0.5 measure_gap=true"
    assert train(f"{words} launch=blocks").fields["effective_gap"] == train(words).fields["effective_gap"] > 0


def test_own_algorithm_runs_an_extra_time_only_on_request(train, tmp_path, capsys):
    (tmp_path / "twice.py").write_text(OWN)
    gaps = []
    draws = []
    for asked in ("false", "true"):
        torch.manual_seed(0)
        gaps.append(train(f"n=4 algorithm={tmp_path}/twice.py:Twice measure_gap={asked}").fields["effective_gap"])
        draws.append(re.findall("exchange 0.*", capsys.readouterr().out))
    assert gaps == [None, pytest.approx(8 / 9)]
    assert draws[0] == draws[1][-4:]


def test_recorder_of_a_wrapped_loop_stores_the_effective_gap(tmp_path):
    model = torch.nn.Linear(1, 1)
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), gossip.DPSGD(), graphs.ring(1), model=model)
    with Recorder(optimizer, tmp_path / "run", track="off"):
        pass
    assert records.read_header(tmp_path / "run")["effective_gap"] == {"value": 1, "exact": True}


def test_command_tabulates_and_plots_rounds_and_bytes(capsys, monkeypatch):
    figures = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: figures.append(figure))
    assert consensus.main([*SMALL, "algorithm=dpsgd,adpsgd,allreduce", "topology=ring,florentine", "batch=8"]) == 0
    text = capsys.readouterr().out
    dpsgd, adpsgd, other_graph, _ = read_rows(text)
    assert dpsgd[2:5] == ["0.0507", "exact", "133"]
    assert adpsgd[2:5] == ["0.0798", "exact", "84"]
    for row in (dpsgd, adpsgd):
        assert 0.8 < int(row[5]) / int(row[4]) <= 1
        assert float(row[6]) == pytest.approx(int(row[5]) * 2 * 50 * 4 / 1e6)  # two models in float32 per round
    assert (dpsgd[1].split(",")[0], adpsgd[1].split(",")[0]) == ("D-PSGD", "AD-PSGD")
    assert other_graph[0] == "florentine, 15 workers"
    assert "AllReduce has no consensus rate" in text
    assert "have no effect: batch=8" in text
    predicted, measured = figures[0].axes[0].lines[:2]
    assert predicted.get_xydata()[-1] == pytest.approx([133, (1 - RING_GAP) ** 133])
    assert measured.get_xdata()[-1] == int(dpsgd[5])


def test_command_gives_an_added_option_only_to_the_methods_that_take_it(capsys):
    assert consensus.main([*SMALL, "n=3", "algorithm=dpsgd,choco", "++algorithm.gamma=0.5", "out=null"]) == 0
    assert [row[2] for row in read_rows(capsys.readouterr().out)] == ["1", "0.5"]


def test_command_counts_the_rounds_of_a_finite_time_schedule(capsys):
    assert consensus.main([*SMALL, "schedule=one_peer_exponential", "out=null"]) == 0
    assert read_rows(capsys.readouterr().out)[0][2:6] == ["1", "exact", "4", "4"]


def test_graphs_of_one_method_share_a_panel_and_their_lines_meet_the_markers(monkeypatch):
    figures = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: figures.append(figure))
    assert consensus.main([*SMALL, "schedule=static,one_peer_exponential"]) == 0
    by_round, _ = figures[0].axes
    assert [text.get_text().count("one_peer") for text in figures[0].legends[0].get_texts()] == [0, 1]
    predicted, measured = by_round.lines[2:4]
    assert predicted.get_ydata()[:4] == pytest.approx(measured.get_ydata(), rel=0.2)


def test_prediction_for_a_random_schedule_uses_the_draws_of_the_next_seed(capsys):
    rounds = []
    for seed in (0, 1):
        assert consensus.main([*SMALL, "schedule=matcha", "n=8", f"seed={seed}", "out=null"]) == 0
        rounds.append([int(cell) for cell in read_rows(capsys.readouterr().out)[0][4:6]])
    assert rounds[0][0] == pytest.approx(rounds[1][1], abs=1)
    assert abs(rounds[0][0] - rounds[0][1]) > 5


@pytest.mark.parametrize(
    "word",
    [
        "eps=2",
        "rounds=0",
        "algorithm=fedavg",
        "topolgy=ring",
        "n=[",
        "ring",
        "seed=range(0,1000000000)",
        "topology=glob(x*y)",
    ],
)
def test_command_reports_bad_input_in_one_error(word, capsys):
    assert consensus.main([*SMALL, word]) == 2
    assert capsys.readouterr().err.startswith("error: ")


def simulate_plainly(words, eps, rounds):
    """The rounds and megabytes per worker until the disagreement is `eps`, or None, with the task's model and other seeds."""
    config = make_config(words)
    setup = build(config)
    model = setup.task.initial()
    x0 = torch.randn(config["n"], len(model), dtype=model.dtype, generator=torch.Generator().manual_seed(77))
    first = gossip.consensus_distance(x0)
    options = {key: config[key] for key in ("local_steps", "overlap")} | {"clock": setup.clock, "seed": 77}
    algorithm = setup.algorithm._copy_with(lag_watch=None, needs_lag_watch=lambda: False)
    if not isinstance(algorithm, gossip.StateGossip):  # it sends its optimizer's buffers
        algorithm = algorithm._copy_with(optimizer=gossip.sgd)
    for record in gossip.simulate(lambda x, *_: 0 * x, algorithm, setup.schedule, rounds, x0=x0, **options):
        if record.consensus <= eps**2 * first:
            return record.round, record.bits / 8e6 / config["n"]
    return None


def mark_recipe(path):
    in_ci = path.stem in ("adpsgd", "choco_block_sign", "sampled_dpsgd")
    return pytest.param(path.stem, marks=[] if in_ci else [pytest.mark.slow])


@pytest.mark.parametrize("recipe", [mark_recipe(path) for path in sorted((CONF / "recipe").glob("*.yaml"))])
def test_command_agrees_with_a_plain_simulation_of_each_recipe(recipe, capsys):
    words = [f"recipe={recipe}", "n=8"]
    eps = 0.03 if recipe == "choco_sign" else 0.01  # at 0.01, its plain simulations disagree with each other
    code = consensus.main([*words, f"eps={eps}", "rounds=400", "out=null"])
    printed = capsys.readouterr()
    if code:
        assert explain_run_without_rate(make_config(words), build(make_config(words))) in printed.err
        return
    [(*_, kind, predicted, measured, megabytes)] = read_rows(printed.out)
    plain = simulate_plainly(words, eps, 400)
    if plain is None:
        assert measured == "> 400"
        assert predicted == "never" or int(predicted) > 400
        return
    rounds, sent = plain
    assert int(measured) == pytest.approx(rounds, rel=0.15, abs=2)
    if kind == "measured":  # A random schedule is predicted with the draws of the next seed.
        next_rounds, _ = simulate_plainly([*words, "seed=1"], eps, 400)
        assert int(predicted) == pytest.approx(next_rounds, rel=0.15, abs=2)
    assert float(megabytes) / int(measured) == pytest.approx(sent / rounds, rel=0.1)
    assert "shorter model" not in printed.out
    assert "rises and falls" not in printed.out


@pytest.mark.slow
def test_command_says_that_the_rounds_of_signs_depend_on_the_seed_where_they_fluctuate(capsys):
    words = ["recipe=choco_sign", "n=8"]
    assert consensus.main([*words, "eps=0.01", "rounds=400", "out=null"]) == 0
    assert "rises and falls near the target" in capsys.readouterr().out


@pytest.mark.parametrize(("buffers", "vectors"), [("null", 3), ("[exp_avg_sq]", 2), ("{exp_avg:2}", 1.5)])
def test_command_counts_the_buffers_that_state_gossip_sends_and_ignores_weight_decay(buffers, vectors, capsys):
    words = [*SMALL, "n=8", "optimizer=adam", "++optimizer.weight_decay=1", "out=null"]
    assert consensus.main([*words, "algorithm=dpsgd"]) == 0
    [plain] = read_rows(capsys.readouterr().out)
    assert consensus.main([*words, "algorithm=state_gossip", f"++algorithm.buffers={buffers}"]) == 0
    [row] = read_rows(capsys.readouterr().out)
    assert row[2:6] == plain[2:6]
    assert float(row[6]) == pytest.approx(vectors * float(plain[6]), rel=0.03)


def test_command_does_not_promise_signs_the_rounds_of_a_short_model(capsys):
    words = ["task=quadratic", "task.d=4000", "n=8", "algorithm=choco", "compressor=sign", "algorithm.gamma=0.5,0.8"]
    assert consensus.main([*words, "rounds=200", "out=null"]) == 0
    text = capsys.readouterr().out
    assert [row[5] for row in read_rows(text)] == ["> 200"] * 2  # with γ = 0.8, 400 numbers agree in 137 rounds
    assert "has no single rate" in text
    assert "after 200 rounds. The prediction continues from there with the gap, and may be far off" in text


def test_gap_without_a_single_rate_is_marked_everywhere(train, tmp_path, capsys):
    (tmp_path / "own.py").write_text(OWN)
    words = f"n=4 algorithm={tmp_path}/own.py:Slowing"
    assert consensus.main([*SMALL, *words.split(), "out=null"]) == 0
    text = capsys.readouterr().out
    assert read_rows(text)[0][2:] == ["0.0333", "measured", "7", "7", f"{7 * 2 * 50 * 4 / 1e6:g}"]
    assert "has no single rate" in text

    gap = train(f"{words} measure_gap=true").header["effective_gap"]
    assert gap == {"value": pytest.approx(1 / 30), "exact": False, "single_rate": False, "stand_in": None}
    train("n=4 topology=complete")
    for key in ("effective_gap", "spectral_gap"):
        assert any("no single rate" in note for note in compare(tmp_path, x=key, y=DISTANCE, by="task").notes)


def test_command_says_that_a_shorter_model_stood_in(capsys, monkeypatch):
    monkeypatch.setattr(stand_in, "MAX_WORK", 10**7)
    monkeypatch.setattr(_consensus_rows, "MAX_WORK", 10**5)
    words = ["task=quadratic", "task.d=4096", "n=4", "recipe=choco_block_sign"]
    assert consensus.main([*words, "rounds=100", "out=null"]) == 0
    text = capsys.readouterr().out
    assert "a shorter model of 400 numbers stood in for the task's 4,096" in text
    [(*_, measured, megabytes)] = read_rows(text)
    assert float(megabytes) == pytest.approx(int(measured) * 2 * 4096 * 1.125 / 8e6, rel=0.01)


def test_row_explains_a_disagreement_that_falls_and_then_grows():
    curve = (1.0, 0.1, 1e-4, 0.1, 10.0, 1e4)
    rate = gossip.ConsensusRate(10.0, exact=False, single_rate=False, _curve=curve)
    row = _consensus_rows.Row("ring", "mine", rate, np.array(curve), 2, np.array(curve), 2, np.arange(6.0), [])
    [note] = _consensus_rows._describe_curve(row, 1e-3)
    assert note.startswith("the disagreement falls first, to 0.0001 in round 2, and grows later")


@pytest.mark.parametrize(("eps", "is_noted"), [(0.1, False), (0.01, True), (1e-4, False)])
def test_row_notes_a_disagreement_that_fluctuates_near_the_target(eps, is_noted):
    curve = np.array([1.0, 0.1, 0.012, 0.02, 0.009, 1e-3, 1e-4])
    rate = gossip.ConsensusRate(0.5, exact=False)
    row = _consensus_rows.Row("ring", "mine", rate, curve, 4, curve, 4, np.arange(7.0), [])
    assert any("rises and falls" in note for note in _consensus_rows._describe_curve(row, eps)) == is_noted


def test_figure_ends_a_diverging_curve_where_it_leaves_both_panels(capsys, monkeypatch):
    figures = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: figures.append(figure))
    assert consensus.main([*SMALL, "n=8", "algorithm=choco", "compressor=randk", "algorithm.gamma=1"]) == 0
    assert "the models drift apart" in capsys.readouterr().out
    for panel in figures[0].axes:
        for line in panel.lines:
            assert 0 < line.get_xdata()[-1] < 100
            assert line.get_ydata()[-2] <= panel.get_ylim()[1] < line.get_ydata()[-1]


def test_command_takes_more_workers_than_the_task_has_samples(capsys):
    assert consensus.main(["n=1500", "topology=exponential", "out=null"]) == 0
    [(*_, measured, megabytes)] = read_rows(capsys.readouterr().out)
    assert float(megabytes) == pytest.approx(int(measured) * 11 * 9610 * 4 / 1e6, rel=1e-3)


def test_command_expands_a_glob(capsys):
    assert consensus.main([*SMALL, "-m", "topology=glob(s*ar)", "out=null"]) == 0
    assert "star, 16 workers" in [row[0] for row in read_rows(capsys.readouterr().out)]


@pytest.mark.parametrize("word", ["local_steps=1000000000", "algorithm.gossip_steps=1000000"])
def test_command_gives_the_exact_row_of_rounds_that_are_too_long_to_simulate(word, capsys, tmp_path):
    assert consensus.main([*SMALL, word, f"out={tmp_path}/figure.png"]) == 0
    text = capsys.readouterr().out
    assert read_rows(text)[0][3:] == ["exact", "133" if "local" in word else "1", "-", "-"]
    assert "takes too long to simulate" in text


def test_messages_of_half_the_size_halve_the_megabytes(capsys):
    words = "algorithm=dpsgd,choco compressor=cast n=16 task=quadratic task.d=50 eps=1e-2 rounds=200 out=null"
    assert consensus.main(words.split()) == 0
    whole, halved = (float(row[-1]) for row in read_rows(capsys.readouterr().out))
    assert whole / halved == pytest.approx(2, rel=0.05)


def test_megabytes_that_were_not_measured_are_marked(capsys):
    assert consensus.main(["n=16", "rounds=40", "out=null"]) == 0
    text = capsys.readouterr().out
    assert read_rows(text)[0][-1] == f"~{133 * 2 * 9610 * 4 / 1e6:.4g}"
    assert "~: in the predicted rounds" in text
