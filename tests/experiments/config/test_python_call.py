"""`experiments.run` takes the objects that a user already has, and gives the run of the spelt-out call."""

import dataclasses
from functools import partial

import networkx as nx
import pytest
import torch
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset, default_collate

import gossip
import graphs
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


def test_a_loader_that_does_not_shuffle_gets_a_warning(caplog):
    fit(train=DataLoader(SAMPLES, 4))
    assert "without shuffle=True" in caplog.text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"train": DataLoader(SAMPLES, 4, sampler=SubsetRandomSampler(range(9)))}, "its own sampler"),
        ({"train": DataLoader(SAMPLES, batch_sampler=[[0, 1]])}, "its own sampler or batches"),
        ({"train": DataLoader(SAMPLES, 4, True), "batch_size": 8}, "contradicts the DataLoader"),
        ({"train": [DataLoader(part, size + 1, True) for size, part in enumerate(PARTS)]}, "the same batch_size"),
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
