"""The tutorials work as they stand: their commands and their code are run."""

import os
import re
import shlex
import sys
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import gossip
from experiments import compare, export, train
from experiments.data import __main__ as data
from experiments.record import records
from tests.support import configs, launch, values
from tests.support.guides import blocks, page, ran

TEXT = {name: page(f"tutorials/{name}.md") for name in ("own-data", "pretrained")}


def test_csv_tutorial_trains_and_writes_a_figure(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    first, look, keep = blocks(TEXT["own-data"], "bash")
    install, write, sweep, figure = [shlex.split(line) for line in first.splitlines()]
    assert install == ["pip", "install", ".[lab]"]
    assert write[:2] == ["python", "-c"]
    exec(write[2], {})
    assert sweep[:2] == ["gossip-sgd", "train"]
    monkeypatch.setattr(sys, "argv", ["train", *sweep[2:], "track=off", "progress=false"])
    train.cli()
    found = [records.read(path) for path in records.find(tmp_path / "runs")]
    assert [run.complete for run in found] == [True] * 3
    assert all(run.rows[-1][f"eval/{model}/accuracy"] > 0.95 for run in found for model in ("average", "mean"))
    assert compare.main(figure[2:]) == 0
    assert (tmp_path / "runs" / "latest" / "compare.png").exists()
    assert data.main(shlex.split(look)[2:]) == 0
    said = capsys.readouterr().out
    assert re.findall(r"^(\w+) +1 +[01]", said, re.MULTILINE) == ["dpsgd", "exact_diffusion", "choco"]
    assert (tmp_path / "split.png").exists()
    run, exporting = map(shlex.split, keep.splitlines())
    monkeypatch.setattr(sys, "argv", ["train", *run[2:], "rounds=5", "track=off", "progress=false"])
    train.cli()
    assert export.main(exporting[2:]) == 0
    assert torch.load(tmp_path / "model.pt")


@pytest.mark.parametrize(
    ("average", "words"), [("fastest", "takes {:.0f} seconds here"), ("ring", "and {:.0f} otherwise")]
)
def test_stated_time_of_the_all_reduce_is_that_of_600_rounds(average, words, tmp_path):
    options = ["recipe=allreduce", "cost=wan", f"cost.average={average}", "rounds=6", "track=off", "progress=false"]
    train.run(configs.config(*options), tmp_path)
    seconds = 100 * records.read(tmp_path).rows[-1]["simulated"]
    assert words.format(seconds) in page("tutorials/three-methods.md")


def test_custom_model_tutorial_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = blocks(TEXT["own-data"])[0]
    *lines, last = code.replace('"rounds": 1000', '"rounds": 60, "progress": False').splitlines()
    names, _ = ran("\n".join(lines))
    html = eval(last, names)._repr_html_()
    assert html.count("<tr>") == 4
    assert [run.status for run in names["runs"]] == ["done"] * 3
    for expression in re.findall(r"^\| `(runs.*?)` \|", TEXT["own-data"], re.MULTILINE):
        assert eval(expression, names) is not None
    grid = blocks(TEXT["own-data"])[1].replace("rounds=300, n_jobs=-1", "rounds=1, progress=False")
    *lines, last = grid.replace("range(3)", "range(1)").splitlines()
    exec("\n".join(lines), names)
    rows = eval(last, names).rows
    names["plt"].close(names["figure"])
    assert len(rows) == 4
    assert names["left"].lines
    assert names["right"].lines

    exec(code.partition("choco =")[0], names)  # the next day's data and model
    more = blocks(TEXT["own-data"])[2].replace("rounds=300", "rounds=1, progress=False")
    exec(more.replace("range(5)", "range(2)"), names)
    assert [row["runs"] for row in eval("experiments.compare(study, tuned='lr', figure=False)", names).rows] == [2] * 4
    assert set(eval("experiments.load(study)", names)["optimizer.lr"]) == {0.1, 0.3}

    exec(blocks(TEXT["own-data"])[3].replace("rounds=300", "rounds=1, progress=False"), names)
    assert "dpsgd unlike" in str(names["rings"])

    exec(blocks(TEXT["own-data"])[4].replace("alpha=", "rounds=1, progress=False, alpha="), names)
    assert 0 < names["run"]["eval/average/fit"] < 1

    *lines, last = blocks(TEXT["own-data"])[5].replace("rounds=300", "rounds=1, progress=False").splitlines()
    exec("\n".join(lines), names)
    (row,) = eval(last, names).rows
    best = max(names["grid"], key=lambda run: run["eval/average/val_accuracy"])
    assert row["eval/average/accuracy"].mean == best["eval/average/accuracy"]


def test_custom_model_with_compression_matches_dpsgd_accuracy(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    code = blocks(TEXT["own-data"])[0]
    *lines, _ = code.replace('"exact_diffusion", ', "").replace('"lr"', '"progress": False, "lr"').splitlines()
    exact, compressed = ran("\n".join(lines))[0]["runs"]
    for key in ("eval/average/accuracy", "eval/mean/accuracy"):
        assert compressed[key] > max(0.85, exact[key] - 0.02)
    assert "Compressed gossip is not keeping" not in caplog.text


class Pretrained(nn.Module):
    """A text classifier with the interface of transformers."""

    config = SimpleNamespace(pad_token_id=0)

    def __init__(self):
        super().__init__()
        self.distilbert, self.classifier = nn.Embedding(9, 4, padding_idx=0), nn.Linear(4, 2)
        self.dropout = nn.Dropout(0.1)

    @classmethod
    def from_pretrained(cls, name, num_labels):
        return cls().eval()  # as transformers does

    def forward(self, input_ids, attention_mask, labels=None):
        words = self.distilbert(input_ids) * attention_mask[..., None]
        logits = self.classifier(self.dropout(words).sum(1) / attention_mask.sum(1, keepdim=True))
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


TRANSFORMERS = SimpleNamespace(AutoModelForSequenceClassification=Pretrained, AutoTokenizer=Tokens)


def pretrained_block(words):
    return next(code for code in blocks(TEXT["pretrained"]) if words in code)


def write_texts(folder, rows):
    lines = ["a good film,1", "a terrible film indeed,0"] * rows
    (folder / "texts.csv").write_text("\n".join(["text,label", *lines[:rows]]))


def _fine_tune(rank, size, store, folder):
    os.chdir(folder)
    sys.modules["transformers"] = TRANSFORMERS
    gossip.connect(rank, size, store)
    names, _ = ran("__name__ = '__main__'", pretrained_block("DataLoader"))
    return names["optimizer"].rounds, names["model"].classifier.bias.detach().clone()


@pytest.mark.parametrize(("rows", "batches"), [(63, 2), (65, 3)])
def test_ranks_with_uneven_data_save_their_average(tmp_path, rows, batches):
    write_texts(tmp_path, rows)
    rounds, biases = zip(*values(launch(_fine_tune, 2, tmp_path, tmp_path)))
    assert rounds == (batches, batches)
    assert torch.allclose(torch.load(tmp_path / "tuned")["classifier.bias"], sum(biases) / 2)


def test_a_pretrained_model_is_simulated_with_dropout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "transformers", TRANSFORMERS)
    write_texts(tmp_path, 100)
    code = pretrained_block("experiments.run").replace("lr=1e-3", "lr=0.1, progress=False")
    names, _ = ran(code)
    without, _ = ran(code.replace("run = ", "model.dropout.p = 0.0\nrun = "))
    assert not torch.allclose(names["run"].models, without["run"].models, atol=1e-3)
    assert names["run"]["eval/average/accuracy"] == 1
    assert names["run"].models.shape == (8, 10)  # the embedding is frozen


@pytest.mark.parametrize(
    ("group", "column"), [("task", "`task.path` is"), ("partition", "how the samples are divided")]
)
def test_tables_list_only_existing_configs(group, column):
    table = (
        (page("reference/input-files.md") + page("reference/datasets.md"))
        .partition(f"| {group} | {column} |")[2]
        .partition("\n\n")[0]
    )
    named = set(re.findall(r"`(\w+)`", "\n".join(line.split("|")[1] for line in table.splitlines()[2:])))
    assert len(named) >= 5
    assert named <= {p.stem for p in (train.CONF / group).glob("*.yaml")}
