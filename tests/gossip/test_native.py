"""Whatever the compiler does and whatever the cache holds, a process gets a working library or goes on without one."""

import contextlib
import logging
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from gossip.utils import native
from gossip.utils.once import forget_warnings
from tests.support import NEVER, PATIENCE, until
from tests.support.timing import Clock

REAL = native.compiler()
pytestmark = pytest.mark.skipif(REAL is None, reason="no C++ compiler: neither g++ nor clang++")
OUTPUT = "for word; do output=$word; done"


class Host:
    """A source of one function, an empty cache, and a compiler that is a shell script and counts its calls."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.cache, self.source = folder, folder / "gossip-sgd" / "compiled", folder / "answer.cpp"
        self.source.write_text('extern "C" int answer() { return 42; }\n')
        self.use(f'{REAL} "$@"')
        monkeypatch.setenv("XDG_CACHE_HOME", str(folder))
        monkeypatch.setenv("CXX", str(folder / "cxx"))
        monkeypatch.delenv("GOSSIP_KERNELS", raising=False)
        forget_warnings()
        monkeypatch.setattr(native, "LOCK_SECONDS", NEVER)
        monkeypatch.setattr(native, "BUILD_SECONDS", NEVER)

    def use(self, script):
        (self.folder / "cxx").write_text(f'#!/bin/sh\necho "$@" >> "{self.folder}/calls"\n{script}\n')
        (self.folder / "cxx").chmod(0o755)

    @property
    def calls(self):
        return (self.folder / "calls").read_text().splitlines()

    def answer(self, *_):
        """What a new process gets."""
        library = native.OptionalLibrary(self.source, answer=()).load()
        return library and library.answer()


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


@pytest.mark.integration
def test_a_damaged_library_is_never_loaded(host, monkeypatch):
    assert host.answer() == 42
    (file,) = host.cache.glob("*.so")
    whole, load = file.read_bytes(), native._load

    def load_if_whole(path, functions):  # the real thing would kill the tests
        assert path != file or path.read_bytes() == whole
        return load(path, functions)

    monkeypatch.setattr(native, "_load", load_if_whole)
    half = len(whole) // 2
    for damaged in (b"", whole[: half // 10], whole[:half], whole[:-1], whole[:half] + bytes(len(whole) - half)):
        file.unlink()
        file.write_bytes(damaged)
        assert host.answer() == 42
    assert host.answer() == 42
    assert len(host.calls) == 6


@pytest.mark.integration
@pytest.mark.parametrize(
    "make", [os.mkdir, os.mkfifo, lambda path: os.symlink(path, path)], ids=["folder", "pipe", "loop"]
)
def test_library_loads_despite_unexpected_cache_entries(host, make):
    host.answer()
    for file in list(host.cache.iterdir()):
        file.unlink()
        make(file)
    assert host.answer() == 42


@pytest.mark.integration
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (f"printf 'Gr\\374\\337e\\n' >&2; {REAL} \"$@\"", 42),
        (f'case "$1" in -fopenmp) exit 1;; esac; {REAL} "$@"', 42),
        (f'read line; {REAL} "$@"', 42),
        ("printf 'error: \\374\\n'; exit 1", None),
        ("exit 0", None),
        ("kill -9 $$", None),
        (f'{REAL} "$@" -fvisibility=hidden', None),
        (f'{OUTPUT}; echo text > "$output"', None),
        (f'{OUTPUT}; {REAL} "$@" -o "$output.whole"; head -c 1500 "$output.whole" > "$output"', None),
        (f"echo 'int x = (__builtin_trap(), 1);' | {REAL} \"$@\" -x c++ -", None),
    ],
    ids=["latin", "no_openmp", "asks", "fails", "no_file", "killed", "hidden", "no_library", "cut", "crashes_at_load"],
)
def test_compiler_failure_falls_back_to_torch_and_warns_once(host, caplog, script, expected):
    host.use(script)
    assert host.answer() == expected
    calls = host.calls
    assert host.answer() == expected
    assert host.calls == calls, "the second start has tried again"
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert ["slower torch code runs" in text for text in warnings] == [True] * (expected is None)
    assert len(list(host.cache.glob("*.so"))) == (expected is not None)


@pytest.mark.integration
def test_failed_build_is_retried_after_expiry_or_compiler_change(host, monkeypatch):
    host.use("exit 1")
    assert host.answer() is None
    with monkeypatch.context() as later:
        later.setattr(native, "RETRY_SECONDS", 0)
        assert host.answer() is None
    assert len(host.calls) == 4
    host.use(f'{REAL} "$@"')
    assert host.answer() == 42


@pytest.mark.integration
def test_hanging_compiler_is_killed_and_not_retried(host, monkeypatch):
    file, popen = host.folder / "child", subprocess.Popen

    def start_and_let_it_fork(*args, **options):
        process = popen(*args, **options)
        until(lambda: file.exists() and file.read_text())
        return process

    monkeypatch.setattr(subprocess, "Popen", start_and_let_it_fork)
    monkeypatch.setattr(native, "BUILD_SECONDS", 0.1)
    host.use(f'sleep 600 & echo $! > "{file}"; wait')
    assert host.answer() is None
    host.source.write_text("// another library")
    assert host.answer() is None
    assert len(host.calls) == 1
    with contextlib.suppress(psutil.NoSuchProcess):
        until(lambda: psutil.Process(int(file.read_text())).status() == psutil.STATUS_ZOMBIE)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("script", "expected", "calls"), [(f'{REAL} "$@"', 42, 1), ("exit 1", None, 2)], ids=["works", "fails"]
)
def test_concurrent_ranks_share_one_build_attempt(host, script, expected, calls):
    host.use(f"sleep 0.1; {script}")
    with ThreadPoolExecutor(6) as ranks:
        assert list(ranks.map(host.answer, range(6))) == [expected] * 6
    assert len(host.calls) == calls


def test_waiting_ranks_build_in_parallel_if_nothing_was_cached(tmp_path, monkeypatch):
    """As on a full disk, where neither a library nor a failure can be kept."""
    together, waiting, clock = threading.Barrier(3, timeout=PATIENCE), set(), Clock()

    def sleep(seconds):
        waiting.add(threading.get_ident())
        time.sleep(seconds)

    clock.sleep = sleep
    monkeypatch.setattr(native, "time", clock)

    def rank(_):
        with native._wait_for_first_process(tmp_path / "lock"):
            return together.wait()

    with ThreadPoolExecutor(3) as ranks:
        with native._wait_for_first_process(tmp_path / "lock"):
            results = ranks.map(rank, range(3))
            until(lambda: len(waiting) == 3)
        assert sorted(results) == [0, 1, 2]


@pytest.mark.integration
def test_library_loads_from_cache_if_temp_dir_is_noexec(host, monkeypatch):
    load = native._load

    def load_only_in_cache(path, functions):
        if not path.is_relative_to(host.cache):
            raise OSError("failed to map segment from shared object")
        return load(path, functions)

    monkeypatch.setattr(native, "_load", load_only_in_cache)
    assert host.answer() == host.answer() == 42
    assert len(host.calls) == 1


@pytest.mark.integration
def test_macos_build_does_not_link_openmp(host, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert host.answer() == 42
    assert "openmp" not in "".join(call.partition(str(host.folder))[0] for call in host.calls)
