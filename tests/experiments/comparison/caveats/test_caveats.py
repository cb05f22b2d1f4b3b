"""Every reason to doubt a row travels from its search and its runs to the table."""

import csv
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from experiments import train, tune
from experiments.compare import compare, main
from experiments.comparison.tables.table import best
from experiments.record import records, writing
from experiments.record.diagnostics.notes import Note
from experiments.record.provenance.search_origin import Search, read_search
from gossip.utils.caveat import Caveat
from tests.support.comparisons import config

ACCURACY = "eval/average/accuracy"
DOUBT = Note(Caveat("a long story", "a <doubt>"))


def write(root, name, seeds=(0, 1, 2), notes=(), header=None, settings=None, gain=0.0, **status):
    for seed in seeds:
        fields = writing.make_header(config(seed, name) | (settings or {})) | (header or {})
        with writing.Writer(root / name / str(seed), fields, planned=1, **status) as record:
            record.store_notes(notes)
            record.log({"round": 1, "simulated": 1.0, "seconds": 1.0, ACCURACY: 0.5 + gain * (1 + seed / 99)})


def list_notes(folder, words, **options):
    return [note for note in compare(folder, figure=False, **options).notes if words in note]


def test_a_caveat_is_shown_once_with_its_rows_in_every_format(tmp_path, capsys):
    write(tmp_path, "A", notes=[DOUBT])
    write(tmp_path, "B", notes=[DOUBT])
    write(tmp_path, "C", notes=[Note("no doubt")])
    write(tmp_path, "D", seeds=[0], notes=[DOUBT])
    write(tmp_path, "D", seeds=[1, 2])
    expected = ["A, B: a <doubt>", "D: a <doubt> (1 of 3 runs)"]
    assert list_notes(tmp_path, "doubt") == list_notes(tmp_path, "doubt", columns="n") == expected
    for format in ("text", "markdown", "latex"):
        assert main([str(tmp_path), f"format={format}", "out=null", f"html={tmp_path}/page.html"], print) == 0
        assert capsys.readouterr().out.count("note: A, B: a ") == 1
    assert "A, B: a &lt;doubt&gt;" in (tmp_path / "page.html").read_text()
    rows = csv.DictReader(compare(tmp_path, figure=False).table("csv").splitlines())
    assert [row["caveats"] for row in rows][1:3] == ["a <doubt>", ""]


@pytest.mark.parametrize("columns", [None, "n"])
def test_a_table_from_python_has_its_caveats(tmp_path, columns):
    write(tmp_path, "A", notes=[DOUBT])
    write(tmp_path, "B")
    result = compare(tmp_path, columns=columns, figure=False)
    comment, table = result.table("latex").split("\n", 1)
    assert comment.startswith("% note: A")
    assert comment.endswith(": a <doubt>")
    assert "doubt" not in table
    assert result.table("markdown").endswith(": a &lt;doubt&gt;")
    assert str(result).count("doubt") == 1


def test_records_of_format_8_get_their_caveats_and_gradient_counts(tmp_path):
    write(tmp_path, "ADPSGD", notes=[Note("they were waiting for replies. Do this")], header={"format": 8})
    write(tmp_path, "DFedSAM", header={"format": 8})
    assert list_notes(tmp_path, "replies") == ["ADPSGD: they were waiting for replies"]
    assert list_notes(tmp_path, "DFedSAM: a step computes 2 gradients", x="simulated")


