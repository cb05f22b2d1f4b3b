"""A worker's state is matched by name, knows whose it is, and carries any optimizer and any buffers."""

import copy
import dataclasses
import warnings

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip.checkpoint import WorkerState
from tests.support.checkpoints import INPUTS, Layers, train


@pytest.fixture
def wrap(tmp_path):
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())

    def wrap(model, inner=None, algorithm=None, **options):
        inner, algorithm = inner or torch.optim.Adam(model.parameters(), lr=0.01), algorithm or gossip.DPSGD()
        return gossip.wrap(inner, algorithm, graphs.complete(1), model=model, transport=transport, **options)

    yield wrap
    gossip.disconnect()


@pytest.mark.parametrize("wrapper", ["_orig_mod", "module"])
@pytest.mark.parametrize(
    ("algorithm", "options"),
    [(gossip.DPSGD(), {"overlap": True}), (gossip.DiLoCo(), {"local_steps": 2}), (gossip.DPSGD(), {"clock": "live"})],
)
def test_resume_tolerates_changed_parameter_order_prefix_and_memory_format(wrap, tmp_path, wrapper, algorithm, options):
    def start(model):
        groups = [{"params": layer.parameters()} for layer in model.modules() if isinstance(layer, nn.Sequential)]
        return wrap(model, torch.optim.Adam(groups, fused=True), algorithm, **options)

    model, other = Layers().double(), Layers("ba").double().to(memory_format=torch.channels_last)
    optimizer = start(model)
    optimizer.param_groups[0]["lr"] = 0.02
    train(model, optimizer, inputs=INPUTS.double())
    gossip.save(tmp_path / "run.pt", optimizer)
    expected = train(model, optimizer, inputs=INPUTS.double())
    optimizer = start(nn.ModuleDict({wrapper: other}))
    gossip.load(tmp_path / "run.pt", optimizer)
    torch.testing.assert_close(train(other, optimizer, inputs=INPUTS.double()), expected)


def test_mismatched_parameter_names_warn_or_raise_on_load(wrap, caplog):
    model, renamed = Layers(), Layers("cd")
    saved = wrap(model).state_dict()
    wrap(renamed).load_state_dict(saved)
    assert "c.0.weight gets the values of a.0.weight" in caplog.text
    assert torch.equal(renamed.c[0].weight, model.a[0].weight)
    with pytest.raises(gossip.CheckpointError, match="parameter 0 is a.0.weight as saved and b.0.weight here"):
        wrap(Layers("bc")).load_state_dict(saved)

    one, two = Layers(), Layers()
    one.a.requires_grad_(False)
    two.b.requires_grad_(False)
    with pytest.raises(gossip.CheckpointError, match="other parameters were frozen"):
        wrap(two).load_state_dict(wrap(one).state_dict())

    optimizer = wrap(model, algorithm=gossip.DiLoCo(fragments=2))
    train(model, optimizer)
    with pytest.raises(gossip.CheckpointError, match="another order.*a fragment"):
        wrap(Layers("ba"), algorithm=optimizer.algorithm).load_state_dict(optimizer.state_dict())


def test_state_without_a_layout_is_reordered_and_checked(wrap, caplog):
    def save(model):
        return wrap(model).state_dict() | {"layout": None, "gossip_version": 2}

    model, other = Layers(), Layers("ba")
    wrap(other).load_state_dict(save(model))
    torch.testing.assert_close(dict(other.named_parameters()), dict(model.named_parameters()))

    model.a.requires_grad_(False)
    other.b.requires_grad_(False)
    with pytest.raises(gossip.CheckpointError, match="other parameters were frozen"):
        wrap(other).load_state_dict(save(model))

    def with_buffers(*sizes):
        model = nn.Linear(2, 2)
        for i, size in enumerate(sizes):
            model.register_buffer(f"b{i}", torch.randn(size))
        return model

    model, other = with_buffers(2, 3), with_buffers(2, 3)
    wrap(other).load_state_dict(save(model))
    torch.testing.assert_close(other.state_dict(), model.state_dict())
    assert not caplog.text
    for sizes, reason in [((3, 2), r"b0 has shape \(2,\) as saved"), ((2,), "other buffers")]:
        with pytest.raises(gossip.CheckpointError, match=reason):
            wrap(with_buffers(*sizes)).load_state_dict(save(model))


class MuonWithAdam(torch.optim.Optimizer):
    def __init__(self, model):
        self.parts = {
            "muon": torch.optim.Muon([p for p in model.parameters() if p.ndim == 2]),
            "adamw": torch.optim.AdamW([p for p in model.parameters() if p.ndim != 2]),
        }
        super().__init__([group for part in self.parts.values() for group in part.param_groups], {})

    def step(self, closure=None):
        for part in self.parts.values():
            part.step()

    def state_dict(self):
        return {name: part.state_dict() for name, part in self.parts.items()} | {"steps": "its own"}

    def load_state_dict(self, saved):
        assert saved.keys() == {"muon", "adamw", "steps"}
        assert saved["steps"] == "its own"
        for name, part in self.parts.items():
            part.load_state_dict(saved[name])


