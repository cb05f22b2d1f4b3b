"""The README's commands, and the tuning to which it links, give good models and no warnings. Their results are true."""

import re
import sys

import pytest

from experiments import compare, train
from experiments.studies import demo
from tests.docs import commands
from tests.support import slow_unless
from tests.support.guides import README, blocks, page, parse
from tests.support.shown import check_records

# test_pages.py runs the blocks that have a directive.
BLOCKS = [block for block in parse(page(README)) if block.language == "bash" and not block.directive]
SCRIPTS = [list(commands.invocations(block.code)) for block in BLOCKS]
SCRIPTS = [script for script in SCRIPTS if any(module == "experiments.train" for module, _ in script)]
FIRST, SWEEP = SCRIPTS
GUIDE = page("how-to/compare.md")
(TUNING,) = (list(commands.invocations(code)) for code in blocks(GUIDE, "bash") if "tuned=" in code)
SUMMARY, TABLE, GRAPHS, _ = blocks(page(README), "text")  # test_pages.py checks the last one


def run(script, folder, monkeypatch, *more):
    monkeypatch.chdir(folder)
    for module, arguments in script:
        if module == "experiments.train":
            monkeypatch.setattr(sys, "argv", ["train", *arguments, "track=off", "progress=false", *more])
            train.cli()
        elif module == "experiments.compare":
            assert compare.main(arguments) == 0


@pytest.mark.parametrize("all_seeds", [False, slow_unless(False, True)])
def test_the_tuning_of_the_guide_gives_good_models(all_seeds, tmp_path, monkeypatch, capsys):
    rates = "optimizer.lr=0.4,0.8"  # its grid goes on to rates that are too high
    run(TUNING, tmp_path, monkeypatch, rates, *() if all_seeds else ("seed=0",))
    assert check_records(tmp_path)
    assert "warning" not in "".join(capsys.readouterr())


@pytest.mark.slow
def test_the_best_rates_lie_inside_the_grid(tmp_path, monkeypatch, capsys):
    run(TUNING, tmp_path, monkeypatch, "evaluate_every=300")
    best = dict(re.findall(r"^(a?dpsgd) .* ([\d.]+)$", capsys.readouterr().out, re.MULTILINE))
    assert "D-PSGD does best at {dpsgd}, and AD-PSGD at {adpsgd}.".format(**best) in GUIDE
    (grid,) = (word for word in TUNING[0][1] if word.startswith("optimizer.lr="))
    assert set(best.values()) <= set(grid.split(",")[1:-1])


def find_stale_lines(shown, printed):
    """The lines of a run's summary that the output lacks. Real seconds may differ freely. Another processor adds in another
    order, so an accuracy may move by three points, and another metric by a third."""
    shown, printed = (re.sub(r"[\d.]+ s of training", "", text).splitlines() for text in (shown, printed))
    metrics = dict(line.split() for line in printed if len(line.split()) == 2)
    stale = [] if shown[0] in printed else shown[:1]
    for line in shown[1:]:
        name, value = line.split()
        tolerance = 0.03 if name.endswith("accuracy") else float(value) / 3 + 1e-6
        if name not in metrics or abs(float(metrics[name]) - float(value)) > tolerance:
            stale.append(line)
    return stale


def test_the_first_command_prints_the_summary(tmp_path, monkeypatch, capsys):
    run(FIRST, tmp_path, monkeypatch)
    assert check_records(tmp_path) == 1
    printed = "".join(capsys.readouterr())
    assert "warning" not in printed
    assert not find_stale_lines(SUMMARY, printed), printed


def test_check_detects_stale_summary():
    shown = "round 300, 23 MB, 5 s of training\neval/accuracy 0.95\neval/loss 0.15"
    assert not find_stale_lines(shown, shown.replace("5 s", "9.1 s").replace("0.95", "0.94"))
    assert len(find_stale_lines(shown, "round 300, 46 MB, 5 s of training\neval/accuracy 0.9")) == 3


def find_stale_cells(shown, printed):
    """The cells of a table that are not those of the output. Another processor adds in another order, which training amplifies,
    so a mean may move by two of its standard errors, and these by a factor of three."""
    stale = []
    cells = [re.split(r" {2,}|\n", text.strip()) for text in (shown, printed)]
    for ours, theirs in zip(*cells):
        if numbers := re.fullmatch(r"([\d.]+) ± ([\d.]+)", ours):
            (mean, error), (new_mean, new_error) = map(float, numbers.groups()), map(float, theirs.split(" ± "))
            is_true = abs(new_mean - mean) <= 2 * error and error / 3 <= new_error <= 3 * error
        else:
            is_true = ours == theirs
        if not is_true:
            stale.append(ours)
    return stale


def test_the_sweep_prints_the_table(tmp_path, monkeypatch, capsys):
    """docs/figures/demo.png is the figure of the same commands: copy runs/latest/compare.png when the table changes."""
    run(SWEEP[:1], tmp_path, monkeypatch, "evaluate_workers=false", "evaluate_every=300")  # the table has only the end
    assert check_records(tmp_path) == 20
    assert "warning" not in "".join(capsys.readouterr())
    run(SWEEP[1:], tmp_path, monkeypatch)
    printed = capsys.readouterr().out
    *table, shared, of_adpsgd, of_one_row = TABLE.splitlines()
    assert not find_stale_cells("\n".join(table), printed), printed
    assert re.fullmatch(".*".join(map(re.escape, shared.split("…"))), printed.splitlines()[len(table)])
    assert printed.splitlines()[-3:-1] == [of_adpsgd, of_one_row]  # the last line says where the figure is


@pytest.mark.integration
def test_the_python_examples_print_their_results_without_a_warning(tmp_path, monkeypatch, capsys, caplog):
    monkeypatch.chdir(tmp_path)
    single, sweep, *_ = blocks(page(README), "python")
    exec(single, names := {"__name__": "__main__"})
    assert float(capsys.readouterr().out) == pytest.approx(float(single.rpartition("#")[2]), abs=0.01)
    exec(sweep, names)
    printed = capsys.readouterr().out
    assert not find_stale_cells(GRAPHS, printed), printed
    assert len(printed.splitlines()) == len(GRAPHS.splitlines()) + 3  # the legend, the verdict and the setup
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


def test_check_detects_stale_table_cells():
    shown = "recipe  accuracy  MB\ndpsgd  0.954 ± 0.004  23*"
    assert not find_stale_cells(shown, shown.replace("0.954", "0.950"))
    assert find_stale_cells(shown, shown.replace("0.954", "0.940").replace("*", "")) == ["0.954 ± 0.004", "23*"]


def test_demo_uses_the_readme_sweep_options():
    assert set(SWEEP[0][1]) - {"-m"} <= set(demo.SWEEP)


def test_check_detects_undertrained_model(tmp_path, monkeypatch):
    run([("experiments.train", ["rounds=25"])], tmp_path, monkeypatch)
    with pytest.raises(AssertionError, match="rounds=25"):
        check_records(tmp_path)
