"""A credential reaches the code that needs it, and no file, tracker or page."""

import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

import experiments
import gossip
import graphs
from experiments import compare as compare_command
from experiments import export, tune
from experiments.config.options import compose_config
from experiments.config.resolving import resolve_config
from experiments.record import records, writing
from experiments.record.provenance import credentials
from experiments.record.provenance.settings import find_differences
from experiments.record.tracking.wandb_service import make_settings
from tests.support.command import here  # noqa: F401
from tests.support.configs import config
from tests.support.single_worker import alone  # noqa: F401

TOKEN = "hf_madeUpForThisTest0123"
TASK = """
import os, torch
from experiments.data.tasks.own import of

def make(n, seed, token=None, eos_token="END", fails=False, login=None, accessToken=None):
    if token != os.environ["EXPECTED"] or fails:
        raise RuntimeError(f"{token} is rejected")
    x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
    return of(lambda: torch.nn.Linear(4, 4), (x, x.argmax(1)), (x, x.argmax(1)), n=n, seed=seed)
"""
SMALL = ["task=mine.py:make", "n=2", "rounds=2", "track=off", "progress=false", "audit=false"]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(TASK)
    Path("given.yaml").write_text(f"- task.token={TOKEN}\n")
    Path("conf/study").mkdir(parents=True)
    Path("conf/study/given.yaml").write_text(f"# @package _global_\ntask:\n  token: {TOKEN}\n")
    with mock.patch.dict(os.environ, EXPECTED=TOKEN):
        yield


def find_leaks():
    files = (file for file in Path().rglob("*") if file.is_file() and file.name != "given.yaml")
    return [str(file) for file in files if TOKEN.encode() in file.read_bytes()]


@pytest.mark.parametrize(
    ("written", "values"),
    [
        ("+task.token=abc", ["abc"]),
        ("--task.api_key='a,b=c'", ["a,b=c"]),
        ("task.token=a,b", ["a", "b"]),
        ("task.login={user: 'x, secret: y', db: {password: p}}", ["p"]),
        *((text, []) for text in ("task.token=null", "task.token=${oc.env:A,b}", "algorithm.secret=3", "~task.token")),
        *((text, []) for text in ("task.tokenizer=gpt2", "task.pad_token=PAD", "task.think_token='<think>'")),
    ],
)
def test_only_credentials_move_to_the_environment(written, values, monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    (moved,) = credentials.move_to_environment([written])
    assert list(os.environ.values()) == values
    assert (moved == written) == (not values)
    assert credentials.hide_in_overrides([written, moved]) == [moved, moved]


@pytest.mark.integration
@pytest.mark.parametrize(
    "given", ["task.token=${oc.env:EXPECTED}", f"task.token={TOKEN}", "recipe=given.yaml", "-cd conf study=given"]
)
def test_a_sweep_that_is_continued_leaves_no_trace(given, project, here):  # noqa: F811
    options = ["-m", *SMALL, *given.split(), "checkpoint_every=2", "hydra/launcher=basic", "hydra.sweep.dir=s"]
    here(*options, "seed=0")
    here(*options, "seed=0,1")
    assert compare_command.main(["s", "html=page.html", "out=null"], print) == 0
    task = records.read("s/1").config["task"]
    assert (task["token"], task["eos_token"]) == ("***", "END")
    assert find_leaks() == []


def test_a_sweep_over_a_masked_option_is_refused(project, here):  # noqa: F811
    credentials.refuse_swept(
        ["task.token=a", "task.eos_token=a,b", "task.think_token='<a>','<b>'", "task.token=null,a"]
    )
    with pytest.raises(SystemExit, match="task.token is a credential by its name"):
        here("-m", *SMALL, f"task.token={TOKEN},other", "hydra/launcher=basic")
    assert find_leaks() == []


@pytest.mark.integration
def test_a_resume_and_an_export_read_it_again_or_name_it(project, here, capsys):  # noqa: F811
    here(*SMALL, f"task.token={TOKEN}", "checkpoint_every=2", "hydra.run.dir=a")
    os.environ["EXPECTED"] = "renewed"
    here(*SMALL, "task.token=renewed", "rounds=4", "resume=a", "hydra.run.dir=b")
    assert records.read("b").complete
    assert not any("other settings" in note.text for note in records.read("b").notes)
    for missing in ([], ["task.token='***'"]):
        with pytest.raises(SystemExit):
            here(*SMALL, *missing, "rounds=4", "resume=a")
        assert "task.token is a credential" in capsys.readouterr().err
    assert export.main(["a", "out=model.pt"]) == 0
    assert find_leaks() == []


def test_options_that_read_one_are_masked_however_short_it_is(project):
    os.environ.update(SERVICE_TOKEN="7", PAD_TOKEN="p")
    options = ["task=mine.py:make", "+my_secret='7'", "task.token=${my_secret}", "+task.copy=${task.token}"]
    options += ["+task.chain=[a,'${task.copy}']", "+task.header='Bearer ${oc.env:SERVICE_TOKEN}'"]
    options += ['+task.same="7"', "+task.pad=${oc.env:PAD_TOKEN}", "+task.time=${now:%f}", "task.login=${task.same}"]
    resolved = resolve_config(compose_config(options))
    assert (resolved["task"]["copy"], resolved["task"]["header"]) == ("7", "Bearer 7")
    stored = credentials.hide(resolved)
    changed = {key: value for key, value in stored["task"].items() if value != resolved["task"][key]}
    assert changed == {"token": "***", "copy": "***", "chain": ["***", "***"], "header": "***"}
    with pytest.raises(ValueError, match="task.copy is a credential"):
        credentials.refuse_hidden(stored | {"task": stored["task"] | {"token": "7"}})
    earlier = {key: value for key, value in resolved.items() if key != credentials.COPIES}  # it has them unmasked
    assert find_differences(earlier, resolved) == {}


@pytest.mark.integration
def test_a_copy_in_an_option_or_a_helper_key_leaves_no_trace(project, here):  # noqa: F811
    os.environ["SERVICE_TOKEN"] = TOKEN
    given = ["+auth=${oc.env:SERVICE_TOKEN}", "task.token=${auth}", "task.login=${auth}"]
    here(*SMALL, *given, "checkpoint_every=2", "hydra.run.dir=a")
    here(*SMALL, *given, "rounds=4", "resume=a", "hydra.run.dir=b")
    assert records.read("b").config["task"]["login"] == "***"
    assert find_leaks() == []


def test_runs_that_differ_in_a_masked_option_share_no_row_in_silence(tmp_path, monkeypatch):
    def write(seed, value, machine="here"):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / machine))
        header = writing.make_header({"seed": seed, "task": {"pool_token": value}})
        record = writing.Writer(tmp_path / str(seed), header, planned=1)
        record.log({"round": 1, "eval/average/loss": seed})
        record.finish()
        return tmp_path / str(seed)

    runs = [write(0, "cls"), write(1, "cls"), write(2, "mean"), write(3, "cls", "there")]
    assert all(records.read(run).config["task"] == {"pool_token": "***"} for run in runs)
    for chosen, sizes, has_note in [(runs[:2], [2], False), (runs[:3], [2, 1], False), (runs[::3], [2], True)]:
        found = experiments.compare(chosen, figure=False)
        assert list(map(len, found.members.values())) == sizes
        assert any("may differ in task.pool_token" in note for note in found.notes) == has_note
    assert len(experiments.compare(runs[:3], pool="task.pool_token", figure=False).members) == 1


