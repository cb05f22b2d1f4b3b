"""Permissions, interruptions and a lack of memory while arrays are cached."""

import errno
import os
from unittest.mock import Mock

import numpy as np
import pytest

from experiments.config.cli.command_line import format_error
from experiments.data.files.array_cache import kept
from gossip.utils.cache_folder import keep


def test_only_the_owner_may_read_cached_arrays(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    previous = os.umask(0o022)
    try:
        kept("patients", lambda: (np.arange(3),))
    finally:
        os.umask(previous)
    assert [file.stat().st_mode & 0o777 for file in tmp_path.rglob("*.npz")] == [0o600]


def test_interrupted_write_leaves_no_file(tmp_path):
    def write(file):
        file.write(b"half")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        keep(tmp_path / "cache" / "a.npz", write)
    assert not list((tmp_path / "cache").iterdir())


def test_cache_that_does_not_fit_the_memory_is_not_taken_for_damaged(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    load = Mock(return_value=(np.ones(3),))
    kept("a", load)
    monkeypatch.setattr(np, "load", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        kept("a", load)
    assert load.call_count == 1


def test_errors_name_a_lack_of_memory_or_else_their_class():
    assert format_error(MemoryError()) == "Memory ran out (MemoryError)"
    assert format_error(OSError(errno.ENOMEM, "no")).startswith("Memory ran out")
    assert format_error(AssertionError()) == "AssertionError"
