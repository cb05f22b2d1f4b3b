"""The jobs of one process load their data quickly, but each gets the files as they are now, and tensors of its own."""

import gzip
import struct
import sys
from types import SimpleNamespace

import pytest
import torch

from experiments.data.augment import Standardise
from experiments.data.models.factories import source
from experiments.data.tasks import fashion, named_graphs, shakespeare
from tests.support.files import rewrite


@pytest.mark.parametrize("shape", [(1000, 3, 2, 2), (3, 1, 1100, 1100)])
def test_uint8_pixel_statistics_equal_those_in_float64(shape):
    images = torch.randint(250, 256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    assert Standardise.of(images, 1 / 255) == Standardise.of(images.double(), 1 / 255)


def test_a_play_is_parsed_once_until_it_changes(tmp_path, monkeypatch):
    (play := tmp_path / "play.md").write_text(f"# Play\n\n**ANN**\n{'ab' * 100}")
    monkeypatch.setattr(shakespeare, "folder", lambda: tmp_path)

    def load():
        return shakespeare.shakespeare(n=1, context=4, batch=2)

    load().inputs.zero_()
    with monkeypatch.context() as patch:
        patch.setattr(shakespeare, "speeches", None)
        assert load().inputs[0].tolist() == [0, 1, 0, 1]
    rewrite(play, b"ab", b"dc")
    assert load().inputs[0].tolist() == [1, 0, 1, 0]


def test_image_cache_ignores_tensor_mutation_and_detects_file_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(fashion, "LARGE", 0)
    monkeypatch.setattr("experiments.data.files.array_cache.cache_folder", lambda: tmp_path)
    old, new = (gzip.compress(struct.pack(">II", 0x801, 3) + values, 0) for values in (b"\1\2\3", b"\4\5\6"))
    (file := tmp_path / "images.gz").write_bytes(old)
    for _ in range(3):
        assert (images := fashion.read_idx(file)).tolist() == [1, 2, 3]
        images.zero_()
    rewrite(file, old, new)
    assert fashion.read_idx(file).tolist() == [4, 5, 6]


def test_a_file_of_code_runs_once_until_it_is_edited(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    (file := tmp_path / "mine.py").write_text("WIDTH = 16")
    assert source(file) is source(file)
    rewrite(file, b"16", b"32")
    assert source(file).WIDTH == 32


def test_a_named_graph_is_read_once_until_its_files_change(tmp_path, monkeypatch):
    def read(folder, name):
        return SimpleNamespace(x=torch.ones(1, 1), text=file.read_text())

    monkeypatch.setattr(named_graphs, "import_pyg", lambda _: SimpleNamespace(read_planetoid_data=read))
    monkeypatch.setattr(named_graphs, "folder", lambda _: tmp_path)
    (file := tmp_path / "ind.citeseer.graph").write_text("old")
    assert named_graphs.load("CiteSeer") is named_graphs.load("CiteSeer")
    rewrite(file, b"old", b"new")
    assert named_graphs.load("CiteSeer").text == "new"
