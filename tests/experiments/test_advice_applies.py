"""Notes and errors give only advice that fits the run's method."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch

import experiments
import gossip
import graphs
from experiments.config.options import make_config
from experiments.config.validation.unused import _note_compressor, describe_unused_compressor
from experiments.record import records

QUIET = {"n": 4, "rounds": 2, "folder": None, "progress": False}


@dataclass(frozen=True)
class OwnStep(gossip.Algorithm):
    step: float = 1.0
    mixes = ("x",)

    def init(self, x, net):
        return gossip.ModelState(x, None)

    def compute(self, state, grad):
        state.x.sub_(self.step * grad(state.x))
        return state


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "warns"),
    [(gossip.DPSGD(), True), (gossip.DPSGD(partial(torch.optim.SGD, lr=5.0)), False), (OwnStep(), False)],
)
def test_only_the_default_rate_is_called_poor(algorithm, warns):
    result = experiments.run(task="logistic", algorithm=algorithm, **QUIET)
    assert any("hardly learns" in note.text for note in records.read(result.folder).notes) == warns


@pytest.mark.integration
def test_a_method_without_an_optimizer_is_not_told_to_lower_its_rate():
    result = experiments.run(task="quadratic", algorithm=OwnStep(1e30), **QUIET)
    assert records.read(result.folder).status["reason"].endswith("; lower the method's step size")


@pytest.mark.parametrize("name", ["x", "g"])
def test_an_assignment_to_a_model_state_points_to_the_tutorial(name):
    with pytest.raises(AttributeError, match=rf"state\.{name}.*gossip.Method.*own-algorithm.md"):
        setattr(gossip.ModelState(torch.zeros(1, 1), None), name, 1)


def test_a_subclass_of_model_state_takes_attributes():
    state = type("Mine", (gossip.ModelState,), {})(torch.zeros(1, 1), None)
    state.g = 1
    assert state.g == 1


def test_a_mixin_after_model_state_sees_assignments():
    seen = []
    mixin = type("Watching", (), {"__setattr__": lambda self, name, value: seen.append((name, value))})
    type("Mine", (gossip.ModelState, mixin), {})(torch.zeros(1, 1), None).g = 1
    assert seen == [("g", 1)]


@pytest.mark.integration
@pytest.mark.parametrize("compressor", [lambda v: v.sign(), lambda v, key: v.sign(), torch.sign])
def test_a_function_as_compressor_gets_one_error_on_the_interface(compressor, caplog):
    choco = gossip.Choco(compressor=compressor, gamma=0.3)
    with pytest.raises(TypeError, match=r"gossip.Payload.*extend.md"):
        experiments.run(task="quadratic", algorithm=choco, **QUIET)
    with pytest.raises(TypeError, match=r"gossip.Payload.*extend.md"):
        list(gossip.simulate(lambda x, *_: x, choco, graphs.ring(4), 1, x0=torch.ones(5)))
    assert "lower γ" not in caplog.text


def test_an_error_inside_a_compressor_keeps_its_text():
    choco = gossip.Choco(compressor=lambda v, key: len(1), gamma=0.3)
    with pytest.raises(TypeError, match=r"^object of type"):
        list(gossip.simulate(lambda x, *_: x, choco, graphs.ring(4), 1, x0=torch.ones(5)))


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("algorithm=dpsgd", "algorithm=choco"),
        ("algorithm=adpsgd", "algorithm=choco clock=asynchronous"),
        ("algorithm=adpsgd launch=workers", "algorithm=choco clock=live"),
    ],
)
def test_an_unused_compressor_names_the_method_that_uses_it(options, advice):
    assert describe_unused_compressor(make_config([*options.split(), "compressor=topk"])).endswith(f"pass {advice}")


def test_the_note_on_a_missing_compressor_builds_no_algorithm(monkeypatch):
    config = make_config(["algorithm=choco"])
    built = []
    monkeypatch.setattr(gossip.Choco, "__post_init__", lambda self: built.append(self))
    assert _note_compressor(config).endswith("compressor=stochastic if it needs an unbiased one")
    assert not built


class Table(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.values = torch.nn.Parameter(torch.zeros(16))

    def forward(self, index):
        return self.values[index]


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_the_error_of_a_model_names_the_conversion_of_integer_inputs(dtype):
    data = torch.arange(16, dtype=dtype), torch.linspace(-1, 1, 16)
    with pytest.raises(ValueError, match="cannot take a sample") as error:
        experiments.run(Table, data, data, **QUIET)
    assert (".long()" in str(error.value)) == (dtype == torch.int64)


@pytest.mark.integration
def test_a_single_worker_is_not_told_to_use_the_graph_of_the_others(tmp_path):
    over = [{"graph": [graphs.complete(4)]}, {"n": [1]}]
    runs = experiments.sweep(task="digits", over=over, rounds=2, folder=tmp_path, progress=False)
    assert not [note for note in experiments.compare(runs, figure=False).notes if "topology" in str(note)]
