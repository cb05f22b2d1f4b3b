"""`gossip-sgd studies`: published results beside ours (experiments/studies/published)."""

import math
from functools import partial

import pytest
import torch

from experiments.studies import __main__ as command
from experiments.studies.published import designed_graphs, epfl_simulator, heterogeneity, robustness, spectra
from experiments.studies.published.claim import Claim, checked
from experiments.studies.published.low_communication import two_quadratics
from experiments.studies.published.regression import Digits


def test_disagreeing_result_is_reported_with_exit_code_1(capsys, monkeypatch):
    claims = [Claim("paper", "ring", "gap", 2.0, partial(float, value), 0.1) for value in (2.1, 2.3, math.nan)]
    assert [outcome.agrees for outcome in checked(claims)] == [True, False, False]
    shorter = [
        Claim("paper", "ring", "ms", 2.0, partial(float, value), 0.1, at_most=True) for value in (1.0, 2.3, math.nan)
    ]
    assert [outcome.agrees for outcome in checked(shorter)] == [True, False, False]
    monkeypatch.setattr(robustness, "CLAIMS", claims)
    assert command.main(["robustness"]) == 1
    said = capsys.readouterr().out
    assert "1 of 3 results agree" in said
    assert said.count(" NO ") == 2


def test_unknown_group_error_lists_valid_groups(capsys):
    with pytest.raises(SystemExit):
        command.main(["nonsense"])
    assert "there is no group 'nonsense'. The groups are averaging" in capsys.readouterr().err


def test_cheap_results_of_the_literature_agree():
    cheap = [c for c in (*heterogeneity.CLAIMS, *spectra.CLAIMS) if c.published < 60 and not c.slow]
    cheap = [c for c in cheap if "fastest" not in c.setting]
    assert len(cheap) > 20
    assert [o.claim.setting for o in checked(c for c in cheap if "Epidemic" not in c.source) if not o.agrees] == []


def test_cycle_times_of_designed_graphs_are_those_of_the_literature():
    """Every method on one network; the others are compared by the command."""
    claims = [claim for claim in designed_graphs.CLAIMS if "Géant" in claim.setting and "pairs" not in claim.quantity]
    assert len(claims) == 14
    assert [(o.claim.setting, o.claim.quantity, o.found) for o in checked(claims) if not o.agrees] == []


@pytest.mark.integration
def test_dpsgd_agrees_with_the_results_of_epfls_simulator():
    assert epfl_simulator.make_task(0).test.size == 445
    assert [outcome.agrees for outcome in checked(epfl_simulator.CLAIMS)] == [True] * 4


@pytest.mark.slow
def test_all_fast_results_agree(capsys):
    assert command.main(["--fast", "--markdown"]) == 0
    assert len(capsys.readouterr().out.splitlines()) > 80


def test_origin_column_separates_project_reference_values_from_published_ones(capsys, monkeypatch):
    monkeypatch.setattr(robustness, "CLAIMS", robustness.CLAIMS[:1])
    assert command.main(["robustness", "--markdown"]) == 0
    assert "| own specification |" in capsys.readouterr().out
    assert {claim.origin for claim in designed_graphs.CLAIMS} == {"paper", "authors' code"}


@pytest.mark.parametrize(
    ("rows", "arguments", "code", "reason"),
    [
        (0, ["choco"], 2, "cannot be downloaded"),
        (0, [], 0, "gossip-sgd studies choco downloads it"),
        (5, ["choco"], 2, "have 10 and 10"),
        (0, ["choco", "--fast"], 0, ""),
    ],
)
def test_gaps_of_the_choco_paper_agree_even_without_a_whole_a9a(
    tmp_path, monkeypatch, capsys, rows, arguments, code, reason
):
    for name, value in {"GOSSIP_DATA": tmp_path, "XDG_CACHE_HOME": tmp_path, "GOSSIP_OFFLINE": 1}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(command, "NAMES", ["choco"])
    if rows:
        (tmp_path / "a9a").mkdir()
        for name in ("a9a", "a9a.t"):
            (tmp_path / "a9a" / name).write_text("+1 1:1\n-1 2:1\n" * rows)
    assert command.main(arguments) == code
    said = capsys.readouterr().out
    assert "9 of 9 results agree" in said
    assert "Expected values from: paper 9\n" in said
    assert reason in said
    assert ("did not run" in said) == bool(reason)


def test_problems_give_all_gradients_without_a_tensor_of_workers():
    assert two_quadratics(torch.zeros(2, 1), None, 0).tolist() == [[-1], [3]]
    ones, x = torch.ones(2, 1, 1), torch.zeros(2, 1)
    assert heterogeneity.Quadratics(ones, 3 * ones).gradient(x, None, 0).tolist() == [[-3], [-3]]
    assert Digits(ones, ones[0].expand(2, 1), 2).gradient(x, None, 0).tolist() == [[-0.5], [-0.5]]
