"""A digest follows the content of the data that a config names, and reads little of large data."""

import shutil
from pathlib import Path

import pytest

from experiments.config.options import compose_cached
from experiments.config.resolving import resolve_nominal
from experiments.record.provenance import data_files
from experiments.record.provenance.data_files import digest_files


@pytest.fixture(autouse=True)
def folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))


def digests(words):
    return digest_files(resolve_nominal(compose_cached(tuple(words.split())), words.split()))


def write(name, data=b"1,2\n"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(data)


@pytest.mark.parametrize(
    ("words", "file", "key"),
    [
        ("task=csv task.target=y task.path={}/d.csv", "d.csv", "task.path"),
        ("task=libsvm task.path=none task.test={}/d", "d", "task.test"),
        ("task=images task.path={}", "cats/1.png", "task.path"),
        ("task=tokens task.path={}", "web/train.bin", "task.path"),
        ("task=fashion task.path={}", "train-images-idx3-ubyte.gz", "task.path"),
        ("task=hf task.path=csv task.data_files='{}/*.csv'", "d.csv", "task.data_files"),
        ("task/model=transformers task.model.name={}", "model.safetensors", "task.model.name"),
        ("partition=file partition.path={}/p.json", "p.json", "partition.path"),
        ("topology=file topology.path={}/g.csv n=2", "g.csv", "topology.path"),
        ("cost=links cost.links.path={}/l.csv", "l.csv", "cost.links.path"),
    ],
)
def test_digest_survives_a_copy_and_changes_with_an_edit(words, file, key):
    write(f"a/{file}", b"0,1\n")
    shutil.copytree("a", "b")
    first = digests(words.format("a"))[key]
    assert digests(words.format("b"))[key] == first
    write(f"a/{file}", b"1,0\n")
    assert digests(words.format("a"))[key] != first


def test_all_file_options_of_custom_code_are_hashed_except_outputs():
    write("w.txt")
    part = {"_target_": "mine.Mine", "weights": "w.txt", "more": ["none", "w.txt"], "log_file": "w.txt"}
    assert digest_files({"algorithm": part}).keys() == {"algorithm.weights", "algorithm.more.1"}


def test_option_that_matches_a_file_name_by_chance_is_not_hashed():
    write("label")
    write("digits/notes.txt")
    assert digests("task=csv task.path=none task.target=label") == digests("task=logistic") == {}


def test_digest_ignores_run_records_and_hidden_files():
    write("data/cats/1.png")
    before = digests("task=images task.path=data")
    for name in ("data/.DS_Store", "data/runs/0/run.json", "data/runs/0/log.txt"):
        write(name)
    assert digests("task=images task.path=data") == before


def test_large_data_are_sampled_and_read_once(monkeypatch):
    monkeypatch.setattr(data_files, "SETTLED_SECONDS", -60.0)
    monkeypatch.delattr(data_files.hashlib, "file_digest")  # which reads a whole file
    Path("data").mkdir()
    with open("data/train.bin", "wb") as file:
        file.truncate(2 * data_files.WHOLE_BYTES)
    config = {"task": {"_target_": "experiments.data.tasks.tokens.Tokens", "path": "data"}}
    first = digest_files(config)
    with monkeypatch.context() as patch:
        patch.delattr(data_files, "_read_digest")
        assert digest_files(config) == first != {}
    with open("data/train.bin", "ab") as file:
        file.write(b"\0")
    assert digest_files(config) != first
