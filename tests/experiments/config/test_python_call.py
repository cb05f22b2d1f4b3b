"""`experiments.run` takes the objects that a user already has, and gives the run of the spelt-out call."""

import dataclasses
from functools import partial

import networkx as nx
import pytest
import torch
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler, TensorDataset, default_collate

import gossip
import graphs
from experiments.data.supervised.loaders import unpack_loaders
from graphs.pyg import import_pyg
from tests.support.python_runs import TEST, TRAIN, assert_same_run, fit, make_model

pytestmark = pytest.mark.integration

SAMPLES = TensorDataset(*TRAIN)
PARTS = [TensorDataset(x, y) for x, y in zip(*(each.chunk(4) for each in TRAIN))]
DECAY = partial(ExponentialLR, gamma=0.5)
PLAIN = partial(SGD, lr=0.2)
STRAGGLERS = gossip.Cost(work=gossip.work.Slow(gossip.work.Constant(0.01), factor=3.0, workers=[1]))


def doubled(samples):
    x, y = default_collate(samples)
    return 2 * x, y


def scaled(samples, factor):
    x, y = default_collate(samples)
    return factor * x, y


class Scaling:
    def __init__(self, factor):
        self.factor = torch.full((1,), factor)

    def __call__(self, samples):
        return scaled(samples, self.factor)


class Doubling(DataLoader):
    def _get_iterator(self):
        return ((2 * x, y) for x, y in super()._get_iterator())


class Counting(DataLoader):
    passes = 0

    def _get_iterator(self):
        self.passes += 1
        return super()._get_iterator()


def make_loaders(make_collate, factors=(2.0,) * 4):
    return [DataLoader(part, 3, True, collate_fn=make_collate(factor)) for part, factor in zip(PARTS, factors)]


COLLATES = Scaling, lambda factor: partial(scaled, factor=factor), lambda factor: lambda batch: scaled(batch, factor)


@dataclasses.dataclass(frozen=True)
class OwnTopK(gossip.TopK):
    pass


@pytest.mark.parametrize(
    ("objects", "spelt_out"),
    [
        ({"topology": nx.path_graph(4)}, {"graph": graphs.from_networkx(nx.path_graph(4))}),
        (
            {"train": DataLoader(SAMPLES, 5, True, collate_fn=doubled), "test": DataLoader(TensorDataset(*TEST), 9)},
            {"train": SAMPLES, "batch": 5, "collate_fn": doubled, "data": {"test_collate_fn": None}},
        ),
        ({"train": [DataLoader(part, 3, shuffle=True) for part in PARTS]}, {"train": PARTS, "batch": 3}),
        (
            {"algorithm": "adpsgd", "optimizer": PLAIN, "scheduler": DECAY},
            {"algorithm": "adpsgd", "optimizer": gossip.scheduled(PLAIN, DECAY)},
        ),
        (
            {"algorithm": "choco", "compressor": gossip.TopK(0.3), "scheduler": "cosine"},
            {"algorithm": "choco", "compressor": "topk", "compressor.ratio": 0.3, "scheduler": "cosine"},
        ),
        (
            {"algorithm": gossip.Choco, "compressor": OwnTopK(0.3), "momentum": 0.5},
            {"algorithm": gossip.Choco(compressor=OwnTopK(0.3)), "optimizer": partial(SGD, lr=0.1, momentum=0.5)},
        ),
        (
            {"algorithm": gossip.ADPSGD(), "cost": STRAGGLERS, "clock": gossip.Asynchronous(wait=False), "epochs": 2},
            {
                "algorithm": gossip.ADPSGD(),
                "cost": "stragglers",
                "cost.work.workers": [1],
                "factor": 3.0,
                "wait": False,
                "clock": "asynchronous",
                "epochs": 2,
            },
        ),
        ({"faults": gossip.faults.Drop(0.3)}, {"faults": "drop", "faults.p": 0.3}),
        (
            {"attack": gossip.attacks.SignFlip([2], scale=0.5)},
            {"attack": "sign_flip", "attack.workers": [2], "attack.scale": 0.5},
        ),
    ],
)
def test_objects_give_the_spelt_out_run(objects, spelt_out):
    assert_same_run(fit(**objects), fit(**spelt_out))


def test_an_unused_optimizer_is_copied_and_left_alone():
    model = make_model()
    optimizer = Adam(model.parameters(), lr=0.05, weight_decay=0.1)
    assert_same_run(fit(model, optimizer=optimizer), fit(optimizer=partial(Adam, lr=0.05, weight_decay=0.1)))
    assert not optimizer.state
    assert torch.equal(model.weight, make_model().weight)


def test_a_scheduler_steps_after_each_local_step_and_says_so(capsys):
    stopped = fit(scheduler=partial(StepLR, step_size=4, gamma=0.0), local_steps=2, lr=0.3, graph="complete")
    assert "steps after each local step" in capsys.readouterr().out
    torch.testing.assert_close(stopped.models, fit(rounds=2, local_steps=2, lr=0.3, graph="complete").models)


