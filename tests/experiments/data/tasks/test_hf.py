"""task=hf and the models of other libraries, on small local data sets and without the Hub."""

import sys
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hydra.errors import InstantiationException
from PIL import Image
from torch import nn

from experiments._migrations import former_defaults
from experiments._migrations.upgrade import upgrade_config
from experiments.config.options import make_config
from experiments.data.models import libraries
from experiments.data.models.factories import maker
from experiments.data.partition.feature_skew import by_column
from experiments.data.tasks import hf
from experiments.data.text.encoding import encode
from experiments.runners import trainer
from experiments.runners.building import build
from tests.support.hugging_face import RANDOM, TINY, write_rows
from tests.support.hugging_face import datasets as datasets  # a fixture


@pytest.fixture
def saved(datasets, tmp_path):
    """A set in which the image, the text and the number each tell the label, which its test split hides."""
    label = [0, 1] * 12
    images = [Image.fromarray(np.full((8, 8), 50 + 100 * y, np.uint8)) for y in label]
    columns = {"image": images, "text": ["no", "yes yes"] * 12, "x": [-1.0, 1.0] * 12, "user": [*"aabb"] * 6}
    splits = {
        name: datasets.Dataset.from_dict(columns | {"label": y})
        for name, y in {"train": label, "validation": label, "test": [-1] * 24}.items()
    }
    datasets.DatasetDict(splits).cast_column("label", datasets.ClassLabel(2)).save_to_disk(tmp_path / "set")
    return f"task.path={tmp_path / 'set'}"


def trained(*options):
    common = ["task=hf", "n=2", "batch=6", "partition=iid", "rounds=20", "optimizer=adam", "optimizer.lr=0.03"]
    chosen, rows = make_config([*common, *options]), []
    trainer.train(chosen, build(chosen), rows.append)
    return rows


@pytest.mark.parametrize(
    "options",
    [
        ["task.input=x", "partition=by_column", "partition.column=user", 'task.train="train[:50%]"'],
        ["task.standardise=true", *RANDOM, "task.model.name=vit", "+task.model.patch_size=4"],
        ["task.input=text", *RANDOM, "task.model.name=llama", "validation=0.2"],
    ],
    ids=["numbers", "images", "texts"],
)
def test_each_kind_of_input_is_learned(saved, options):
    assert trained(saved, *options)[-1]["eval/average/accuracy"] == 1


def test_images_that_are_read_batch_by_batch_give_the_same_run(saved, monkeypatch):
    options = [saved, "task.standardise=true", "task.augment=true", "dtype=float64", "rounds=3"]
    held = trained(*options)[-1]["eval/mean/loss"]
    monkeypatch.setattr(hf, "HELD", 0)
    monkeypatch.setattr("experiments.data.supervised.intake.MANY", 0)
    assert trained(*options)[-1]["eval/mean/loss"] == pytest.approx(held)


@pytest.mark.parametrize("pretrained", [False, True])
def test_a_file_of_texts_trains_a_language_model(datasets, tmp_path, pretrained):
    import transformers

    model = ["task.model=lstm", "task.model.width=8"]
    if pretrained:
        transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=384, **TINY)).save_pretrained(
            tmp_path / "model"
        )
        transformers.ByT5Tokenizer().save_pretrained(tmp_path / "model")
        model = [f"task.model=transformers:{tmp_path / 'model'}"]
    (tmp_path / "a.txt").write_text("abcabc\n\n" * 40)
    rows = trained("task.path=text", f"task.data_files={tmp_path / 'a.txt'}", "task.context=8", *model)
    assert rows[-1]["eval/average/perplexity"] < 10 < 200 < rows[0]["eval/average/perplexity"]


def test_wrong_columns_and_splits_are_refused(saved):
    for option, words in {
        "task.input=imag": "is not a column.*Choose from image, text",
        "task.input=[image,x]": "inputs must be one image, one text",
        "task.input=text": "no default model",
        "task.test=test": "some samples have no label",
        "task.train=training": "Unknown split",
    }.items():
        with pytest.raises(InstantiationException, match=words):
            trained(saved, option)


