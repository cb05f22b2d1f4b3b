"""The user's names and percent reach the table, the figure and the page, and a name stays text everywhere."""

import csv
import io
import re
import shutil
import subprocess

import pytest

from experiments import compare as command
from experiments.compare import compare
from experiments.comparison.html_page import page
from experiments.comparison.names import read_names
from tests.support import PATIENCE
from tests.support.comparisons import ACCURACY, read_cells, read_data, setting, write, write_skews

NAMES = {"diffusion": "D²", "tracking": "Gradient tracking", "dpsgd": "D-PSGD", "partition.alpha": "α"}
NAMES |= {"algorithm": "Method", "eval/accuracy": "Top-1/test"}
ODD = r"[a] <b>$x_1$</b> & \input{x} 5% #1 | Ω≤"


@pytest.fixture(scope="module")
def skews(tmp_path_factory):
    return write_skews(tmp_path_factory.mktemp("skews"))


@pytest.mark.integration
def test_names_rename_and_order_rows_columns_and_metrics(skews):
    names = {"eval/mean/accuracy": "Workers", **NAMES, "partition.alpha=1e-2": "extreme", 0.1: "high"}
    result = compare(
        skews, y=[ACCURACY, "eval/mean/accuracy"], columns="partition.alpha", names=names, baseline="dpsgd"
    )
    lines = read_cells(result)
    assert lines[:2] == [["Workers"], ["Method", "extreme", "α = high", "α = 1"]]
    assert [line[0] for line in lines[2:7]] == ["D²", "Gradient tracking", "D-PSGD", "", "Top-1/test"]
    assert lines[8][:2] == ["D²", "0.610 ± 0.006"]
    assert result.rows[0]["difference"].mean == pytest.approx(0.1)  # of the first y, whatever its place
    assert [text.get_text() for text in result.figure.legends[0].texts] == ["D²", "Gradient tracking", "D-PSGD"]
    assert [axes.get_ylabel() for axes in result.figure.axes[::3]] == ["Workers", "Top-1/test"]
    assert not any(note.startswith("names=") for note in result.notes)


@pytest.mark.integration
def test_a_plain_table_has_the_names_in_every_format(skews):
    result = compare(skews, by="algorithm,partition.alpha", names=NAMES, baseline="D-PSGD α = 1")
    assert [row["label"] for row in result.rows[2:4]] == ["D² α = 0.01", "Gradient tracking α = 1"]
    for shown in (*map(result.table, ("text", "markdown", "csv", "latex")), result._repr_html_(), page(result)):
        assert "Top-1/test" in shown
        assert "Gradient tracking" in shown
    assert r"Method, $\alpha$ & runs" in result.table("latex")
    assert read_data(page(result))["titles"] == {ACCURACY: "Top-1/test"}
    assert result.figure.axes[0].lines[-1].get_color() == "#0072B2"  # D-PSGD keeps its colour


@pytest.mark.integration
def test_unused_name_adds_a_note_and_duplicate_name_raises(skews):
    note = compare(skews, columns="partition.alpha", names={"dspgd": "D-PSGD"}, figure=False).notes[-1]
    assert note.startswith(
        "names= lists dspgd, which the table does not have. You can rename: algorithm, partition.alpha"
    )
    with pytest.raises(ValueError, match="renames both Tracking and DPSGD to 'DPSGD'"):
        compare(skews, columns="partition.alpha", names={"tracking": "DPSGD"})


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("{a:b,c.py:C:d}", {"a": "b", "c.py:C": "d"}),
        ("{c.py:C: Ours: tuned, n=8: no,}", {"c.py:C": "Ours: tuned", "n=8": "no"}),
        ("""{a: Nesterov's #1, 'b, c': "d, (e"}""", {"a": "Nesterov's #1", "b, c": "d, (e"}),
        ("{}", {}),
    ],
)
def test_read_names_parses_colons_commas_and_quotes(text, names):
    assert read_names(text) == names


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["names={dpsgd:", "D-PSGD}"], "In a shell, put quotes around it"),
        (["names=dpsgd:a", "names=choco:b"], "the shell split it at its commas"),
        (["names={dpsgd: a, b}"], "incomplete entry 'b'"),
        (["names={dpsgd: a, DPSGD: b}"], "lists DPSGD twice"),
        (["names={dpsgd: (a, choco: b}"], "bracket that is not closed"),
        ([f"names={{dpsgd: {'a' * 121}}}"], "the limit is 120"),
        (["percent=yes"], "percent must be true or false, got 'yes'"),
        (["percent=true", "target=90"], "Use target=0.9."),
    ],
)
def test_invalid_names_or_percent_print_an_error(skews, capsys, arguments, words):
    assert command.main([str(skews), *arguments]) == 2
    assert words in capsys.readouterr().err