def test_objects_without_a_built_in_choice_are_recorded_and_resume(tmp_path):
    faults = [gossip.faults.Kill(1, round=1), gossip.faults.Drop(0.2)]
    cost = gossip.Cost(work=gossip.work.Slow(gossip.work.Constant(0.5)), links=gossip.Links(1.0))
    options = {"cost": cost, "faults": faults, "folder": tmp_path}
    whole = fit(**options)
    assert whole.config["cost"]["links"]["latency"] == 1.0
    assert [event["_target_"] for event in whole.config["faults"]["events"]] == [
        "gossip.faults.Kill",
        "gossip.faults.Drop",
    ]
    resumed = fit(**options, resume=str(fit(**options, rounds=2, checkpoint_every=2).folder))
    assert torch.equal(resumed.models[[0, 2, 3]], whole.models[[0, 2, 3]])
    assert resumed["simulated"] == whole["simulated"] > 20


@pytest.mark.parametrize("make_collate", COLLATES)
def test_loaders_need_equal_collate_functions_but_not_the_same(make_collate):
    loaders = make_loaders(make_collate)
    assert unpack_loaders(loaders, SAMPLES, {}) == (PARTS, SAMPLES, 3, {"collate_fn": loaders[0].collate_fn})
    with pytest.raises(ValueError, match="one collate_fn=… for all"):
        unpack_loaders(make_loaders(make_collate, (2.0, 2.0, 2.0, 3.0)), SAMPLES, {})


def test_loaders_of_pytorch_geometric_are_compared_without_their_data_sets():
    loader = import_pyg("loader").DataLoader
    assert unpack_loaders([loader(part, 3, True) for part in PARTS], SAMPLES, {}).train == PARTS
    with pytest.raises(ValueError, match="the same collate_fn"):
        unpack_loaders([loader(PARTS[0], 3), loader(PARTS[1], 3, follow_batch=["x"])], SAMPLES, {})


def test_a_note_names_the_dropped_fields_of_a_loader(caplog):
    unpack_loaders(Counting(SAMPLES, 4, True, num_workers=1), DataLoader(SAMPLES), {})
    assert not caplog.records
    train = [
        DataLoader(PARTS[0], 4, True),
        DataLoader(PARTS[1], 4, True, worker_init_fn=print, generator=torch.Generator()),
    ]
    unpack_loaders(train, DataLoader(SAMPLES, pin_memory=True), {})
    assert "of train: worker_init_fn, generator." in caplog.text
    assert "of test: pin_memory." in caplog.text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"train": DataLoader(SAMPLES, 4, sampler=SubsetRandomSampler(range(9)))}, "its own sampler"),
        ({"train": DataLoader(SAMPLES, 4, sampler=RandomSampler(SAMPLES, replacement=True))}, "its own sampler"),
        ({"train": Doubling(SAMPLES, 4, True)}, "its own sampler or batches"),
        ({"train": dict(enumerate(make_loaders(Scaling)))}, "dict of DataLoaders"),
        ({"train": DataLoader(TRAIN[0], 4, True)}, "Give it a TensorDataset"),
        ({"train": DataLoader(SAMPLES, 4, True, collate_fn=doubled)}, "a DataLoader for the test set"),
        ({"train": DataLoader(SAMPLES, batch_sampler=[[0, 1]])}, "its own sampler or batches"),
        ({"train": DataLoader(SAMPLES, 4, True), "batch_size": 8}, "contradicts the DataLoader"),
        ({"train": [DataLoader(part, size + 1, True) for size, part in enumerate(PARTS)]}, "with batch=None"),
        ({"test": DataLoader(SAMPLES, 5, drop_last=True)}, "drop_last"),
        ({"test": [DataLoader(part) for part in PARTS]}, "share one test set"),
        ({"scheduler": StepLR(SGD([torch.zeros(1)]), 1)}, "tied to one optimizer"),
        ({"scheduler": ReduceLROnPlateau}, "steps without a metric"),
        ({"scheduler": DECAY, "warmup_steps": 2}, "warm-up"),
        ({"compressor": gossip.TopK}, "an instance such as"),
        ({"compressor": OwnTopK(0.1)}, "DPSGD takes no compressor"),
        ({"faults": gossip.faults.Drop(0.3), "p": 0.1}, "faults.p=… would have no effect"),
        ({"cost": gossip.Cost(work=lambda worker, step: 1.0)}, "cannot be written into the run's config"),
        ({"evaluate_with": [print]}, "takes no list of this kind as evaluate_with"),
    ],
)
def test_a_conversion_that_would_lose_something_is_an_error(options, words):
    with pytest.raises(ValueError, match=words):
        fit(**options)
