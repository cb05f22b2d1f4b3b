"""Muon for the hidden matrices only: which parameters these are, and the same steps at all three entry points."""

import copy
from collections import OrderedDict
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import AdamW, Muon
from torch.optim.lr_scheduler import StepLR

import gossip
import graphs
from experiments import train
from experiments.config.options import make_config
from experiments.data.models import lstm
from experiments.data.models.transformer import GPT
from experiments.runners.building import build

MUON, ADAM = partial(Muon, lr=0.02), partial(AdamW, lr=0.001)
SPLIT = gossip.ByRole(MUON, ADAM)


def named(**layers):
    return nn.Sequential(OrderedDict(layers))


def tied_and_first():
    model = named(out=nn.Linear(4, 9), table=nn.Embedding(9, 4), inner=nn.Linear(4, 4))
    model.out.weight = model.table.weight
    return model


def bare_positions():
    model = named(members=nn.Linear(4, 4), out=nn.Linear(4, 2))
    model.pos_embed = nn.Parameter(torch.zeros(3, 4))
    return model


def frozen_output():
    return named(inner=nn.Linear(4, 4), out=nn.Linear(4, 2).requires_grad_(False))


MODELS = {
    "gpt": (partial(GPT, 4, 9, 1, 8, 2), {f"blocks.0.{name}.weight" for name in ("mix", "join", "mlp.1", "mlp.3")}),
    "tied lstm": (partial(lstm, 9, 4, 1), {"lstm.weight_ih_l0", "lstm.weight_hh_l0"}),
    "tied, output first": (tied_and_first, {"inner.weight"}),
    "head first": (lambda: named(head=nn.Linear(4, 2), body=nn.Linear(4, 4)), {"body.weight"}),
    "head of two layers": (lambda: named(head=named(a=nn.Linear(4, 4), b=nn.Linear(4, 2))), {"head.a.weight"}),
    "convolutions": (lambda: named(a=nn.Conv1d(4, 4, 3), b=nn.Linear(4, 4), c=nn.Conv1d(4, 2, 1)), {"b.weight"}),
    "embedding last": (lambda: named(a=nn.Linear(4, 4), b=nn.Linear(4, 2), c=nn.EmbeddingBag(9, 4)), {"a.weight"}),
    "bare positions": (bare_positions, {"members.weight"}),
    "frozen output": (frozen_output, {"inner.weight"}),
    "one layer": (partial(nn.Linear, 4, 2), set()),
}


@pytest.mark.parametrize("name", MODELS)
def test_hidden_matrices_exclude_embeddings_and_output_layer(name):
    make, expected = MODELS[name]
    assert gossip.hidden_matrices(make()) == expected


@pytest.mark.parametrize("tied", [False, True])
def test_the_hidden_matrices_of_a_llama_are_its_projections(tied):
    pytest.importorskip("transformers")
    from experiments.data.models.llama import llama

    model = llama(4, 9, layers=1, width=8, heads=2, tied=tied)
    assert gossip.hidden_matrices(model) == {name for name, _ in model.named_parameters() if "_proj" in name}


def test_hidden_patterns_override_automatic_selection():
    model = named(a=nn.Linear(4, 4), b=nn.Linear(4, 2))
    assert gossip.ByRole(MUON, ADAM, hidden=["b.*"]).for_model(model).param_groups[0]["param_names"] == ["b.weight"]
    with pytest.raises(ValueError, match="'c.*', which matches no"):
        gossip.ByRole(MUON, ADAM, hidden=["c.*"]).for_model(model)
    with pytest.raises(ValueError, match="not made from a module"):
        SPLIT.select_matrices(gossip.Layout.of(model.named_parameters()))


@pytest.mark.integration
def test_cli_simulate_and_wrap_match_torch_optimizers(tmp_path):
    (tmp_path / "text.txt").write_text("to be, or not to be: that is the question. " * 20)
    words = [
        "task=text",
        f"task.path={tmp_path}/text.txt",
        "task.context=4",
        "task.model.layers=1",
        "task.model.width=8",
    ]
    words += ["n=1", "topology=complete", "batch=4", "rounds=4", "dtype=float64", "track=off", "progress=false"]
    words += [
        "optimizer=muon_hidden",
        "optimizer.lr=2",
        "scheduler=step",
        "scheduler.step_size=2",
        "scheduler.gamma=0.5",
    ]
    task, schedule = build(make_config(words)).task, partial(StepLR, step_size=2, gamma=0.5)
    split = gossip.ByRole(MUON, ADAM, lr=2)

    def run(model, optimizers, steps=range(4), schedulers=None):
        schedulers = schedulers or [schedule(optimizer) for optimizer in optimizers]
        for step in steps:
            ((inputs, targets),) = task.each_batch(torch.arange(1), step)
            model.zero_grad()
            F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten()).backward()
            for stepper in (*optimizers, *schedulers):
                stepper.step()
        return task.layout.flatten(model)[None].detach()

    model = copy.deepcopy(task.oracle.model)
    hidden = {p for p in model.blocks.parameters() if p.ndim == 2}
    others = [p for p in model.parameters() if p not in hidden]
    expected = run(model, [Muon(list(hidden), lr=0.04), AdamW(others, lr=0.002)])
    same = partial(torch.testing.assert_close, expected=expected, rtol=0, atol=1e-6)

    same(train.run(make_config(words), tmp_path / "run", keep=1)[-1])
    *_, last = gossip.simulate(task, gossip.DPSGD(gossip.scheduled(split, schedule)), graphs.complete(1), 4)
    same(last.x)

    def wrapped():
        model = copy.deepcopy(task.oracle.model)
        optimizer = gossip.wrap(split.for_model(model), gossip.DPSGD(), graphs.complete(1), transport=transport)
        return model, optimizer, schedule(optimizer)

    transport = gossip.connect(0, 1, f"file://{tmp_path}/store")
    try:
        model, optimizer, scheduler = wrapped()
        run(model, [optimizer], range(3), [scheduler])
        saved = copy.deepcopy((optimizer.state_dict(), scheduler.state_dict()))
        model, optimizer, scheduler = wrapped()
        optimizer.load_state_dict(saved[0])
        scheduler.load_state_dict(saved[1])
        same(run(model, [optimizer], [3], [scheduler]))
    finally:
        gossip.disconnect()


def test_added_param_group_goes_to_the_non_matrix_optimizer():
    optimizer, late = SPLIT.for_model(frozen_output()), nn.Parameter(torch.zeros(2, 2))
    optimizer.add_param_group({"params": [("late", late)]})
    late.grad = torch.ones(2, 2)
    optimizer.step()
    torch.testing.assert_close(late.data, torch.full((2, 2), -0.001))
