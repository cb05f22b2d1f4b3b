"""Whenever torchrun's SIGTERM reaches rank 0 after another rank has failed, the record names that failure."""

import signal
from types import SimpleNamespace

import pytest
import torch.distributed as dist

import gossip
from experiments.config.cli import command_line
from experiments.jobs import job, recording
from experiments.record import records, tracking
from experiments.runners.processes import launch, preemption
from tests.support.configs import config


def lose_peer(*arguments):
    raise gossip.PeerError("rank 1 has ended")


@pytest.fixture
def store(monkeypatch):
    """Make this process rank 0 of a run whose rank 1 has failed, and return their store."""
    store = dist.HashStore()
    store.set("first", "rank 1 failed: the cause")
    transport = SimpleNamespace(rank=0, backend="gloo", store=lambda *_, **__: store, gather=lambda own, _: [own])
    monkeypatch.setattr(launch, "under_torchrun", lambda: True)
    monkeypatch.setattr(launch, "count_processes", lambda config: 2)
    monkeypatch.setattr(job, "report_ready", lambda timeout: None)
    monkeypatch.setattr(gossip, "connect", lambda **_: transport)
    monkeypatch.setattr(job, "run_rank", lose_peer)
    monkeypatch.setenv("RANK", "0")
    return store


@pytest.mark.parametrize(
    ("module", "name"),
    [(tracking, "open_tracker"), (job, "run_rank"), (job, "_read_first_failure")],
    ids=["before the training", "during it", "after its error"],
)
def test_sigterm_after_rank_failure_records_the_original_error(module, name, tmp_path, monkeypatch, request, store):
    former, called = signal.signal(signal.SIGTERM, command_line._interrupt), getattr(module, name)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, former))

    def call_after_sigterm(*arguments, **options):
        signal.raise_signal(signal.SIGTERM)
        return called(*arguments, **options)

    monkeypatch.setattr(module, name, call_after_sigterm)
    with pytest.raises((launch.WorkerError, KeyboardInterrupt)):  # an interrupt must not end the tests
        job.run(config("task=quadratic", "launch=blocks", "track=off", "progress=false"), tmp_path)
    status = records.read(tmp_path).status
    assert (status["status"], status["reason"].splitlines()[-1]) == ("failed", "rank 1 failed: the cause")
    assert signal.getsignal(signal.SIGTERM) is command_line._interrupt


def test_sigterm_after_which_all_ranks_have_saved_is_an_interruption(tmp_path, monkeypatch, request, store):
    store.delete_key("first")
    former = signal.signal(signal.SIGTERM, command_line._interrupt)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, former))

    def save_on_sigterm(*arguments):
        with preemption.deferred(True):
            raise preemption.Preempted

    monkeypatch.setattr(job, "run_rank", save_on_sigterm)
    with pytest.raises(KeyboardInterrupt, match="SIGTERM"):
        job.run(config("task=quadratic", "launch=blocks", "track=off", "progress=false"), tmp_path)
    assert records.read(tmp_path).status["status"] == "interrupted"


def test_divergence_at_another_rank_is_recorded_as_such(tmp_path, monkeypatch, store):
    store.set("divergence", "worker 1 has overflowed")
    monkeypatch.setattr(gossip, "disconnect", lambda: None)
    monkeypatch.setattr(recording, "format_summary", lambda *_, **__: "")  # this run has no evaluation
    job.run(config("task=quadratic", "launch=blocks", "track=off", "progress=false"), tmp_path)
    status = records.read(tmp_path).status
    assert status["status"] == "diverged"
    assert "worker 1 has overflowed" in status["reason"]