@pytest.mark.parametrize(
    ("x", "settings", "ending"),
    [
        ("round", {}, None),
        ("simulated", {}, "(cost.all_gradients=true counts all)"),
        ("round", {"budget": "simulated:1"}, "(cost.all_gradients=true counts all)"),
        ("simulated", {"cost": {"all_gradients": True}}, "counts them all"),
        ("seconds", {}, "counts them all"),
    ],
)
def test_unequal_gradient_counts_are_a_caveat_of_times_only(tmp_path, x, settings, ending):
    write(tmp_path, "One", settings={"cost": {"all_gradients": False}} | settings, gradients_per_step=1)
    write(tmp_path, "Three", settings={"cost": {"all_gradients": False}} | settings, gradients_per_step=3)
    notes = list_notes(tmp_path, "gradients", x=x, by="algorithm")
    assert len(notes) == bool(ending)
    assert all(note.startswith("Three: a step computes 3 gradients") and note.endswith(ending) for note in notes)
    columns = compare(tmp_path, x=x, by="algorithm", figure=False).rows[0]._columns
    is_unranked = any("no simulated time" in column.reason for column in columns.values())
    assert is_unranked == ("all_gradients=true" in (ending or ""))


def test_unequal_searches_are_named_and_a_tuned_batch_size_is_judged(tmp_path):
    for name, count in {"A": 18, "B": 16, "C": 6}.items():
        search = {"configurations": count, "keys": ["batch"]}
        write(tmp_path, name, header={"search": search}, settings={"batch": count}, gain=count / 100)
    write(tmp_path, "D", settings={"batch": 1})
    assert list_notes(tmp_path, "configurations", by="algorithm") == [
        "C: tuned over only 6 configurations, while another row is the best of 18",
        "D: no tuning is recorded, while another row is the best of 18 configurations",
    ]
    assert best(compare(tmp_path, by="algorithm", figure=False).rows, ACCURACY) == {0}


def test_the_comments_of_a_recipe_add_no_option_and_survive_other_line_endings(tmp_path):
    text = Search(["a", "b"], 7, ["γ\n- n=2"]).format_comments() + "- a=1\n"
    assert yaml.safe_load(text) == ["a=1"]
    (tmp_path / "r.yaml").write_text(text, encoding="utf-8-sig", newline="\r\n")
    assert read_search(tmp_path / "r.yaml") == (["a", "b"], 7, ["γ - n=2"])


@pytest.mark.integration
def test_the_table_of_tuned_recipes_has_the_caveats_of_searches_and_runs(tmp_path, monkeypatch):
    def search(*words):
        said = []
        common = ["task=quadratic", "n=4", "rounds=12", "cost=wan", "jobs=1", "halving=false", "out=tuned"]
        assert tune.main([*common, *words], said.append) == 0
        return "\n".join(said)

    def command(*words):
        monkeypatch.setattr("sys.argv", ["train", *words, "track=off", "progress=false"])
        train.cli()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tune, "figure", Mock())
    for _ in range(2):  # the second time from the stored trials
        said = search("algorithm=adpsgd,dfedsam", "over={optimizer.lr: [0.05]}")
        assert said.count("warning: algorithm=adpsgd: the simulated workers waited for replies") == 1
    assert "stability limit" in search(
        "algorithm=choco", "compressor=topk", "over={algorithm.gamma: [1.0]}", "out=other"
    )
    search("algorithm=allreduce", "rounds=40", "over={optimizer.lr: [0.001, 0.05, 1.7]}")
    shutil.move("tuned/all.yaml", "moved.yaml")
    recipes = "recipe=tuned/algorithm-adpsgd.yaml,tuned/algorithm-dfedsam.yaml,other/all.yaml"
    command("-m", recipes, "hydra/launcher=basic", "hydra.sweep.dir=final/sweep")
    command("recipe=moved.yaml", "rounds=12", "hydra.run.dir=final/single")
    notes = "\n".join(compare("final", x="simulated", by="algorithm", figure=False).notes)
    for caveat in (
        "adpsgd: the simulated workers waited",
        "dfedsam: a step computes 2 gradients",
        "choco: algorithm.gamma is beyond the stability limit",
        "allreduce: the stress test lowered optimizer.lr from 1.7 to 0.05",
        "allreduce: the recipe was tuned with rounds=40,",
        "which the run has changed",
        "only 1 configuration, while another row is the best of 3",
    ):
        assert notes.count(caveat) == 1, notes
    assert records.read(Path("final/single")).header["search"] == {"configurations": 3, "keys": ["optimizer.lr"]}