class FixedSize(nn.Module):
    """Like the vision transformers of both libraries."""

    def __init__(self, name, num_classes, image_size=224, img_size=224, **_):
        super().__init__()
        self.image_size, self.patch_embed = min(image_size, img_size), nn.Linear(1, num_classes)
        assert self.image_size % int(name) == 0, "indivisible by the patch size"

    def forward(self, x):
        assert x.shape[-1] == self.image_size
        return self.patch_embed(x.mean((1, 2, 3))[:, None])


@pytest.mark.parametrize("library", ["torchvision", "timm"])
def test_a_vision_transformer_gets_the_size_of_the_images(monkeypatch, library):
    stand_in = SimpleNamespace(create_model=FixedSize, models=SimpleNamespace(get_model=FixedSize))
    monkeypatch.setitem(sys.modules, library, stand_in)
    assert maker(f"{library}:16", (3, 32, 32), 10)()(torch.zeros(2, 3, 32, 32)).shape == (2, 10)
    with pytest.raises(ValueError, match=r"(?s)\(1, 28, 28\) \(indivisible.*smaller patches"):
        maker(f"{library}:16", (784,), 10)()


@pytest.mark.parametrize("library", ["torchvision", "timm"])
def test_a_named_model_gets_the_classes_and_images_of_the_task(monkeypatch, library):
    def make(name, num_classes, in_chans=3, pretrained=False):
        assert (name, pretrained) == ("net", False)
        return nn.Sequential(nn.Conv2d(in_chans, num_classes, 8), nn.Flatten())

    monkeypatch.setitem(
        sys.modules, library, SimpleNamespace(create_model=make, models=SimpleNamespace(get_model=make))
    )
    task = build(make_config([f"task.model={library}", "task.model.name=net", "n=2"])).task
    assert task.layout.shapes[0] == (10, 1 if library == "timm" else 3, 8, 8)
    assert task.gradient(task.initial().repeat(2, 1), torch.arange(2), 0)[0].any()
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ValueError, match=f"pip install {library}"):
        maker(f"{library}:net", (64,), 10)()


def test_class_names_are_in_the_order_of_the_outputs(datasets, tmp_path):
    data = datasets.Dataset.from_dict({"x": [0.0, 1.0] * 10, "label": [0, 1] * 10, "colour": ["red", "blue"] * 10})
    data.cast_column("label", datasets.ClassLabel(names=["yes", "no"])).save_to_disk(tmp_path / "set")
    assert hf.hf(str(tmp_path / "set"), 2, input="x").class_names == ("yes", "no")
    assert hf.hf(str(tmp_path / "set"), 2, input="x", target="colour").class_names == ("blue", "red")


BERT = partial(libraries.transformers, name="bert", pretrained=False, **TINY)
REVIEWS = [(f"Film {k}, très {('poor', 'good')[k % 2]}", ("no", "yes")[k % 2]) for k in range(40)]


def read_samples(task):
    """The (text, class name) of all training and test rows."""
    rows = [list(row.values()) for part in (task.train, task.test) for row in part.dataset]
    return sorted((row[0], task.class_names[row[-1]]) for row in rows)


@pytest.mark.parametrize(
    ("separator", "encoding", "first", "options"),
    [
        (",", "utf-8", "text,label\n", {}),
        ("\t", "utf-8", "text\tlabel\n", {}),
        (";", "cp1252", "Our reviews\n\ntext;label\n", {"encoding": "cp1252"}),
        (",", "utf-16", "Text,LABEL\n", {}),
        (",", "utf-8", "", {"target": 1}),
        ("|", "cp850", "", {"target": 1, "input": 0, "header": False, "separator": "bar", "encoding": "cp850"}),
    ],
)
def test_local_csv_supports_various_separators_encodings_and_headers(
    datasets, tmp_path, separator, encoding, first, options
):
    lines = "".join(f'"{text}"{separator}{label}\n' for text, label in REVIEWS)
    (tmp_path / "a.csv").write_text(first + lines, encoding)
    task = hf.hf("csv", 2, model=BERT, data_files=str(tmp_path / "a.csv"), **options)
    assert read_samples(task) == sorted(REVIEWS)


