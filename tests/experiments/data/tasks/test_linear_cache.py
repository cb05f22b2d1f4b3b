"""Jobs share a parsed LIBSVM file and its optimum through the disk, and get the same task whatever the cache's state."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest

from experiments.data.tasks import libsvm, linear
from tests.support import PATIENCE


@pytest.fixture(autouse=True)
def expected(tmp_path, monkeypatch):
    """Write a file, and return its task from before the cache takes such small files."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(linear, "_get_found", lambda *_: [])  # as if each job had its own process
    (tmp_path / "data").write_text("".join(f"{i % 2} {1 + i % 5}:1 {6 + i % 3}:0.{i}1\n" for i in range(1500)))
    uncached = make()
    assert not list(tmp_path.rglob("*.npz"))
    monkeypatch.setattr(libsvm, "_QUICK", 0)
    monkeypatch.setattr(linear, "_SLOW", 0)
    return uncached


def make(**options):
    task = linear.logistic("data", n=7, **options)
    return task.optimum.tolist(), task.least, task.smoothness, task.y.tolist(), task.report()


def forbid_work(monkeypatch):
    monkeypatch.delattr(libsvm, "_parse")
    monkeypatch.setattr("scipy.sparse.linalg.cg", None)


def test_second_job_neither_parses_nor_solves(expected, monkeypatch):
    assert make() == expected
    forbid_work(monkeypatch)
    assert make() == expected


def test_other_content_problem_or_solver_gets_its_own_optimum(tmp_path, monkeypatch):
    tasks = [make(), make(seed=1), make(l2=0.1), make(normalise=False)]
    file = tmp_path / "data"
    file.write_text(file.read_text().replace("1:1", "1:2", 1))
    tasks.append(make())
    monkeypatch.setattr(linear, "minimum", lambda *_: (np.zeros(8), 1.0))
    tasks.append(make())
    assert len({tuple(task[0]) for task in tasks}) == len(tasks)


def test_files_that_are_read_together_share_their_width(tmp_path):
    (tmp_path / "test").write_text("1 0:2 11:3\n")
    for paths in [("data",), ("data", "test"), ("test", "data")] * 2:
        for found, parsed in zip(libsvm.read(*paths), libsvm._parse(paths, None), strict=True):
            assert (type(found), found.shape, (found != parsed).sum()) == (type(parsed), parsed.shape, 0)


def flip(data, position):
    return data[:position] + bytes([data[position] ^ 64]) + data[position + 1 :]


DAMAGES = {
    "empty": lambda data: b"",
    "cut": lambda data: data[: len(data) // 2],
    "a value": lambda data: flip(data, data.index(b"NUMPY") + 140),
    "a shape": lambda data: data.replace(b"(1500,)", b"( 500,)"),
    "the list of arrays": lambda data: flip(data, data.index(b"PK\1\2") + 33),  # a long comment hides the others
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_cache_is_replaced(damage, expected, tmp_path, monkeypatch):
    make()
    for file in tmp_path.rglob("*.npz"):
        file.write_bytes(DAMAGES[damage](file.read_bytes()))
    assert make() == expected
    forbid_work(monkeypatch)
    assert make() == expected


@pytest.mark.parametrize("is_filled", [False, True])
def test_cache_may_be_read_only(is_filled, expected, monkeypatch):
    if is_filled:
        make()
        forbid_work(monkeypatch)
    monkeypatch.setattr(np, "savez", Mock(side_effect=PermissionError))  # a folder's mode would not stop root
    assert make() == expected


def test_two_jobs_may_write_at_once(expected, tmp_path, monkeypatch):
    both_have_written = threading.Barrier(2, timeout=PATIENCE)
    save = np.savez
    monkeypatch.setattr(np, "savez", lambda *args: (save(*args), both_have_written.wait()))
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda _: make(), range(2))) == [expected] * 2
    assert len(list(tmp_path.rglob("*.npz"))) == 2
    forbid_work(monkeypatch)
    assert make() == expected
