"""Short inputs that would expand beyond the memory or the stack are refused."""

import shlex
import subprocess
import sys

import pytest
import yaml

from experiments.config import limits
from experiments.config.options import make_config
from experiments.config.sweeps.extending import overrides_of_jobs
from experiments.tuning import ranges

LAUGHS = "a0: &a0 [1]\n" + "".join(f"a{k}: &a{k} [{', '.join([f'*a{k - 1}'] * 9)}]\n" for k in range(1, 10))
CHAIN = "a0: &a0 [1]\n" + "".join(f"a{k}: &a{k} [*a{k - 1}]\n" for k in range(1, 99))
DEEP = "[" * 3000 + "]" * 3000


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (LAUGHS, "aliases stand for more"),
        ("a: &a {b: *a}", "aliases stand for more"),
        (CHAIN, "32 levels"),
        (f"a: {DEEP}", "32 levels"),
        ("a: " + "${" * 999 + "n" + "}" * 999, "32 levels"),
    ],
    ids=["aliases", "cycle", "chain", "brackets", "interpolations"],
)
def test_yaml_beyond_the_limits_is_refused(tmp_path, text, words):
    (tmp_path / "study").mkdir()
    (file := tmp_path / "study" / "large.yaml").write_text(text)
    for options in ([f"recipe={file}"], [f"hydra.searchpath=[file://{tmp_path}]", "study=large"]):
        with pytest.raises(ValueError, match=f"large.yaml.*{words}"):
            make_config(options)


def test_ordinary_aliases_and_the_deepest_nesting_are_read(tmp_path):
    (file := tmp_path / "a.yaml").write_text("rounds: &length 7\nevaluate_every: *length\n")
    assert make_config([f"recipe={file}"])["evaluate_every"] == 7
    limits.check_override(f"a={'[' * 32}{']' * 32}")
    limits.check_override(f"a='{'(' * 99}'")
    limits.check_yaml("[" * 32 + "]" * 32)
    with pytest.raises(yaml.YAMLError, match="32 levels"):
        limits.check_yaml("[" * 33 + "]" * 33)


@pytest.mark.parametrize("override", [f"evaluate_also={DEEP}", f"+{'a.' * 3000}b=1"], ids=["value", "key"])
def test_deep_override_is_refused(override):
    with pytest.raises(ValueError, match="32 levels"):
        make_config([override])


@pytest.mark.parametrize(
    "sweep",
    [
        "seed=shuffle(range(0,1000000000))",
        "optimizer.lr=range(0,1,1e-9)",
        "seed=range(0,1000) n=range(0,1000) batch=range(0,1000)",
        "seed=range(0,1000) study=a,b|study=a -> n=range(0,1000)",
    ],
)
def test_large_sweep_is_refused(sweep):
    shared, *grids = sweep.split("|")
    with pytest.raises(ValueError, match="at most 100,000 runs, and this one has 1,00"):
        overrides_of_jobs([*shared.split(), *grids])


def test_zipped_axes_count_once():
    assert len(overrides_of_jobs(["seed=range(0,1000)", "n=range(0,1000)", "zip(seed,n)"])) == 1000


def test_large_search_is_refused():
    with pytest.raises(ValueError, match="1,000,000,000"):
        ranges.points({f"a{k}": list(range(10)) for k in range(9)}, 9)


@pytest.mark.integration
@pytest.mark.parametrize("words", ["train -m", "tune 'over={optimizer.lr: [0.1, 1]}'"])
def test_command_refuses_a_large_sweep_in_one_line(tmp_path, words):
    command = [sys.executable, "-m", *shlex.split(f"experiments.{words}"), "batch=range(1,1000000001)"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert result.returncode
    assert (
        result.stderr
        == "error: A sweep has at most 100,000 runs, and this one has 1,000,000,000. Sweep fewer values.\n"
    )
