"""`algorithm=FILE.py:NAME`, and the same for compressors, topologies, schedules and optimizers."""

from pathlib import Path

import pytest
import torch

import experiments
from experiments.config.options import make_config
from experiments.record import records
from experiments.runners.building import build
from experiments.train import run
from tests.support import script

SOURCE = """from __future__ import annotations
from dataclasses import dataclass
import gossip, graphs, torch

@dataclass(frozen=True)
class Mine(gossip.Choco):
    boost: float = 1.0  # ${not.interpolated} ρ
    pair: tuple[int, ...] = (1, 2)

    def compute(self, state, grad):
        state.opt.step(state.x, self.boost * grad(state.x))
        return state

@dataclass(frozen=True)
class Few(gossip.TopK):
    ratio: float = 0.5

def wheel(n, hub=0):
    return graphs.from_edges([(hub, i) for i in range(n) if i != hub])

def sparse(topology, seed, shift=0):
    return graphs.matchings(topology, seed=seed + shift)

def uniform(n):
    return torch.full((n, n), 1 / n, dtype=torch.float64)

class Heavy(torch.optim.SGD):
    def __init__(self, params, lr: float = 0.1, betas: tuple[float, float] = (0.9, 0.0)):
        super().__init__(params, lr, momentum=betas[0], dampening=betas[1])

made = Few()
"""
SMALL = ("task=quadratic", "n=3", "rounds=4", "track=off")
ALL = ("algorithm=mine.py:Mine", "compressor=mine.py:Few", "topology=mine.py:wheel")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def command(folder, *words):
    code, output = script(
        f"import os; os.chdir({str(folder)!r}); from experiments.train import cli; cli()", folder, *words
    )
    assert code == 0, output


def test_constructor_arguments_of_custom_classes_become_config_options():
    options = "algorithm.boost=2", "algorithm.pair=[3]", "compressor.ratio=0.25", "topology.hub=1", "optimizer.lr=0.5"
    setup = build(make_config([*SMALL, *ALL, *options]))
    algorithm = setup.algorithm
    assert (algorithm.boost, algorithm.pair, algorithm.compressor.ratio) == (2, (3,), 0.25)
    assert (type(algorithm.compressor).__name__, algorithm.optimizer.keywords["lr"]) == ("Few", 0.5)
    assert setup.topology.source.bincount().tolist() == [1, 2, 1]


@pytest.mark.parametrize("path", ["./mine.py", "{0}/mine.py", "../{0.name}/mine.py", "my ideas/v1.2.py"])
def test_python_file_choice_accepts_various_path_forms(path, tmp_path):
    Path("my ideas").mkdir()
    Path("my ideas/v1.2.py").write_text(SOURCE, encoding="utf-8")
    assert (
        build(make_config([*SMALL, f'algorithm="{path.format(tmp_path)}:Mine"', "algorithm.boost=3"])).algorithm.boost
        == 3
    )


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("algorithm=yours.py:Mine", "cannot be read"),
        ("algorithm=mine.py", "FILE.py:NAME"),
        ("algorithm=mine.py:Min", "defines Mine"),
        ("algorithm=mine.py:Few", "must be a subclass of gossip.Algorithm"),
        ("optimizer=mine.py:Few", "must be a subclass of torch.optim.Optimizer"),
        ("optimizer=mine.py:Heavy optimizer.beta=2", "Did you mean optimizer.betas"),
        ("compressor=mine.py:made", "Name a class"),
        ("algorithm=mine.py:Mine algorithm.bost=2", "Did you mean algorithm.boost"),
        ("algorithm=mine.py:Mine algorithm.boost=big", "must be a number for mine.py:Mine"),
    ],
)
def test_invalid_python_file_choice_raises_a_specific_error(options, error):
    with pytest.raises(ValueError, match=error):
        make_config([*SMALL, *options.split()])


def test_editing_a_python_file_changes_new_configs_but_not_existing_ones():
    before = make_config([*SMALL, *ALL])
    Path("mine.py").write_text(SOURCE + "Mine.edited = True\n", encoding="utf-8")
    after = make_config([*SMALL, *ALL])
    assert before != after
    assert [hasattr(build(each).algorithm, "edited") for each in (before, after)] == [False, True]


@pytest.mark.integration
def test_a_sweep_against_a_baseline_records_the_source(tmp_path):
    swept = "algorithm=mine.py:Mine,choco", "++algorithm.boost=0.5"
    command(tmp_path, "-m", *SMALL, *swept, *ALL[1:], "hydra.sweep.dir=sweep")
    run(make_config([*SMALL, *ALL, "algorithm.boost=0.5", "launch=workers"]), tmp_path / "real")
    Path("mine.py").unlink()  # reading records runs no file
    mine, choco, real = (records.read(tmp_path / name) for name in ("sweep/0", "sweep/1", "real"))
    assert mine.header["sources"] == {"mine.py": SOURCE}
    loss = mine.rows[-1]["train/loss"]
    assert real.rows[-1]["train/loss"] == pytest.approx(loss) != choco.rows[-1]["train/loss"]
    assert "mine.py:Mine" in experiments.compare("sweep", by="algorithm").table("markdown")


OWN = (
    "schedule=mine.py:sparse",
    "optimizer=mine.py:Heavy",
    "optimizer.betas=[0.5,0.0]",
    "seed=2",
    "clip=1",
    "warmup_steps=2",
)


@pytest.mark.integration
def test_custom_schedule_and_optimizer_run_and_resume_like_built_in_ones(tmp_path):
    same = "schedule=matchings", "optimizer=momentum", "optimizer.lr=0.1", "optimizer.momentum=0.5", *OWN[3:]
    expected = run(make_config([*SMALL, *same]), tmp_path / "library", keep=1)[-1]
    run(make_config([*SMALL, *OWN, "rounds=2", "checkpoint_every=2"]), tmp_path / "half")
    assert records.read(tmp_path / "half").header["sources"] == {"mine.py": SOURCE}
    assert torch.equal(
        run(make_config([*SMALL, *OWN], resume=str(tmp_path / "half")), tmp_path / "rest", keep=1)[-1], expected
    )
    assert build(make_config([*SMALL, "schedule=mine.py:uniform"])).schedule.period == 1
    Path("mine.py").write_text(SOURCE + "# edited\n", encoding="utf-8")
    with pytest.raises(ValueError, match="_digest_"):
        run(make_config([*SMALL, *OWN], resume=str(tmp_path / "half")), tmp_path / "edited")


@pytest.mark.slow
def test_custom_schedule_and_optimizer_work_in_sweeps_and_processes(tmp_path):
    swept = "optimizer=mine.py:Heavy,sgd", "++optimizer.betas=[0.5,0.0]", "schedule=mine.py:sparse", *OWN[3:]
    command(tmp_path, "-m", *SMALL, *swept, "hydra.sweep.dir=sweep")
    run(make_config([*SMALL, *OWN, "launch=workers"]), tmp_path / "real")
    mine, sgd, real = (records.read(tmp_path / name).rows[-1]["train/loss"] for name in ("sweep/0", "sweep/1", "real"))
    assert real == pytest.approx(mine) != sgd
