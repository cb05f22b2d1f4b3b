"""Live runs go on from checkpoints: each worker from its own, and what does not fit is refused before anything changes."""

import time
from functools import partial

import pytest
import torch

import gossip
import graphs
from experiments import train
from experiments.config.resume import resuming
from experiments.jobs import job
from experiments.record import records
from gossip.clocks.live.clock import Live
from tests.support import launch, values
from tests.support.pace import live_workers_in_step
from tests.support.short_runs import configured

SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)


def alone(folder, algorithm, d=3, **options):
    """A worker without neighbours, at one."""
    x = torch.ones(1, d, dtype=torch.float64)
    return Live(algorithm, x, graphs.complete(1), 0, str(folder / f"store-{time.monotonic_ns()}"), **options)


def stepped(worker, steps=1):
    for _ in range(steps):
        worker.step(lambda x: x.clone())
    return worker


@pytest.mark.parametrize(
    ("algorithm", "leaves"),
    [
        (gossip.DPSGD(SGD), {"x"}),
        (gossip.Choco(SGD), {"x"}),
        (gossip.MoniquaSGD(SGD, theta=8.0), {"x"}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_live_worker_resumes_from_state_dict_without_per_edge_state(tmp_path, algorithm, leaves):
    worker = stepped(alone(tmp_path, algorithm), 3)
    saved = worker.state_dict()
    assert set(saved["leaves"]) == leaves
    again, third = (alone(tmp_path, algorithm, answers=False) for _ in range(2))
    for one in (again, third):  # the second does not start from what the first has made of the momentum
        one.load_state_dict(saved)
        assert one.total == 3
        stepped(one)
    assert torch.equal(again.x, stepped(worker).x)
    assert torch.equal(third.x, again.x)


@pytest.mark.parametrize(
    ("algorithm", "d", "told"),
    [
        (gossip.DPSGD(SGD), 4, r"float64 rows \(1, 3\) for x, and this run has torch.float64 rows \(1, 4\)"),
        (gossip.DPSGD(partial(torch.optim.Adam, lr=0.1)), 3, "has SGD for opt, and this run has Adam"),
        (gossip.DeepSqueeze(SGD), 3, "has nothing for c, and this run has"),
    ],
    ids=["model", "optimizer", "algorithm"],
)
def test_a_state_dict_of_another_run_is_refused_and_changes_nothing(tmp_path, algorithm, d, told):
    saved = stepped(alone(tmp_path, gossip.DPSGD(SGD))).state_dict()
    other = alone(tmp_path, algorithm, d, answers=False)
    with pytest.raises(ValueError, match=f"The live checkpoint .*{told}"):
        other.load_state_dict(saved)
    assert other.total == 0
    assert torch.equal(other.x, torch.ones_like(other.x))


def resumed(rank, size, store):
    """Both load a model of 100; rank 0 steps and exchanges long before rank 1 has loaded. Its momentum is loaded too."""
    torch.set_num_threads(1)
    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(1, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0, momentum=0.9)
    optimizer = gossip.wrap(optimizer, gossip.DPSGD(), graphs.path(size), clock="live", transport=transport)
    saved = optimizer.state_dict()
    saved["live"]["leaves"]["x"].fill_(100.0)
    time.sleep(rank)
    optimizer.load_state_dict(saved)
    while optimizer.total < 40:
        optimizer.step()
        time.sleep(0.005)
    report = optimizer.finish()
    gossip.disconnect()
    return model.weight.item(), report["exchanges"] + report["answers"]


@pytest.mark.slow
def test_resumed_worker_exchanges_only_with_neighbours_that_have_loaded(tmp_path):
    for weight, exchanges in values(launch(resumed, 2, tmp_path)):
        assert weight == pytest.approx(100.0, abs=1e-9)
        assert exchanges > 0


LIVE = (
    "clock=live",
    "launch=workers",
    "n=3",
    "topology=ring",
    "task=quadratic",
    "clock.pace=0.005",
    "checkpoint_every=5",
)


@pytest.fixture(scope="module")
@live_workers_in_step()
def before(tmp_path_factory):
    """The folder of a live run of 20 rounds."""
    folder = tmp_path_factory.mktemp("before")
    train.run(configured(*LIVE, "rounds=20", "evaluate_every=5"), folder)
    return folder


@pytest.mark.integration
def test_round_0_of_a_live_run_is_before_any_exchange(before):
    first = records.read(before).rows[0]
    assert (first["round"], first["bits"]) == (0, 0)
    assert first["consensus/distance"] < 1e-12


@pytest.mark.integration
@live_workers_in_step()
def test_a_live_run_resumes_from_its_workers_checkpoints(before, tmp_path):
    former = records.read(before)
    assert {path.name for path in before.glob("*.pt")} >= {
        f"live-{w}{k}.pt" for w in range(3) for k in ("", ".1", ".2")
    }
    with pytest.raises(ValueError, match=r"older checkpoint, but a run resumes from live-0.pt"):
        resuming.find_source_folder({"resume": before / "live-0.1.pt"})
    train.run(configured(*LIVE, "rounds=40", "evaluate_every=5", f"resume={before}"), tmp_path)
    record = records.read(tmp_path)
    rounds = [row["round"] for row in record.rows]
    assert rounds == sorted(set(rounds))
    assert rounds[-1] == 40
    assert str(record.rows[: len(former.rows)]) == str(former.rows)  # the first loss is NaN
    error = [row["eval/average/suboptimality"] for row in record.rows]
    reached = len(former.rows) - 1
    assert max(error[reached:]) < 0.5 * error[0]  # it went on from there, and did not start anew
    assert rounds[reached + 1] > 20
    assert record.rows[reached + 1]["seconds"] > former.rows[-2]["seconds"]
    assert record.rows[reached + 1]["bits"] >= former.rows[-1]["bits"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("change", "lacks", "told"),
    [
        ((), "live-", r"no checkpoint at .*live-0\.pt"),
        (("n=4",), None, "n=3 before and 4 now"),
        (("algorithm=choco",), None, "run with algorithm._target_=gossip.DPSGD"),
        (("optimizer=adam",), None, "has SGD for opt, and this run has Adam"),
        (("rounds=20",), None, r"at round 2\d already"),
    ],
    ids=["all files are missing", "n", "algorithm", "optimizer", "nothing is left to do"],
)
def test_invalid_resume_raises_before_any_process_starts(before, tmp_path, monkeypatch, change, lacks, told):
    folder = tmp_path / "there"
    folder.mkdir()
    for path in before.glob("*.pt"):
        if lacks is None or not path.name.startswith(lacks):
            (folder / path.name).write_bytes(path.read_bytes())
    monkeypatch.setattr(job.launch, "run_processes", lambda *_, **__: pytest.fail("processes were started"))
    with pytest.raises((ValueError, FileNotFoundError), match=told):
        train.run(configured(*LIVE, "rounds=40", *change, f"resume={folder}"), tmp_path / "here")
