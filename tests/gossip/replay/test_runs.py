"""A compiled run stops, resumes, diverges and warns as an ordinary one does, whatever the compiler and the cache do."""

import copy
import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR

import gossip
import graphs
from gossip import checkpoint
from gossip.replay import choice, loop
from gossip.run.lockstep import LockstepRun
from gossip.run.options import RunOptions
from gossip.utils import native
from tests.support import slow_unless
from tests.support.replay import (
    DECLINED,
    RING,
    SGD,
    D,
    N,
    collect_warnings,
    compare,
    make_task,
    needs_compiler,
    restart_stopwatch,
)

pytestmark = needs_compiler
ROUNDS = 40
INVERSE = gossip.scheduled(SGD, partial(LambdaLR, lr_lambda=lambda t: 10 / (10 + t)))
COSINE = gossip.scheduled(partial(SGD, momentum=0.9), partial(CosineAnnealingLR, T_max=ROUNDS))
CASES = {
    "signs": (gossip.Choco(INVERSE, gossip.Sign(), 0.3), RING),
    "one peer": (gossip.DPSGD(COSINE), graphs.one_peer_exponential(N)),
    "top-k": (gossip.Choco(SGD, gossip.TopK(0.3), 0.2), RING),
    "random-k": (gossip.Choco(SGD, gossip.RandK(0.3), 0.1), RING),
    "QSGD": (gossip.Choco(COSINE, gossip.QSGD(16), 0.3), RING),
    "coin": (gossip.ProxSkip(SGD), RING),
    "two gradients": (gossip.GTHSGD(SGD), RING),
}


def start(algorithm, schedule=RING, compile=True, rounds=ROUNDS):
    task = make_task(dtype="float32")
    run = LockstepRun(task, algorithm, schedule, task.initial().repeat(N, 1), RunOptions(seed=2))
    choice.choose_rounds(run, rounds, compile)
    return run


@pytest.mark.parametrize("name", [slow_unless(i < 2, name) for i, name in enumerate(CASES)])
def test_stops_and_a_resume_change_no_bit(name, caplog):
    whole, stopped, resumed = (start(*CASES[name]) for _ in range(3))
    for stop in (1, 2, 7, 13):
        stopped.advance_to(stop)
    table = copy.deepcopy(checkpoint.capture_table(stopped.engine.state, stopped.net, stopped.round))
    resumed.engine.steps = checkpoint.restore(table, resumed.engine.state, resumed.net)
    for run in (whole, stopped, resumed):
        run.advance_to(ROUNDS)
        assert torch.equal(run.models, whole.models)
        assert torch.equal(run.losses, whole.losses)
        assert torch.equal(run.bits, whole.bits)
    assert DECLINED not in caplog.text


def test_gradients_and_links_are_counted():
    ordinary, compiled = (start(gossip.DFedSAM(SGD), compile=each) for each in (False, True))
    for run in (ordinary, compiled):
        run.advance_to(ROUNDS)
    assert compiled._gradients.per_step == ordinary._gradients.per_step == 2
    assert compiled.used_links == ordinary.used_links == [True, False]
    assert compiled.net.meter.edges == ordinary.net.meter.edges


def test_state_that_moves_in_memory_is_followed():
    whole, moved = start(gossip.DPSGD(SGD)), start(gossip.DPSGD(SGD))
    moved.advance_to(11)
    moved.models.share_memory_()
    for run in (whole, moved):
        run.advance_to(ROUNDS)
    assert torch.equal(moved.models, whole.models)


# -- errors and warnings ---------------------------------------------------------------------------------------------


def fail(error, task, algorithm, **options):
    with pytest.raises(error) as caught:
        list(gossip.simulate(task, algorithm, RING, 1000, every=1000, **options))
    return str(caught.value)


@pytest.mark.parametrize(
    "compressor", [None, gossip.Sign(), *(slow_unless(False, each) for each in (gossip.TopK(0.5), gossip.QSGD(16)))]
)
def test_diverging_run_raises_the_ordinary_error(compressor):
    optimizer = partial(SGD, lr=9.0)
    algorithm = gossip.DPSGD(optimizer) if compressor is None else gossip.Choco(optimizer, compressor, 0.3)
    diverge = partial(fail, gossip.NotFinite, make_task(dtype="float32"), algorithm)
    assert diverge(compile=True) == diverge()


@pytest.mark.parametrize("sign", [1, -1])
def test_index_out_of_range_raises_torchs_error(sign):
    values = torch.arange(21.0)

    def gradient(x, workers, step):
        return x - values.index_select(0, workers + 8 + sign * step)[:, None]

    records = gossip.simulate(gradient, gossip.DPSGD(SGD), RING, 20, x0=torch.zeros(D), compile=True)
    assert [next(records).round for _ in range(9)] == list(range(1, 10))
    with pytest.raises(IndexError, match="out of range"):
        next(records)


def list_warnings(task, algorithm, **options):
    """Return each warning with the first record that follows it."""
    found = []
    with collect_warnings() as texts:
        for record in gossip.simulate(task, algorithm, RING, 200, **options):
            found += [(record.round, text) for text in texts[len(found) :]]
    return found


