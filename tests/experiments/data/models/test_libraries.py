"""A library that cannot be imported gets the advice that helps."""

import sys

import pytest

from experiments.data.models.libraries import imported

MISMATCH = "raise RuntimeError('operator torchvision::nms does not exist')"
LAZY = "try:\n import torchvision\nexcept RuntimeError as error:\n raise ModuleNotFoundError('no models') from error"


@pytest.mark.parametrize(
    ("timm", "torchvision", "advice"),
    [
        ("import torchvision", MISMATCH, "torchvision that was built for torch"),
        ("import torchvision", "raise OSError('undefined symbol')", "torchvision that was built for torch"),
        (LAZY, MISMATCH, "torchvision that was built for torch"),
        ("import not_installed", "", "It is installed, but .* pip install -U timm"),
    ],
)
def test_import_error_of_a_broken_library_suggests_the_matching_fix(tmp_path, monkeypatch, timm, torchvision, advice):
    for name, code in {"timm": timm, "torchvision": torchvision}.items():
        (tmp_path / f"{name}.py").write_text(code)
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ValueError, match=advice):
        imported("timm")
