"""The tutorials work as they stand: their commands and their code are run, their links lead somewhere."""

import os
import re
import shlex
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from sklearn.datasets import load_wine
from torch import nn
from torch.nn.functional import cross_entropy

import experiments
import gossip
from experiments import compare, train
from experiments.data import __main__ as data
from experiments.record import records
from tests.support.guides import blocks, ran

TUTORIALS = Path(experiments.__file__).parent / "tutorials"
TEXT = {path.stem: path.read_text(encoding="utf-8") for path in TUTORIALS.glob("*.md")}


def test_their_links_lead_somewhere():
    for text in TEXT.values():
        assert all((TUTORIALS / path).exists() for path in re.findall(r"\]\(([^)#]+)\)", text))


def test_a_table_of_ones_own_is_three_commands_from_a_figure(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    wine = load_wine(as_frame=True).frame.rename(columns={"target": "label"})
    wine.assign(label=wine["label"].map({0: "a", 1: "b", 2: "c"})).to_csv("data.csv", index=False)
    first, look = blocks(TEXT["own_data"], "bash")
    install, sweep, figure = [shlex.split(line) for line in first.splitlines()]
    assert install == ["pip", "install", ".[lab]"]
    assert sweep[:3] == ["python", "-m", "experiments.train"]
    monkeypatch.setattr(sys, "argv", ["train", *sweep[3:], "rounds=50", "track=off", "progress=false"])
    train.cli()
    found = [records.read(path) for path in records.find(tmp_path / "runs")]
    assert [run.complete for run in found] == [True] * 3
    assert all(run.rows[-1]["eval/average/accuracy"] > 0.8 for run in found)
    assert compare.main(figure[3:]) == 0
    assert (tmp_path / "runs" / "latest" / "compare.png").exists()
    assert data.main(shlex.split(look)[3:]) == 0
    said = capsys.readouterr().out
    shown = re.findall(r"^(\w+) +1 ", blocks(TEXT["own_data"], "text")[0], re.MULTILINE)
    assert shown == re.findall(r"^(\w+) +1 +[01]", said, re.MULTILINE) == ["dpsgd", "exact_diffusion", "choco"]
    assert (tmp_path / "split.png").exists()


def test_own_model_and_arrays_train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (code,) = blocks(TEXT["own_model"])
    *lines, last = code.replace('"rounds": 1000', '"rounds": 60, "progress": False').splitlines()
    names, _ = ran("\n".join(lines))
    page = eval(last, names)._repr_html_()
    assert page.count("<tr>") == 4
    assert [run.status for run in names["runs"]] == ["done"] * 3
    for expression in re.findall(r"^\| `(runs.*?)` \|", TEXT["own_model"], re.MULTILINE):
        assert eval(expression, names) is not None


class Pretrained(nn.Module):
    """A text classifier with the interface of transformers."""

    config = SimpleNamespace(pad_token_id=0)

    def __init__(self):
        super().__init__()
        self.distilbert, self.classifier = nn.Embedding(9, 4, padding_idx=0), nn.Linear(4, 2)

    @classmethod
    def from_pretrained(cls, name, num_labels):
        return cls()

    def forward(self, input_ids, attention_mask, labels=None):
        words = self.distilbert(input_ids) * attention_mask[..., None]
        logits = self.classifier(words.sum(1) / attention_mask.sum(1, keepdim=True))
        return SimpleNamespace(logits=logits, loss=None if labels is None else cross_entropy(logits, labels))

    def save_pretrained(self, folder):
        torch.save(self.state_dict(), folder)


class Tokens(dict):
    """The lengths of words, with 0 for padding."""

    __getattr__ = dict.__getitem__

    @classmethod
    def from_pretrained(cls, name):
        return lambda texts, **options: cls.of([torch.tensor([*map(len, text.split())]) for text in texts])

    @classmethod
    def of(cls, rows):
        tokens = nn.utils.rnn.pad_sequence(rows, batch_first=True)
        return cls(input_ids=tokens, attention_mask=(tokens != 0).long())


def test_a_pretrained_model_is_tuned_by_processes_and_in_a_simulation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    transformers = SimpleNamespace(AutoModelForSequenceClassification=Pretrained, AutoTokenizer=Tokens)
    monkeypatch.setitem(sys.modules, "transformers", transformers)
    (tmp_path / "texts.csv").write_text("text,label\n" + "a good film,1\na terrible film indeed,0\n" * 50)
    connect = gossip.connect
    monkeypatch.setattr(gossip, "connect", lambda: connect(0, 1, f"file://{tmp_path / 'store'}"))
    alone, environment, simulated = blocks(TEXT["pretrained"])
    names, _ = ran(alone)
    assert names["optimizer"].rounds == 6
    assert torch.equal(torch.load("tuned")["classifier.bias"], names["model"].classifier.bias)
    for variable in ("LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.setenv(variable, "0")
    ran(environment)
    assert not {"LOCAL_RANK", "WORLD_SIZE"} & set(os.environ)
    gossip.disconnect()
    names, _ = ran(simulated.replace("lr=1e-3", "lr=0.1, progress=False"))
    assert names["run"]["eval/average/accuracy"] == 1
    assert names["run"].models.shape == (8, 10)  # the embedding is frozen


@pytest.mark.parametrize(
    ("group", "column"), [("task", "`task.path` is"), ("partition", "the workers' data differ in")]
)
def test_the_tables_name_what_there_is(group, column):
    table = TEXT["own_data"].partition(f"| {group} | {column} |")[2].partition("\n\n")[0]
    named = set(re.findall(r"`(\w+)`", "\n".join(line.split("|")[1] for line in table.splitlines()[2:])))
    assert len(named) >= 5
    assert named <= {p.stem for p in (train.CONF / group).glob("*.yaml")}
