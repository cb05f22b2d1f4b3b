"""Runs `gossip-sgd` in forked processes, which need not import anything again."""

import atexit
import contextlib
import os
import signal
import sys
import tempfile
import traceback
from multiprocessing import forkserver

import gossip
from experiments import console
from experiments.config import stored_code
from experiments.jobs.job import DIVERGED
from experiments.record import writing
from experiments.runners.loop import TrainingLoop
from experiments.runners.processes import pool
from tests.random_runs.drawing import COMMON, merge
from tests.support import PATIENCE, import_for_good
from tests.support.cluster import hide_cluster
from tests.support.wandb_settings import confine


class Skipped(Exception):
    """A command was refused with a message or has diverged, or a relation does not apply to it."""


def prepare():
    """Do once what each command would repeat. This changes the process for good."""
    confine()
    hide_cluster()
    os.environ.update(OMP_NUM_THREADS="1", GOSSIP_OFFLINE="1", GLOO_SOCKET_IFNAME="lo")
    pool.start_context(
        ["gossip", "torch._dynamo", "experiments.jobs.job", "tests.random_runs.own"]
    )  # which imports PyG
    import_for_good("tests.support.fork_server", "torch_geometric.nn", "wandb", "experiments.compare")
    for command in ("train", "compare"):  # runpy warns of a module that is imported already
        del sys.modules[f"experiments.{command}"]
    stored_code._list_built_in_targets("task")
    writing.read_versions()
    writing.read_git_state()
    gossip.gamma_is_unstable = lambda *_: False  # this trial takes seconds, and can only add a warning


def train(folder, *overrides, **options):
    run("train", *merge([*COMMON, *overrides]), f"hydra.run.dir={folder}", **options)


def run(*arguments, stop=None, may_skip=False):
    """Return the output of `gossip-sgd ARGUMENTS`. With stop=(round, signal), it gets that signal after that round.

    A refusal or a divergence is a failure, unless `may_skip` is set.
    """
    with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
        if not (child := os.fork()):
            code = 1
            try:
                code = _run_in_child(arguments, stop, output)
            finally:
                os._exit(code)
        try:
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)  # W&B's service dies with its job, as on a cluster
        output.seek(0)
        text = output.read()
    assert "traceback" not in text.lower(), f"traceback: {text[-300:]}"
    if may_skip and code == DIVERGED:
        raise Skipped("diverged")
    if may_skip and code and "error: " in text:
        raise Skipped(text.partition("error: ")[2])
    assert bool(code) == bool(stop), f"exit code {code}: {text[-300:]}"
    return text


def _run_in_child(arguments, stop, output):
    os.setpgid(0, 0)
    os.dup2(output.fileno(), 1)
    os.dup2(output.fileno(), 2)
    signal.alarm(int(PATIENCE))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
    atexit._clear()  # the parent's handlers would remove its temporary folders
    # Use the parent's fork server, for which only the parent can wait.
    forkserver.ensure_running = forkserver._forkserver.ensure_running = lambda: None
    forkserver._forkserver._forkserver_pid = None
    if stop:
        _signal_after(*stop)
    sys.argv = ["gossip-sgd", *arguments]
    try:
        return console.main()
    except SystemExit as end:
        if isinstance(end.code, str):
            print(end.code)
            return 1
        return end.code or 0
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
        atexit._run_exitfuncs()


def _signal_after(round, number):
    advance = TrainingLoop._advance_run

    def signal_and_advance(loop):
        loop.run.poll.next = int(loop.run.round) + 1  # look for signals in each round, as a slow run does
        if loop.run.round >= round:
            TrainingLoop._advance_run = advance
            gossip.checkpoint.wait()  # a first checkpoint may still be written in the background
            signal.raise_signal(number)
        return advance(loop)

    TrainingLoop._advance_run = signal_and_advance
