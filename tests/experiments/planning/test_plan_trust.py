"""`plan check` runs no code that a plan's folder names, unless its user has made the plan or repeats the options."""

import json
import shlex
from types import SimpleNamespace

import pytest

from experiments import plan as command
from experiments.planning.check import keep
from experiments.planning.pilot import Reached, Target
from experiments.planning.trust import with_code

MARKER = (
    "from pathlib import Path\nPath('ran').touch()\nfrom gossip import DPSGD as X\nfrom torch.nn import Linear as Net\n"
)


@pytest.fixture
def runs(tmp_path, monkeypatch):
    """The configs that `check` has run, in a folder with the file m.py, which leaves the file "ran" when it is imported."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "m.py").write_text(MARKER)
    found = []
    rows = [{"round": 0, "seconds": 0.0, "error": 1.0}, {"round": 4, "seconds": 1.0, "error": 0.5}]
    monkeypatch.setattr("experiments.planning.check.run", lambda config, place: found.append(config))
    monkeypatch.setattr("experiments.planning.check.records.read", lambda place: SimpleNamespace(rows=rows))
    return found


def received(folder, *options):
    runs = [{"name": "a", "options": words, "rounds": 4, "seconds": 1.0} for words in (["n=2"], ["n=2", *options])]
    (folder / "plan.json").write_text(json.dumps({"target": 0.5, "metric": "error", "runs": runs}))


@pytest.mark.parametrize(
    "options",
    [
        "algorithm=m.py:X",
        "compressor='m.py:X'",
        "task.model=m.py:Net",
        "task.model=m.Net",
        "task.model=m",
        "++task.model=m",
        "task/model=../../m",
        "task=python task.path=m.pyc",
        "task=hf task.path=m",
        "task.model=transformers task.model.name=m +task.model.trust_remote_code=true",
        "algorithm._target_=m.X",
        "cost=internet cost.links.topology._target_=m.X",
        "+task.extra={_target_:m.X}",
        "algorithm.optimizer=[{_target_:m.X}]",
        "task.path=${oc.create:{_target_:m.X}}",
        "device=${oc.env:HOME}",
        "hydra.searchpath=[pkg://m]",
        "+cost@task=file",
        "~task.model._partial_",
        "recipe=planned.yaml",
        "resume=.",
        "--config-dir=.",
        "--task.model=m.Net",
    ],
)
def test_a_received_plan_runs_nothing_if_an_option_may_run_code(options, runs, tmp_path, capsys):
    received(tmp_path, *options.split())
    assert command.main(["check", "."]) == 2
    said = capsys.readouterr().err
    assert "may run code" in said
    assert options.split()[-1] in shlex.split(said.rpartition("run: ")[2])
    assert not runs
    assert not (tmp_path / "ran").exists()


def test_built_in_choices_numbers_and_data_paths_are_trusted():
    options = [
        "recipe=choco_sign",
        "task=csv",
        'task.path="my data.csv"',
        "task.target=price",
        "task/model=mlp",
        "clip=null",
    ]
    options += [
        "cost/work=constant",
        "cost.links.topology._target_=graphs.gaia",
        "optimizer.lr=1e-05",
        "++task.test=0.1",
    ]
    options += ["topology=edges", "topology.edges=[[0,1],[1,2]]", "algorithm.by=doubling", "overlap=true", "track=off"]
    assert with_code(options) == []


def test_check_disables_tracking(runs, tmp_path):
    received(tmp_path, "track=online")
    assert command.main(["check", "."]) == 0
    assert [config["track"] for config in runs] == ["off", "off"]


def test_check_runs_code_options_confirmed_on_the_command_line(runs, tmp_path, capsys):
    received(tmp_path, "algorithm=m.py:X", "task.model=m.py:Net")
    assert command.main(["check", ".", "algorithm=m.py:X"]) == 2  # one of two
    assert not (tmp_path / "ran").exists()
    assert command.main(shlex.split(capsys.readouterr().err.rpartition("gossip-sgd plan ")[2])) == 0
    assert runs[1]["task"]["model"] == "m.py:Net"
    assert command.main(["check", ".", "n=3"]) == 2
    assert "n=3 is not an option of the plan" in capsys.readouterr().err


def test_plan_is_trusted_only_in_the_folder_where_it_was_made(runs, tmp_path, monkeypatch):
    candidate = SimpleNamespace(name="a", words=lambda: ["n=2", "task.model=m.py:Net"])
    found = SimpleNamespace(candidate=candidate, reached=[Reached(4, 1)], per_round=0.25, seconds=1.0)
    keep(SimpleNamespace(found=[found], baselines=[], best=found, target=Target(0.5, "error")), tmp_path)
    assert command.main(["check", "."]) == 0
    with monkeypatch.context() as patch:  # where m.py is another file
        (tmp_path / "elsewhere").mkdir()
        patch.chdir(tmp_path / "elsewhere")
        assert command.main(["check", ".."]) == 2
    received(tmp_path, "task.model=m.py:Other")
    assert command.main(["check", "."]) == 2
    assert len(runs) == 1


OWN = MARKER + "train, test = None, None\ndef model(): ...\nclass Mine(X): ...\n"


@pytest.mark.parametrize(
    ("options", "taken"),
    [
        ("task=python task.path=mine.py", True),
        ("task=python task.path='code/mine.py' task.model=mine.py:model algorithm=mine.py:Mine dtype=float64", True),
        ("task=python task.path=download/plan/mine.py", False),
        ("task=python task.path=download/mine.py", False),
        ("task=python task.path=link.py", False),
        ("task=python task.path=.venv/mine.py", False),
        ("task=python task.path=../mine.py", False),
        ("task=python task.path=mine.py ++task.path=download/plan/mine.py", False),
        ("task=python task.path=script.py", False),
        ("task=python task.path=mine.py task.model=os.abort", False),
        ("task=python task.path=mine.py algorithm._target_=mine.Mine", False),
        ("task.model=mine.py:Net", False),  # which it only imports
        ("task.model=download/plan/mine.py:model", False),
    ],
)
def test_legacy_plan_may_run_only_code_from_user_files(options, taken, runs, tmp_path, monkeypatch):
    work = tmp_path / "work"
    for folder in ("..", ".", "code", ".venv", "download", "download/plan"):
        (work / folder).resolve().mkdir(parents=True, exist_ok=True)
        (work / folder / "mine.py").resolve().write_text(OWN)
    (work / "script.py").write_text(MARKER)
    (work / "link.py").symlink_to(work / "download/plan/mine.py")
    monkeypatch.chdir(work)
    received(work / "download/plan", *options.split())
    assert command.main(["check", "download/plan"]) == (0 if taken else 2)
    assert len(runs) == (2 if taken else 0)
    assert taken or not (work / "ran").exists()
