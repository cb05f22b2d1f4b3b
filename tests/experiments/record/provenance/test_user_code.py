"""What counts as the user's code."""

import pytest
import yaml

from experiments.config.validation.schema import CONF
from experiments.record.provenance.user_code import find_user_code, is_user_code


def test_no_built_in_config_names_user_code():
    files = [file for file in CONF.rglob("*.yaml") if "hydra" not in file.relative_to(CONF).parts]
    found = {
        file.relative_to(CONF).as_posix(): find_user_code(yaml.safe_load(file.read_text()) or {}) for file in files
    }
    assert {name for name, code in found.items() if code} == {"task/python.yaml"}


@pytest.mark.parametrize(
    "config",
    [
        {"algorithm": {"compressor": {"_target_": "mine.Sign"}}},
        {"faults": [{"_target_": "gossip_tools.Kill"}]},
        {"topology": {"_target_": "experiments.config.own_files.make", "_file_": "graphs.py:ring"}},
        {"task": {"model": "nets:small"}},
        {"task": {"_target_": "experiments.data.tasks.own.python", "path": "${oc.env:TASK}"}},
    ],
)
def test_user_code_is_found_wherever_a_config_names_it(config):
    assert find_user_code(config)


def test_a_module_in_a_folder_named_like_our_package_is_user_code(tmp_path, monkeypatch):
    (tmp_path / "experiments").mkdir()
    for name in ("hooks", "schedulers"):
        (tmp_path / "experiments" / f"{name}.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert is_user_code("experiments.hooks.Note")
    assert not is_user_code("experiments.schedulers.inverse")  # ours hides it
