"""Training loops that can mean two things. Each meaning can be had, and the log names the argument."""

import copy
import dataclasses
import gc
import pickle
import warnings

import pytest
import torch
from torch import nn
from torch.utils import data

import gossip
import graphs
from tests.releases import programs


@pytest.fixture(params=["live", "lockstep"])
def wrap(request, tmp_path, monkeypatch):
    def wrap(inner=None):
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.1) if inner is None else inner(model.parameters())
        algorithm = gossip.ADPSGD() if request.param == "live" else gossip.DPSGD()
        return gossip.wrap(inner, algorithm, graphs.complete(1), model=model, transport=transport)

    monkeypatch.chdir(tmp_path)
    with programs.connected() as transport, warnings.catch_warnings(action="error", category=UserWarning):
        yield wrap


def take(optimizer, steps, loader, **options):
    taken = []
    for batch in optimizer.until(steps, loader, **options):
        taken.append(int(batch))
        optimizer.step()
    return taken


class Stream(data.IterableDataset):
    source = 0

    def __iter__(self):
        source = self.source
        while True:
            yield source


class Resumable(data.Sampler):
    start = 0

    def __len__(self):
        return 100

    def __iter__(self):
        start, self.start = self.start, 0
        return iter(range(start, 100))


@pytest.mark.parametrize("restart", [None, False, True])
@pytest.mark.parametrize("changed", ["stream", "sampler"])
def test_changed_data_apply_at_once_only_with_restart(wrap, caplog, changed, restart):
    optimizer, stream, sampler = wrap(), Stream(), data.WeightedRandomSampler([1, 0], 1000)
    loader = data.DataLoader(stream) if changed == "stream" else data.DataLoader([0, 1], sampler=sampler)
    assert take(optimizer, 3, loader, restart=restart) == [0] * 3
    assert "restart" not in caplog.text
    stream.source, sampler.weights = 1, torch.tensor([0.0, 1.0])
    for steps in (6, 9):
        assert take(optimizer, steps, loader, restart=restart) == [1 if restart else 0] * 3
    assert caplog.text.count("wait for the next pass. Pass restart=True") == (restart is None)


@pytest.mark.parametrize("restart", [None, False, True])
def test_a_sampler_that_restores_its_own_place_skips_nothing_with_restart(wrap, caplog, restart):
    optimizer, resumed, sampler = wrap(), wrap(), Resumable()
    take(optimizer, 10, data.DataLoader(range(100), sampler=Resumable()))
    gossip.save("run.pt", optimizer)
    gossip.load("run.pt", resumed)
    sampler.start = resumed.steps
    taken = take(resumed, 13, data.DataLoader(range(100), sampler=sampler), restart=restart)
    assert taken == ([10, 11, 12] if restart else [20, 21, 22])
    assert caplog.text.count("skipped 10 batches of its DataLoader") == (restart is None)
    assert ("restart=True" in caplog.text) == (restart is None)


def test_a_restarted_pass_is_continued_and_saved(wrap):
    optimizer, resumed, loader = wrap(), wrap(), range(9)
    assert take(optimizer, 3, loader) + take(optimizer, 5, loader, restart=True) == [0, 1, 2, 0, 1]
    assert take(optimizer, 6, loader) == [2]
    resumed.load_state_dict(optimizer.state_dict())
    assert take(resumed, 8, loader) == [3, 4]


def test_until_logs_nothing_where_a_restart_would_change_nothing(wrap, caplog):
    optimizer, whole_passes, iterator = wrap(), range(3), iter(range(9))
    assert take(optimizer, 3, whole_passes) + take(optimizer, 6, whole_passes) == [0, 1, 2] * 2
    assert take(optimizer, 8, iterator) + take(optimizer, 10, iterator) == [0, 1, 2, 3]
    assert "restart" not in caplog.text


def test_the_options_of_a_parameter_group_build_another_optimizer(wrap):
    optimizer, resumed = wrap(), wrap()
    options = optimizer.param_groups[0].keys() - {"params"}
    take(optimizer, 3, range(9))
    saved = optimizer.state_dict()
    resumed.load_state_dict(saved)
    assert resumed.state_dict()["param_groups"] == saved["param_groups"]
    assert saved["param_groups"][0]["loader_position"]["batches"] == 3
    for each in (optimizer, resumed):
        assert each.param_groups[0].keys() - {"params"} == options
        torch.optim.SGD([torch.ones(1)], **{key: each.param_groups[0][key] for key in options})