@pytest.mark.integration
def test_custom_names_are_escaped_in_tables_and_figures(skews):
    names = {"dpsgd": f"={ODD}", "partition.alpha": ODD, ACCURACY: ODD, "algorithm": ODD}
    for columns in (None, "partition.alpha"):
        result = compare(skews, columns=columns, names=names, baseline="dpsgd" if columns else None)
        for shown in (result._repr_html_(), page(result), result.table("markdown")):
            assert "<b>$x" not in shown
        assert r"\input" not in result.table("latex")
        assert result.table("csv").splitlines()[1].startswith("'=")
        assert r"\$x_1\$" in result.figure.legends[0].texts[0].get_text()


@pytest.mark.integration
def test_percent_converts_accuracies_and_nothing_else(skews):
    options = {"y": [ACCURACY, "eval/average/loss"], "target": 0.4, "baseline": "dpsgd", "columns": "partition.alpha"}
    plain, result = compare(skews, **options, figure=False), compare(skews, **options, percent=True)
    for before, row in zip(plain.rows[3:], result.rows[3:], strict=True):
        for key, factor in ((ACCURACY, 100), ("difference", 100), ("eval/average/loss", 1)):
            assert row[key].mean == pytest.approx(factor * before[key].mean)
        assert row["round to 40"].mean == pytest.approx(before["round to 0.4"].mean)
    lines = read_cells(result)
    assert lines[2] == ["DPSGD", "96.0 ± 0.6", "86.0 ± 0.6", "51.0 ± 0.6"]
    for title in ("accuracy of the averaged model (%)", "round to 40 %", "difference from DPSGD (percentage points)"):
        assert [title] in lines
    first = result.figure.axes[0]
    assert first.get_ylabel().endswith("(%)")
    assert [first.lines[0].get_ydata()[-1], first.lines[-1].get_ydata()[0]] == pytest.approx([96, 40])
    line = next(csv.DictReader(io.StringIO(compare(skews, percent=True, figure=False).table("csv"))))
    assert float(line[f"{ACCURACY} (%)"]) == pytest.approx(96)


@pytest.mark.integration
def test_percent_leaves_percent_values_unchanged(tmp_path):
    write(tmp_path, setting(), gain=90)
    result = compare(tmp_path, percent=True, figure=False)
    assert result.rows[0][ACCURACY].mean == pytest.approx(90.8)
    assert result.notes[0].startswith("percent=true changes nothing")


@pytest.mark.integration
def test_the_page_has_the_headings_of_the_text_table(skews):
    assert "<button>accuracy of the averaged model</button>" in page(compare(skews, figure=False))


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex on PATH")
def test_the_tables_compile_and_fit_into_a_column(skews, tmp_path):
    options = {"names": NAMES, "percent": True, "figure": False}
    fitting = [
        compare(skews, columns="partition.alpha", **options),
        compare(skews, columns="partition.alpha", baseline="dpsgd", interval="bootstrap", target=0.6, **options),
        compare(skews, where={"partition.alpha": 1}, **options),
    ]
    odd = compare(skews, columns="partition.alpha,n", names={"dpsgd": ODD, "n": ODD, ACCURACY: ODD}, figure=False)
    body = "".join(f"\\noindent\n{result.table('latex')}\n\n" for result in fitting)
    body += f"\\setbox0\\hbox{{\n{odd.table('latex')}\n}}"
    preamble = r"\documentclass[twocolumn]{article}\usepackage{booktabs}\setlength{\textwidth}{6.75in}"
    (tmp_path / "paper.tex").write_text(f"{preamble}\\begin{{document}}\n{body}\\end{{document}}", encoding="utf-8")
    words = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"]
    log = subprocess.run(words, cwd=tmp_path, capture_output=True, timeout=PATIENCE, check=True).stdout
    assert not re.findall(rb"Overfull.*", log)
