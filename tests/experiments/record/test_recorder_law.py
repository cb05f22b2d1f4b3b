"""Each number that a loop logs arrives in its record, in W&B and in `compare`. The loop keeps its own list to check that."""

import logging
import os
import time
from statistics import fmean
from unittest import mock

import pytest
import torch
import wandb

import experiments
import gossip
import graphs
from experiments.record import records, wandb_summary
from experiments.record.tracking.wandb_parts import read_rows
from tests.support import launch, made_once, values

pytestmark = pytest.mark.integration

METHODS = {
    "dpsgd": gossip.DPSGD,
    "choco": lambda: gossip.Choco(compressor=gossip.Sign(), gamma=0.5),
    "adpsgd": gossip.ADPSGD,
}
SEEDS = 0, 1
EPOCHS = 4
BEST_EPOCH = 2
BATCHES = 6
LOCAL_STEPS = 2
PAUSE = 0.005  # seconds in each step of the slow rank


class Killed(Exception):
    pass


class Loop:
    """One attempt at a training. `logged` maps the workers' mean steps to what this rank has logged there."""

    def __init__(self, transport, method, seed, folder, logged):
        self.transport = transport
        self.folder = folder
        self.logged = logged
        self.is_slow = transport.rank == seed  # rank 0, which writes, or the other one
        self.target = torch.tensor([1.0 + seed, 2.0]) + transport.rank
        self.x = torch.nn.Parameter(torch.zeros(2))
        model = torch.nn.ParameterList([self.x])
        sgd = torch.optim.SGD([self.x], lr=0.1, weight_decay=0.01)
        self.optimizer = gossip.wrap(
            sgd, METHODS[method](), graphs.complete(2), transport=transport, model=model, local_steps=LOCAL_STEPS
        )
        self.scheduler = self.optimizer.follow(torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95))

    def measure_accuracy(self):
        return 1 / (1 + (self.x.detach() - 2).square().sum().item())

    def note(self, **numbers):
        steps = self.transport.gather(self.optimizer.steps)
        self.logged.setdefault(sum(steps) // 2, {"steps_by_rank": steps}).update(numbers)

    def train(self, record, dies_in=None):
        optimizer = self.optimizer
        for epoch in optimizer.epochs(range(BATCHES), EPOCHS, checkpoint=self.folder / "last.pt"):
            for _ in epoch:
                time.sleep(PAUSE * self.is_slow)
                optimizer.zero_grad()
                loss = (self.x - self.target).square().sum()
                loss.backward()
                optimizer.step()
                self.scheduler.step()
                if optimizer.clock != "live":  # live workers must not meet inside an epoch
                    record.log(loss=loss)
                    self.note(loss=loss.item())
            number = epoch.number + 1
            record.log(samples=8 * optimizer.steps, last_loss=loss)
            self.note(samples=8 * optimizer.steps, last_loss=loss.item())
            if number == dies_in:
                raise Killed
            if number < EPOCHS:  # the run ends without an accuracy
                record.log(lambda: {"accuracy": self.measure_accuracy()}, epoch=number)
                own = self.measure_accuracy()
                with optimizer.average_model():
                    self.note(epoch=number, own=own, accuracy=self.measure_accuracy())
            if number == BEST_EPOCH:
                gossip.save(self.folder / "best.pt", optimizer)

    def evaluate_best_model(self, record):
        gossip.load(self.folder / "best.pt", self.optimizer)
        with self.optimizer.average_model():
            accuracy = self.measure_accuracy() / 2
        record.log({"test_accuracy": accuracy})
        self.note(test_accuracy=accuracy)


def _study(rank, size, store, root):
    os.environ["WANDB_MODE"] = "offline"
    transport = gossip.connect(rank, size, store)
    handler = mock.Mock(level=logging.WARNING)
    logging.getLogger("gossip").addHandler(handler)
    lists = {}
    for method in METHODS:
        for seed in SEEDS:
            folder = root / "runs" / f"{method}{seed}"
            logged = lists[method, seed] = {}
            for dies_in in (3, None) if seed else (None,):
                loop = Loop(transport, method, seed, root / f"{method}{seed}", logged)
                loop.folder.mkdir(exist_ok=True)
                gossip.load(loop.folder / "last.pt", loop.optimizer, optional=True)
                for steps in [steps for steps in logged if steps > loop.optimizer.mean_steps]:
                    del logged[steps]
                try:
                    with experiments.Recorder(loop.optimizer, folder, track="offline", seed=seed) as record:
                        loop.train(record, dies_in)
                        loop.evaluate_best_model(record)
                except Killed:
                    pass
                loop.optimizer.finish()
    gossip.disconnect()
    wandb.teardown()  # waits for the files
    return lists, [call.args[0].getMessage() for call in handler.handle.call_args_list]


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    def run():
        root = tmp_path_factory.mktemp("study")
        return root / "runs", values(launch(_study, 2, root, root))

    return made_once(tmp_path_factory, "recorder_study", run)


def list_expected_rows(study, method, seed):
    """Combine the lists of both ranks."""
    _, ((first, _), (second, _)) = study
    keys = {"loss": "train/loss", "last_loss": "train/last_loss", "own": "eval/mean/accuracy"}
    keys |= {"accuracy": "eval/average/accuracy", "test_accuracy": "eval/average/test_accuracy"}
    rows = []
    for steps, numbers in sorted(first[method, seed].items()):
        other = second[method, seed][steps]
        row = {keys.get(name, name): fmean([numbers[name], other[name]]) for name in numbers if name != "steps_by_rank"}
        rows.append({"round": steps / LOCAL_STEPS, **row})
    return rows


def select_users_numbers(row):
    kinds = ("round", "epoch", "samples", "train/loss", "train/last_loss", "eval/average/", "eval/mean/")
    return {key: value for key, value in row.items() if key.startswith(kinds)}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("method", METHODS)
def test_the_record_and_wandb_hold_the_loops_own_list(study, method, seed):
    runs, ((lists, _), _) = study
    run = records.read(runs / f"{method}{seed}")
    expected = list_expected_rows(study, method, seed)
    assert [select_users_numbers(row) for row in run.rows] == [pytest.approx(row) for row in expected]
    assert run.complete
    assert records.UNCONFIRMED not in run.status
    assert run.status["summary"] == run.rows[-1]
    for axis in ("seconds", "bits", "samples", "epoch"):
        numbers = [row[axis] for row in run.rows if axis in row]
        assert numbers == sorted(numbers), axis
    for row in run.rows:
        assert row["seconds"] >= PAUSE * lists[method, seed][row["round"] * LOCAL_STEPS]["steps_by_rank"][seed]

    (part,) = run.folder.glob("wandb/offline-run-*/*.wandb")
    sent = [{key: value for key, value in row.items() if not wandb_summary.is_added(key)} for row in read_rows(part)]
    assert list({row["round"]: row for row in sent if "round" in row}.values()) == run.rows


@pytest.mark.parametrize("method", METHODS)
def test_cells_and_curves_are_the_means_of_the_loops_own_lists(study, method):
    runs, _ = study
    seeds = [list_expected_rows(study, method, seed) for seed in SEEDS]
    folders = [runs / f"{method}{seed}" for seed in SEEDS]
    for key in ("eval/average/accuracy", "eval/mean/accuracy", "eval/average/test_accuracy", "train/last_loss"):
        comparison = experiments.compare(folders, x="samples", y=key, figure=False)
        points = list(zip(*([row for row in rows if key in row] for rows in seeds), strict=True))
        (curves,) = comparison.curves.values()
        (curve,) = curves.values()
        assert curve.x == pytest.approx([fmean(row["samples"] for row in point) for point in points])
        assert curve.y == pytest.approx([fmean(row[key] for row in point) for point in points])
        (cells,) = comparison.rows
        assert (cells["runs"], cells[key].mean) == (2, pytest.approx(curve.y[-1]))


def test_the_only_warnings_are_those_of_the_resumes(study):
    _, ((_, said), (_, said_by_other)) = study
    beginnings = [" ".join(text.split()[:2]) for text in said]
    assert beginnings == ["Resuming from", "The training"] * len(METHODS), said
    assert said_by_other == []