@pytest.mark.integration
def test_an_error_that_quotes_it_is_stored_without_it(project, here):  # noqa: F811
    with pytest.raises(SystemExit):
        here(*SMALL, f"task.token={TOKEN}", "task.fails=true", "hydra.run.dir=a")
    assert "*** is rejected" in records.read("a").status["reason"]
    assert find_leaks() == []


@pytest.mark.integration
def test_the_setup_that_is_printed_and_logged_has_none(project, here, capsys):  # noqa: F811
    given = [f"task.token={TOKEN}", f"task.accessToken={TOKEN}", f"+task.login={{user: me, password: {TOKEN}}}"]
    here(*SMALL, *given, "hydra.run.dir=a")
    assert "'password': '***'" in Path("a/log.txt").read_text()
    assert TOKEN not in "".join(capsys.readouterr())
    assert find_leaks() == []


@pytest.mark.integration
def test_a_search_and_a_run_from_python_store_none(project):
    options = ["over={optimizer.lr: [0.1, 0.2]}", *SMALL, f"task.token={TOKEN}", "jobs=1", "stress=false", "out=t"]
    assert tune.main(options, print) == 0
    options = {"task": "mine.py:make", "task.token": TOKEN, "recipe": "choco_topk", "track": "off"}
    assert experiments.run(n=2, rounds=2, checkpoint_every=2, progress=False, **options).status == "done"
    assert find_leaks() == []


@pytest.mark.integration
def test_a_recorder_stores_none(project, alone):  # noqa: F811
    optimizer = gossip.wrap(
        torch.optim.SGD([torch.zeros(1, requires_grad=True)]), gossip.DPSGD(), graphs.complete(1), transport=alone
    )
    with experiments.Recorder(
        optimizer, "loop", api_key=TOKEN, args={"hf_token": TOKEN, "tokenizer": "gpt2"}
    ) as record:
        record.log(loss=1.0)
    assert records.read("loop").config["args"] == {"hf_token": "***", "tokenizer": "gpt2"}
    assert find_leaks() == []


def test_one_that_is_already_stored_is_not_shown(tmp_path):
    header = writing.make_header(config())
    header["config"]["task"]["token"] = TOKEN
    lines = header, {"round": 1, "eval/average/loss": 1.0}
    (tmp_path / records.METRICS).write_text("".join(json.dumps(line) + "\n" for line in lines))
    (tmp_path / records.RUN).write_text(json.dumps({"status": "running", "overrides": [f"task.token={TOKEN}"]}))
    run = records.read(tmp_path)
    assert run.config["task"]["token"] == "***"
    assert TOKEN not in repr([run.header, run.status])


def test_wandb_does_not_get_a_command_line_with_one(monkeypatch):
    for arguments, is_hidden in ((["--api-key", TOKEN], True), (["--tokenizer", "gpt2"], False)):
        monkeypatch.setattr(sys, "argv", ["script.py", *arguments])
        assert make_settings(1.0, False).x_disable_meta == is_hidden