def test_choco_warns_of_its_lag_with_the_same_words():
    warn = partial(list_warnings, make_task(d=300), gossip.Choco(SGD, gossip.TopK(0.01), 0.002), every=50)
    ((_, text),) = expected = warn()
    assert "not keeping the workers' copies" in text
    assert warn(compile=True) == expected


def test_ctrl_c_ends_the_loop(monkeypatch):
    run = start(gossip.DPSGD(SGD), rounds=10**12)
    run.advance_to(3)
    timer = threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT))
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            timer.start()
            run.advance_to(10**12)
    finally:
        timer.join()
        signal.signal(signal.SIGINT, handler)


@pytest.mark.parametrize(("seconds", "rounds"), [(0.0, 1), (1e9, 60)])
def test_slow_rounds_return_to_python_sooner(seconds, rounds, monkeypatch):
    monkeypatch.setattr(loop, "CALL_SECONDS", seconds)
    run = start(gossip.DPSGD(SGD), rounds=1000)
    run.advance_to(130)
    run._advance_towards(190)
    assert run.round == 130 + rounds


# -- the note on slow runs -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seconds", "options", "count"),
    [
        (0.0, {}, 1),
        (1e9, {}, 0),
        (0.0, {"compile": True}, 0),
        (0.0, {"overlap": True}, 0),
        (0.0, {"task": lambda x, workers, step: x, "x0": torch.ones(D)}, 0),
    ],
)
def test_slow_run_hears_of_the_option_once_if_it_could_use_it(seconds, options, count, monkeypatch, caplog):
    restart_stopwatch(monkeypatch, seconds)
    list(
        gossip.simulate(**{"task": make_task(), "algorithm": gossip.DPSGD(SGD), "mixing": RING, "rounds": 5} | options)
    )
    assert caplog.text.count("With compile=true") == count


@needs_compiler
def test_short_runs_of_a_process_count_together_and_hear_once(monkeypatch, caplog):
    restart_stopwatch(monkeypatch, 12)
    ticks = itertools.count()
    monkeypatch.setattr(choice, "time", SimpleNamespace(perf_counter=lambda: next(ticks)))  # a second for each round
    notes = []
    for overlap, rounds in [(False, 5), (True, 20), (False, 5), (True, 5), (False, 5), (False, 20)]:
        list(gossip.simulate(make_task(), gossip.DPSGD(SGD), RING, rounds, overlap=overlap))
        notes.append(caplog.text.count("With compile=true"))
    assert notes == [0, 0, 0, 0, 1, 1]  # rounds with overlap cannot compile, so they neither count nor use up the note


# -- the compiler and the cache --------------------------------------------------------------------------------------


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "gossip-sgd" / "compiled"


def test_missing_compiler_is_declined(monkeypatch):
    monkeypatch.setattr(native, "compiler", lambda: None)
    assert "no C++ compiler" in compare(gossip.DPSGD(SGD), tolerance=0)


def test_failing_compiler_is_declined(cache, monkeypatch):
    monkeypatch.setenv("CXX", "false")
    assert "cannot be built" in compare(gossip.DPSGD(SGD), tolerance=0)


def test_sweep_shares_one_library_and_replaces_it_if_it_is_damaged(cache):
    for lr, seed, graph in ((0.02, 0, graphs.ring(N)), (0.03, 1, graphs.path(N))):
        assert compare(gossip.DPSGD(partial(SGD, lr=lr)), mixing=graph, seed=seed) is None
    (library,) = cache.glob("*.so")
    intact = library.read_bytes()
    library.unlink()  # this process has mapped the file, so it must not be overwritten
    library.write_bytes(intact[:1000])
    assert compare(gossip.DPSGD(SGD)) is None
    assert len(intact) in [file.stat().st_size for file in cache.glob("*.so")]


def test_cache_that_cannot_be_written_is_left_out(cache):
    cache.parent.touch()  # a file in place of the folder stops root too
    assert compare(gossip.DPSGD(SGD)) is None


def test_two_jobs_fill_one_cache_at_once(cache, caplog):
    def train(_):
        return next(gossip.simulate(make_task(), gossip.DPSGD(SGD), RING, 30, every=30, compile=True)).x

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(train, range(2))
    assert DECLINED not in caplog.text
    assert torch.equal(first, second)
    torch.testing.assert_close(first, next(gossip.simulate(make_task(), gossip.DPSGD(SGD), RING, 30, every=30)).x)


def test_names_and_floats_of_the_user_stay_out_of_the_source(monkeypatch):
    class Unmistakable(gossip.DPSGD):
        def compute(self, state, grad):
            state.x.add_(gossip.rng.uniform(gossip.rng.key(0, "unmistakable", torch.arange(N)), D), alpha=0.0123456)
            return super().compute(state, grad)

    sources = []
    compile_source = loop._compile
    monkeypatch.setattr(loop, "_compile", lambda source: sources.append(source) or compile_source(source))
    assert compare(Unmistakable(SGD)) is None
    (source,) = sources
    assert "nmistakable" not in source
    assert "123456" not in source