def test_a_sampler_is_copied_and_saved_between_two_calls(wrap):
    optimizer, sampler = wrap(), data.DistributedSampler(range(6), 1, 0)
    loader, before, order = data.DataLoader(range(6), sampler=sampler), dict(vars(sampler)), list(sampler)
    assert take(optimizer, 2, loader) == order[:2]
    assert vars(sampler) == before
    attributes = {key: value for key, value in vars(sampler).items() if key != "dataset"}
    gossip.save("run.pt", optimizer, sampler=attributes)
    assert gossip.load("run.pt", optimizer) == {"sampler": attributes}
    for duplicate in (copy.copy(sampler), copy.deepcopy(sampler), pickle.loads(pickle.dumps(sampler))):
        assert type(duplicate) is data.DistributedSampler
        duplicate.set_epoch(7)
    assert take(optimizer, 4, loader) == order[2:4]
    sampler.set_epoch(0)
    assert type(sampler) is data.DistributedSampler
    assert take(optimizer, 6, loader) == order[:2]


@dataclasses.dataclass
class Rotated(data.Sampler):
    epoch: int = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter([(i + self.epoch) % 6 for i in range(6)])


@pytest.mark.parametrize("restart", [None, True])
def test_a_sampler_compares_and_pickles_as_before_between_two_calls(wrap, restart):
    optimizer, sampler = wrap(), Rotated()
    loader, before = data.DataLoader(range(6), sampler=sampler), pickle.dumps(sampler)
    assert take(optimizer, 2, loader, restart=restart) == [0, 1]
    assert sampler == Rotated()
    assert pickle.dumps(sampler) == before
    torch.save(sampler, "sampler.pt")
    with torch.serialization.safe_globals([Rotated]):
        assert torch.load("sampler.pt") == sampler
    assert type(type(sampler)(3)) is type(dataclasses.replace(sampler)) is sampler.__class__ is Rotated
    assert type(sampler) is Rotated or not restart
    sampler.set_epoch(0)
    assert take(optimizer, 4, loader, restart=restart) == [0, 1]


def test_a_sampler_gets_its_class_back_when_the_optimizer_is_gone(wrap):
    optimizer, sampler = wrap(), data.DistributedSampler(range(6), 1, 0)
    take(optimizer, 2, data.DataLoader(range(6), sampler=sampler))
    optimizer.finish()
    del optimizer
    gc.collect()
    assert type(sampler) is data.DistributedSampler


def test_a_sampler_whose_class_refuses_subclasses_is_continued(wrap):
    class Final(data.DistributedSampler):
        def __init_subclass__(cls):
            raise KeyError("registered twice")

    optimizer, loader = wrap(), data.DataLoader(range(6), sampler=Final(range(6), 1, 0, shuffle=False))
    assert take(optimizer, 2, loader) + take(optimizer, 4, loader) == [0, 1, 2, 3]


@pytest.mark.parametrize("source", ["file", "state dict"])
@pytest.mark.parametrize("head", ["in the model", "registered", "registered later"])
def test_a_strict_load_refuses_a_head_of_another_size(tmp_path, caplog, monkeypatch, head, source):
    def load(classes, **options):
        model, optimizer = programs.wrap_body(transport, 3 if "registered" in head else classes)
        if head == "registered":
            optimizer.register_state(head=nn.Linear(4, classes))
        loading.append(optimizer)
        if source == "file":
            gossip.load("ck.pt", optimizer, **options)
        else:
            optimizer.load_state_dict(saving.state_dict(), **options)
        if head == "registered later":
            optimizer.register_state(head=nn.Linear(4, classes))
        return torch.equal(model.body.weight, first.body.weight)

    monkeypatch.chdir(tmp_path)
    loading = []
    with programs.connected() as transport:
        first, saving = programs.wrap_body(transport)
        if "registered" in head:
            saving.register_state(head=nn.Linear(4, 3))
        programs.train_and_save(first, saving, steps=1)
        assert load(3, strict=True)
        with pytest.raises(gossip.CheckpointError, match=r"head.weight has shape \(3, 4\) as saved and \(5, 4\) here"):
            load(5, strict=True)
        assert loading[-1].steps == (head == "registered later")
        assert "strict=True" not in caplog.text
        assert load(5)
        assert caplog.text.count("strict=True") >= 1
