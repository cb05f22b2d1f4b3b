"""Values of options are checked against the annotations of the parameters that receive them."""

from collections.abc import Iterable
from typing import Literal

import pytest

from experiments.config.options import make_config
from experiments.config.validation.option_types import check_value
from experiments.runners.building import build


@pytest.mark.parametrize(
    ("hint", "accepted", "refused"),
    [
        (bool | str, [True, 1, 0, None, "pretrained"], [0.5, [0.5, 0.5], {"mean": 0.5}]),
        (bool | None, [1, "yes"], ["no", 2, [True]]),
        (float | Literal["auto"], [1, "auto"], ["Auto", [1]]),
        (Iterable[int] | None, [[1, 2.0]], [3, [0.5], ["a"]]),
        (float | list[float], [[1, 0.5]], [{"a": 1}]),
        (dict[str, int], [{"a": 1}], [{"a": "b"}, [1]]),
    ],
)
def test_a_value_must_fit_one_member_of_a_union(hint, accepted, refused):
    for value in accepted:
        check_value("key", value, hint, "target")
    for value in refused:
        with pytest.raises(ValueError, match="key must be"):
            check_value("key", value, hint, "target")


def test_an_option_that_a_task_passes_on_is_checked_too():
    assert make_config(["task=mnist", "task.augment=1", "task.standardise=1"])["task"]["augment"] == 1
    for option in ("task.augment=no", "task.standardise=0.5"):
        with pytest.raises(ValueError, match=f"{option.partition('=')[0]} must be"):
            make_config(["task=mnist", option])


def test_gamma_may_be_auto_although_a_users_class_annotates_a_number(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = "import dataclasses, gossip\n@dataclasses.dataclass(frozen=True)\nclass Mine(gossip.Choco):\n    gamma: float = 1.0"
    (tmp_path / "annotated.py").write_text(source)
    words = ["algorithm=annotated.py:Mine", "task=quadratic", "n=4", "compressor=sign"]
    assert 0 < build(make_config([*words, "algorithm.gamma=auto"])).algorithm.gamma <= 2
    with pytest.raises(ValueError, match="must be a number"):
        make_config([*words, "algorithm.gamma=other"])


@pytest.mark.parametrize(
    ("hint", "value"), [("dict[str, float]", "{a:true}"), ("list[int]", "[0.5]"), ("bool | None", "auto")]
)
def test_a_users_code_may_take_more_than_it_annotates(hint, value, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    source = f"import dataclasses, gossip\n@dataclasses.dataclass(frozen=True)\nclass Mine(gossip.DPSGD):\n extra: {hint} = None"
    (tmp_path / "loose.py").write_text(source)
    assert make_config(["algorithm=loose.py:Mine", f"++algorithm.extra={value}"])["algorithm"]["extra"]
    assert not caplog.records