@pytest.mark.parametrize(("encoding", "stated"), [("utf-8", None), ("utf-16", None), ("cp1251", "cp1251")])
def test_a_pattern_of_files_holds_out_the_test_file(datasets, tmp_path, encoding, stated):
    for name, letter in [("train", "a"), ("test", "я")]:
        (tmp_path / f"{name}.txt").write_text(f"{letter * 9}\n" * 20, encoding)
    load = partial(hf.hf, "text", 2, data_files=f"{tmp_path}/*.txt", context=4)
    task = load(encoding=stated)
    tokens = [set(y.unique().tolist()) for y in (task.targets, task.test_targets)]
    assert (len(tokens[0] - tokens[1]), len(tokens[1] - tokens[0])) == (1, 2)  # the bytes of each letter
    if stated:
        with pytest.raises(ValueError, match="option .?task.encoding"):
            load()
    with pytest.raises(ValueError, match="trian2.txt, which matches no"):
        load(data_files=[f"{tmp_path}/{name}.txt" for name in ("train", "trian2", "test")], encoding=stated)


def test_plain_tables_keep_their_texts_exactly(datasets, tmp_path):
    rows = [(f"{('# title', ' indented')[k % 2]} {k}", label) for k, (_, label) in enumerate(REVIEWS)]
    (tmp_path / "a.csv").write_text("text,label\n" + "".join(f"{text},{label}\n" for text, label in rows))
    assert read_samples(hf.hf("csv", 2, model=BERT, data_files=str(tmp_path / "a.csv"))) == sorted(rows)
    (tmp_path / "b.csv").write_text("text\n" + "one; two\n" * 40)
    assert "36 training rows" in hf.hf("csv", 2, data_files=str(tmp_path / "b.csv"), context=4).about


@pytest.mark.parametrize(
    ("labels", "classes"), [(("None", "Mild", "Severe"), ("Mild", "None", "Severe")), (("0", "1", "NA"), ("0", "1"))]
)
def test_na_marker_is_a_class_only_in_a_text_target(datasets, tmp_path, labels, classes):
    (tmp_path / "a.csv").write_text("x,label\n" + "".join(f"{k},{labels[k % 3]}\n" for k in range(30)))
    assert hf.hf("csv", 2, data_files=str(tmp_path / "a.csv")).class_names == classes


def test_stray_quotes_lose_no_rows_and_splits_may_differ_in_columns(datasets, tmp_path):
    rows = list(REVIEWS)
    rows[5], rows[20], rows[21] = ('"It began', "no"), ('a "fine" end', "yes"), ('"Go," he said', "no")
    (tmp_path / "set").mkdir()
    for name, part in {"train": rows[:30], "dev": rows[30:]}.items():
        (tmp_path / "set" / f"{name}.tsv").write_text("sentence\tlabel\n" + "".join(f"{t}\t{y}\n" for t, y in part))
    (tmp_path / "set" / "test.tsv").write_text("index\tsentence\n0\tWho knows\n1\tNot me\n")
    task = hf.hf(str(tmp_path / "set"), 2, model=BERT)
    assert read_samples(task) == sorted(rows)
    assert "30 training rows; 10 test rows: the split validation" in task.about


@pytest.mark.parametrize(
    ("labels", "options", "classes", "dropped"),
    [
        ([0, 1, 2] * 10 + [-1] * 3, {}, ("0", "1", "2"), 3),
        ([0, 1, 2] * 10 + [-1] * 3, {"unlabelled": None}, ("-1", "0", "1", "2"), 0),
        ([-1, 0, 1, 2] * 10, {}, ("-1", "0", "1", "2"), 0),
        ([0, 1] * 10 + [-1] * 3, {}, ("-1", "0", "1"), 0),
        ([0, 1] * 10 + [-1] * 3, {"unlabelled": -1}, ("0", "1"), 3),
        ([-1, 1] * 10 + [None], {}, ("-1", "1"), 1),
        (["a", "b"] * 10 + [None], {}, ("a", "b"), 1),
    ],
)
def test_unlabelled_rows_are_dropped_and_counted(datasets, tmp_path, labels, options, classes, dropped):
    file = write_rows(tmp_path / "a.jsonl", [{"x": float(k), "label": label} for k, label in enumerate(labels)])
    task = hf.hf("json", 2, data_files=file, **options)
    assert task.class_names == classes
    assert task.train.size + task.test.size == len(labels) - dropped
    assert f"classification, x → label: {len(classes)} classes ({', '.join(classes)})" in task.about
    assert f"{dropped} rows dropped" in task.about