class Cached(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("first", None)

    def forward(self, x):
        self.first = x.detach().mean(0) if self.first is None else self.first
        return x - self.first


def unusual(kind):
    model = nn.Sequential(nn.Linear(4, 4), Cached() if kind == "late buffer" else nn.Tanh(), nn.Linear(4, 4))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of deprecations in torch
        if kind == "quantization":
            model.qconfig = torch.ao.quantization.get_default_qat_qconfig("fbgemm")
            model = torch.ao.quantization.prepare_qat(model)
        if kind == "zero":
            from torch.distributed.optim import ZeroRedundancyOptimizer

            return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
    return model, MuonWithAdam(model) if kind == "nested" else None


@pytest.mark.parametrize("kind", ["nested", "zero", "quantization", "late buffer"])
def test_unusual_optimizers_and_buffers_resume_to_the_last_bit(wrap, tmp_path, kind):
    ends, inputs = [], INPUTS.view(-1, 4)
    for resumes in (False, True):
        model, inner = unusual(kind)
        optimizer = wrap(model, inner, buffers="mix")
        if kind == "quantization":
            with optimizer.average_model():
                model(inputs)  # the observers get their size here, and lose it again
        if resumes:
            gossip.load(tmp_path / "run.pt", optimizer)
        else:
            train(model, optimizer, inputs=inputs)
            if kind == "zero":
                optimizer.consolidate_state_dict(to=0)
                train(model, optimizer, inputs=inputs)  # after which the consolidated state is out of date
            gossip.save(tmp_path / "run.pt", optimizer)
        ends.append(train(model, optimizer, inputs=inputs))
    torch.testing.assert_close(*ends, rtol=0, atol=0)


@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_state_dict_hooks_run_once_per_save_and_load(wrap, tmp_path, clock):
    optimizer, calls = wrap(Layers(), clock=clock), []
    optimizer.register_state_dict_pre_hook(lambda _: calls.append("saving"))
    optimizer.register_state_dict_post_hook(lambda _, saved: saved | {"note": "loading"})
    optimizer.register_load_state_dict_pre_hook(lambda _, saved: calls.append(saved.pop("note")))
    optimizer.register_load_state_dict_post_hook(lambda _: calls.append("loaded"))
    optimizer.load_state_dict(optimizer.state_dict())
    gossip.save(tmp_path / "run.pt", optimizer)
    gossip.load(tmp_path / "run.pt", optimizer)
    assert calls == ["saving", "loading", "loaded"] * 2


def test_overriding_worker_state_changes_what_is_saved(wrap, tmp_path):
    class Forgetful(gossip.GossipOptimizer):
        def worker_state(self):
            return dataclasses.replace(super().worker_state(), steps=0)

    model, other = Layers(), wrap(Layers())
    inner = torch.optim.Adam(model.parameters())
    schedule = graphs.as_schedule(graphs.complete(1))
    optimizer = Forgetful(inner, gossip.DPSGD(), schedule, model=model, transport=other.transport)
    train(model, optimizer)
    gossip.save(tmp_path / "run.pt", optimizer)
    gossip.load(tmp_path / "run.pt", other)
    assert (optimizer.steps, WorkerState.from_dict(optimizer.state_dict()).steps, other.steps) == (3, 0, 0)


@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_loading_another_workers_state_is_refused_except_when_joining(wrap, caplog, clock):
    model, other = Layers(), Layers()
    donor, newcomer = wrap(model, clock=clock), wrap(other, clock=clock)
    train(model, donor)
    saved = copy.deepcopy(donor.state_dict())
    assert saved["worker"] == 0
    saved["worker"] = 2
    newcomer.load_worker_state(WorkerState.from_dict(saved).for_newcomer())
    torch.testing.assert_close(train(other, newcomer), train(model, donor), rtol=0, atol=0)
    assert not caplog.text
    with pytest.raises(ValueError, match="of worker 2.*gossip.save.*GossipStrategy.*GossipTrainer.*accelerate.prepare"):
        newcomer.load_state_dict(saved)


def test_an_export_has_the_keys_and_dtypes_of_the_model(wrap, tmp_path, caplog):
    model, path = Layers().bfloat16().to(memory_format=torch.channels_last), tmp_path / "run.pt"
    model.b[0].weight = model.a[0].weight
    model.a[1].bias.requires_grad_(False)
    model.register_buffer("cache", torch.ones(2), persistent=False)
    optimizer = wrap(model)
    expected = train(model, optimizer, inputs=INPUTS.bfloat16())
    gossip.save(path, optimizer)
    gossip.export(path, tmp_path / "model.pt", model=model)
    torch.testing.assert_close(dict(torch.load(tmp_path / "model.pt")), expected, rtol=0, atol=0)
    del expected["a.1.bias"]
    torch.testing.assert_close(gossip.export(path), expected, rtol=0, atol=0)
    assert "lacks frozen parameters" in caplog.text
    with pytest.raises(ValueError, match="is the checkpoint itself"):
        gossip.export(path, path)
    with pytest.raises(gossip.CheckpointError, match="has a.0.weight of shape"):
        gossip.export(path, model=Layers("cd"))


def test_parameters_without_names_are_exported_with_a_model(wrap, tmp_path):
    model = nn.Linear(2, 3)
    gossip.save(tmp_path / "run.pt", wrap(None, torch.optim.SGD(model.parameters())))
    with pytest.raises(gossip.CheckpointError, match="does not name its parameters"):
        gossip.export(tmp_path / "run.pt")
    torch.testing.assert_close(gossip.export(tmp_path / "run.pt", model=nn.Linear(2, 3)), model.state_dict())
