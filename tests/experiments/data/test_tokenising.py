"""`gossip-sgd data` writes token files from text and data sets, as a stream and completely or not at all."""

import bz2
import gzip
import json
import lzma
from contextlib import nullcontext

import numpy as np
import pytest

from experiments.data import __main__ as data
from experiments.data import tokenising
from experiments.data.files.token_files import open_corpus

TEXTS = [f"Verse {k}: to be, or not to be.\n\nÉtude  in {k % 7} words\n" for k in range(60)]


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    """A byte-level BPE like GPT-2's, loaded from its folder."""
    transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    bpe, folder = tokenizers.ByteLevelBPETokenizer(), tmp_path_factory.mktemp("tokenizer")
    bpe.train_from_iterator(TEXTS, vocab_size=300, special_tokens=["<end>"], show_progress=False)
    bpe.save(str(folder / "bpe.json"))
    transformers.PreTrainedTokenizerFast(tokenizer_file=str(folder / "bpe.json"), eos_token="<end>").save_pretrained(
        folder
    )
    return tokenising.load_tokenizer(str(folder))


@pytest.fixture
def command(tokenizer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    return lambda *words: data.main([f"tokenizer={tokenizer.name_or_path}", "out=out", *words])


@pytest.fixture
def datasets(monkeypatch, tmp_path):
    library = pytest.importorskip("datasets")
    monkeypatch.setattr(library.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(library.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    return library


def encoded(tokenizer, texts):
    return [token for text in texts for token in (*tokenizer.encode(text), tokenizer.eos_token_id)]


def written(folder="out", dtype="<u2"):
    return [np.fromfile(f"{folder}/{name}.bin", dtype).tolist() for name in ("train", "val")]


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_chunked_tokenising_matches_tokenising_the_whole_text(
    tmp_path, tokenizer, command, monkeypatch, encoding, newline
):
    monkeypatch.setattr(tokenising, "PIECE", 41)
    monkeypatch.setattr(tokenising, "BATCH", 200)
    (tmp_path / "books").mkdir()
    for name, text in {"a.txt": "".join(TEXTS), "b.txt": "", "c.txt": TEXTS[0], ".hidden": "no"}.items():
        (tmp_path / "books" / name).write_text(text, encoding, newline=newline)
    assert command("text=books") == 0
    tokens, (train, val) = encoded(tokenizer, ["".join(TEXTS), TEXTS[0]]), written()
    assert (train + val, len(val)) == (tokens, len(tokens) // 10)
    assert sorted(file.name for file in (tmp_path / "out").iterdir()) == ["tokens.json", "train.bin", "val.bin"]
    assert open_corpus("out").about.endswith(f"(uint16); a vocabulary of {len(tokenizer)} (from tokens.json)")
    (tmp_path / "out" / "train.bin").write_bytes(np.array(train[:-1], "<u2").tobytes())
    with pytest.raises(ValueError, match=r"train\.bin is truncated"):
        open_corpus("out")


def test_datasets_are_tokenised_from_files_folders_and_save_to_disk(tmp_path, tokenizer, command, datasets, capsys):
    rows = [{"body": text, "year": 1600} for text in (*TEXTS, None, "")]
    (tmp_path / "set").mkdir()
    for name, part in (("train", rows), ("validation", rows[:5])):
        (tmp_path / "set" / f"{name}.jsonl.gz").write_bytes(gzip.compress("\n".join(map(json.dumps, part)).encode()))
    datasets.Dataset.from_list(rows).save_to_disk(tmp_path / "saved")
    tokens = encoded(tokenizer, TEXTS)
    assert command("dataset=set", "column=body") == 0
    assert written() == [tokens, encoded(tokenizer, TEXTS[:5])]
    assert command("dataset=set/train.jsonl.gz", "column=body", "val_tokens=50", "out=file") == 0
    assert written("file") == [tokens[:-50], tokens[-50:]]
    assert command("dataset=saved", "column=body", "train_tokens=1e2", "val_tokens=20", "out=part") == 0
    assert written("part") == [tokens[:100], tokens[100:120]]
    (tmp_path / "cut.jsonl").write_text('{"text": "whole"}\n{"text": "cu')
    (tmp_path / "empty.jsonl").touch()
    for words, message in (
        (["dataset=empty.jsonl"], "has no rows"),
        (["dataset=set"], "Choose from body, year"),
        (["dataset=set", "column=year"], "has int in row 0"),
        (["dataset=cut.jsonl"], "cannot be read"),
        (["text=set"], "Use dataset=set"),
    ):
        assert command(*words, "out=wrong") == 2
        assert message in capsys.readouterr().err
        assert not (tmp_path / "wrong").exists()


@pytest.mark.parametrize(
    "names",
    [
        ("train.txt", "valid.txt", "test.txt"),
        ("wiki.train.raw", "wiki.test.raw"),
        ("train/0.txt", "dev/0.txt"),
        ("book.txt", "test.txt"),
    ],
)
def test_files_named_val_or_test_are_held_out(tmp_path, tokenizer, command, capsys, names):
    for name, text in zip(names, TEXTS):
        (tmp_path / "corpus" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "corpus" / name).write_text(text, "utf-8")
    assert command("text=corpus") == 0
    assert written() == [encoded(tokenizer, [text]) for text in TEXTS[:2]]
    assert f"held out: corpus/{names[1]}" in capsys.readouterr().out


def test_a_pattern_of_files_holds_out_the_test_file(tmp_path, tokenizer, command, datasets, capsys):
    for name, text in zip(("train", "test"), TEXTS):
        (tmp_path / f"{name}.jsonl").write_text(
            json.dumps({"text": text}, ensure_ascii=False) + "\n", "cp1252", "replace"
        )
    texts = [text.encode("cp1252", "replace").decode("cp1252") for text in TEXTS[:2]]
    assert command("dataset=json", "data_files=*.jsonl", "encoding=cp1252") == 0
    assert written() == [encoded(tokenizer, [text]) for text in texts]
    assert f"because of their names: {tmp_path}/test.jsonl" in capsys.readouterr().out


def test_a_title_with_the_word_test_is_refused(tmp_path, command, capsys):
    (tmp_path / "books").mkdir()
    for name, text in zip(("a.txt", "the_acid_test.txt"), TEXTS):
        (tmp_path / "books" / name).write_text(text, "utf-8")
    assert command("text=books") != 0
    assert "the_acid_test.txt" in capsys.readouterr().err


@pytest.mark.parametrize(("suffix", "library"), [("gz", gzip), ("bz2", bz2), ("xz", lzma)])
def test_compressed_text_is_tokenised_and_truncation_is_reported(tmp_path, tokenizer, command, capsys, suffix, library):
    packed = library.compress("".join(TEXTS).encode())
    (tmp_path / f"a.txt.{suffix}").write_bytes(packed)
    assert command(f"text=a.txt.{suffix}") == 0
    assert sum(written(), []) == encoded(tokenizer, ["".join(TEXTS)])
    (tmp_path / f"a.txt.{suffix}").write_bytes(packed[:-9])
    assert command(f"text=a.txt.{suffix}", "out=cut") == 2
    assert "may be truncated" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["a.ndjson", "a [2024].jsonl", "a.jl", "a.txt", "a.csv", "a.tsv", "semicolons.csv"])
def test_tables_are_rejected_as_text_and_accepted_as_dataset(tmp_path, tokenizer, command, datasets, capsys, name):
    texts = ["to be", "NA", "or not to be, Étude"] * 4
    lines = [json.dumps({"id": k, "text": text}) for k, text in enumerate(texts)]
    if name.endswith("sv"):
        mark = {"a.csv": ",", "a.tsv": "\t"}.get(name, ";")
        lines = [f"id{mark}text", *(f'{k}{mark}"{text}"' for k, text in enumerate(texts))]
    (tmp_path / name).write_text("\n".join(lines), "utf-8")
    assert command(f"text={name}") == 2
    assert f"Use dataset={name}" in capsys.readouterr().err
    assert command(f"dataset={name}") == 0
    assert sum(written(), []) == encoded(tokenizer, texts)


@pytest.mark.parametrize(
    ("special", "options", "document"),
    [
        ({"bos_token": "<s>", "eos_token": "</s>"}, [], [3, 4, 1]),
        ({"bos_token": "<s>", "eos_token": "</s>"}, ["begin_token=true"], [0, 3, 4, 1]),
        ({"bos_token": "<s>"}, [], [0, 3, 4]),
        ({}, [], [3, 4]),
    ],
)
def test_document_separators_follow_the_tokenizer_and_begin_token_option(
    tmp_path, command, monkeypatch, capsys, special, options, document
):
    import tokenizers
    import transformers

    monkeypatch.setattr(tokenising, "PIECE", 2)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"<s>": 0, "</s>": 1, "?": 2, "a": 3, "b": 4}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    if special:
        words.post_processor = tokenizers.processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special).save_pretrained("words")
    (tmp_path / "texts").mkdir()
    for k in range(10):
        (tmp_path / "texts" / f"{k}.txt").write_text("a b")
    with nullcontext() if special else pytest.warns(UserWarning, match="nothing separates"):
        assert command("text=texts", "tokenizer=words", *options) == 0
    assert sum(written(), []) == document * 10
    assert ("add begin_token=true" in capsys.readouterr().out) == (document == [3, 4, 1])


def test_an_endless_stream_is_read_only_as_far_as_needed_and_a_large_vocabulary_gets_uint32(tmp_path):
    class Wide:
        eos_token_id, sep_token_id, name_or_path = None, 70_000, "wide"

        def get_vocab(self):
            return {"last": 70_000}

        def __call__(self, texts, **_):
            return {"input_ids": [[1]] * len(texts)}

    endless = iter(lambda: tokenising.Piece("a"), None)
    tokenising.write_tokens(tokenising.Documents(endless), Wide(), str(tmp_path), train_tokens=90)
    assert written(tmp_path, "<u4") == [[1, 70_000] * 45, [1, 70_000] * 5]
    assert open_corpus(str(tmp_path)).val[0].count == 10


def test_an_interruption_leaves_nothing_and_no_file_is_overwritten(tmp_path, tokenizer, command, monkeypatch, capsys):
    def interrupted():
        yield from map(tokenising.Piece, TEXTS)
        assert [file.name for file in (tmp_path / "out").glob("[!.]*")] == ["input.txt"]
        raise KeyboardInterrupt

    monkeypatch.setattr(tokenising, "BATCH", 200)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "input.txt").write_text("".join(TEXTS), "utf-8")
    with pytest.raises(KeyboardInterrupt):
        tokenising.write_tokens(tokenising.Documents(interrupted()), tokenizer, "out")
    assert [file.name for file in (tmp_path / "out").iterdir()] == ["input.txt"]
    assert command("text=out/input.txt") == 0
    before = written()
    assert command("text=out/input.txt", "train_tokens=50") == 2
    assert ("Nothing is overwritten" in capsys.readouterr().err, written()) == (True, before)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "either text=PATH or dataset=NAME"),
        (["text=a.txt", "column=x"], "an option of dataset"),
        (["text=a.txt", "val_token=5"], "Did you mean val_tokens?"),
        (["text=a.txt", "val_tokens=0.1"], "must be an integer"),
        (["text=a.txt", "val_tokens=1e6"], "0 tokens to train on"),
        (["text=a.txt", "tokenizer=."], "tokenizer=. cannot be loaded"),
        (["text=latin.txt"], "latin.txt cannot be decoded"),
        (["text=missing.txt"], "there is no file missing.txt"),
    ],
)
def test_invalid_tokenising_options_fail_without_leaving_a_folder(tmp_path, command, capsys, words, message):
    (tmp_path / "a.txt").write_text(TEXTS[0], "utf-8")
    (tmp_path / "latin.txt").write_text(TEXTS[0], "latin-1")
    assert command(*words) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