def test_unused_labelled_splits_are_named_and_negative_class_labels_dropped(datasets, tmp_path):
    labels = {"train": [0, 1] * 10 + [-1], "validation_matched": [0, 1], "test_matched": [-1, -1]}
    splits = {name: datasets.Dataset.from_dict({"x": [1.0] * len(y), "label": y}) for name, y in labels.items()}
    datasets.DatasetDict(splits).cast_column("label", datasets.ClassLabel(2)).save_to_disk(tmp_path / "set")
    about = hf.hf(str(tmp_path / "set"), 2).about
    assert "random rows of train (task.test can name the split validation_matched); 1 rows dropped" in about


def test_report_names_the_option_to_override_an_inferred_task(datasets, tmp_path):
    many = write_rows(tmp_path / "a.jsonl", [{"x": float(k), "label": k % 25} for k in range(50)])
    assert "regression (if they are classes, set task.kind=classification)" in hf.hf("json", 2, data_files=many).about
    capital = write_rows(tmp_path / "b.jsonl", [{"text": text, "Label": label} for text, label in REVIEWS])
    about = hf.hf("json", 2, data_files=capital, context=4).about
    assert "language model" in about
    assert "task.target=Label" in about
    capitals = write_rows(tmp_path / "c.jsonl", [{"Text": x, "Label": y, "Client": "a"} for x, y in REVIEWS])
    assert "classification, Text → Label" in hf.hf("json", 2, model=BERT, data_files=capitals).about


def test_texts_sorted_by_client_are_tested_on_all_clients(datasets, tmp_path):
    file = write_rows(
        tmp_path / "a.jsonl", [{"text": letter * 9, "client": letter} for letter in "abcde" for _ in range(10)]
    )
    make = partial(hf.hf, "json", 5, partial(by_column, column="client"), data_files=file, context=4)
    task = make()
    assert task.tokenizer.decode(task.test_inputs.unique().tolist()) == "</s>abcde"
    with pytest.raises(ValueError, match="4 groups"):
        make(test_rows="last", test=0.2)


def test_stored_runs_keep_their_test_rows_and_classes():
    today = make_config(["task=hf", "task.path=json"])
    new_keys = ("test_rows", "unlabelled")
    stored = {**today, "task": {key: value for key, value in today["task"].items() if key not in new_keys}}
    resumed = former_defaults.restore_defaults(today, former_defaults.find_for_run(stored), [])
    assert [resumed["task"][key] for key in new_keys] == ["last", None]
    assert upgrade_config(stored)["task"] == resumed["task"]
    assert former_defaults.restore_defaults(today, former_defaults.find_for_run(today), [])["task"] == today["task"]


def test_new_config_that_omits_hf_options_records_the_current_defaults():
    config = make_config(["task=hf", "task.path=json", "~task.test_rows", "~task.unlabelled"])
    for key in ("test_rows", "unlabelled"):
        assert upgrade_config(config)["task"][key] == hf.hf.__kwdefaults__[key]


def test_byte_encoding_matches_the_byt5_tokenizer():
    tokenizer = pytest.importorskip("transformers").ByT5Tokenizer(extra_ids=0)
    texts = [
        "",
        " ",
        " a  b\n\t",
        "é ﬁ 中 🙂\0",
        "a </s> b",
        "<pad>",
        "x<unk> ",
        "<extra_id_0>",
        "".join(map(chr, range(600))),
    ]
    expected = tokenizer(texts, add_special_tokens=False)["input_ids"]
    assert [ids.tolist() for ids in encode(tokenizer, texts)] == expected
