"""Code is the user's wherever its file lies, and whatever torch makes of its classes."""

import functools
import importlib
import sys

import pytest
from torch import nn
from torch.nn.utils.parametrizations import weight_norm

import gossip
from experiments.data.models.audit import _has_known_layers
from gossip.compress.compressor import is_built_in
from graphs.origin import is_defined_in

SOURCE = """
import gossip, torch

class Layer(torch.nn.Linear): ...

class Compressor(gossip.Identity): ...
"""


@pytest.mark.parametrize("folder", ["experiments", "gossip", "graphs"])
def test_code_in_a_folder_named_like_our_package_is_the_users(folder, tmp_path, monkeypatch):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "my_parts.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module(f"{folder}.my_parts")
    try:
        assert not is_defined_in(module.Layer, folder)
        assert not is_built_in(module.Compressor())
        assert not _has_known_layers(module.Layer(2, 2))
    finally:
        del sys.modules[module.__name__], sys.modules[folder].my_parts


def test_our_classes_objects_and_methods_are_ours():
    for code in (gossip.DPSGD, gossip.DPSGD(), gossip.DPSGD().compute):
        assert is_defined_in(code, "gossip")
        assert not is_defined_in(code, "goss", "torch")


def test_parametrized_layer_counts_as_its_original_class():
    class Layer(nn.Linear): ...

    assert not _has_known_layers(nn.Sequential(weight_norm(Layer(2, 2))))
    assert _has_known_layers(nn.Sequential(weight_norm(nn.Linear(2, 2))))


def test_layer_with_a_wrapped_forward_is_audited():
    layer = nn.Linear(2, 2)
    layer.forward = functools.wraps(layer.forward)(lambda x: x)
    assert not _has_known_layers(layer)
