"""Which parameters `task.lora` trains: a new head always, and A unless it is frozen."""

import copy

import pytest
import torch
from torch import nn

import experiments
import gossip
from experiments import export, train
from experiments.config.options import make_config
from experiments.data.models import libraries, lora
from experiments.data.models.factories import maker
from experiments.record import records
from experiments.record.provenance import identity
from experiments.runners.building import task_of

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
OWN = """
from collections import OrderedDict
from torch import nn

def model(inputs, classes):
    return nn.Sequential(OrderedDict(body=nn.Linear(inputs, 8), bend=nn.Tanh(), head=nn.Linear(8, classes)))
"""


@pytest.fixture(autouse=True)
def own_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(OWN)


def configure(fields, *words):
    common = "task.model=own.py:model n=3 batch=4 rounds=2 checkpoint_every=2 track=off progress=false"
    return make_config([*common.split(), f"task.lora={{r:2,{fields}}}", *words])


def list_trained(model):
    return [name for name, parameter in model.named_parameters() if parameter.requires_grad]


@pytest.mark.parametrize(
    "fields",
    [
        "target_modules:[body]",
        "target_modules:[body],modules_to_save:[]",
        "target_modules:[body],modules_to_save:[head]",
        "target_modules:[body,head]",
        "target_modules:'body|head'",
        "target_modules:all-linear",
    ],
)
def test_new_head_is_trainable_for_any_target_modules(fields):
    model = task_of(configure(fields)).oracle.model
    trained = [p for name, p in model.named_parameters() if p.requires_grad and "lora_" not in name]
    assert [tuple(p.shape) for p in trained] == [(10, 8), (10,)]


def test_unfreezing_the_head_skips_layers_with_the_same_name_suffix():
    def net(classes):
        return nn.Sequential(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)), nn.Linear(4, classes))

    model = lora.with_lora(maker(net, (4,), 3), {"target_modules": ["0.0"]})()
    assert [name for name in list_trained(model) if "lora_" not in name] == [
        "base_model.model.1.weight",
        "base_model.model.1.bias",
    ]


def test_output_layer_of_a_language_model_stays_frozen():
    def net(classes):
        return nn.Sequential(nn.Embedding(classes, 4), nn.Linear(4, 4), nn.Linear(4, classes))

    model = lora.with_lora(maker(net, (4,), 7), {"target_modules": ["1"]})()
    assert all("lora_" in name for name in list_trained(model))


def test_checkpoint_with_a_frozen_head_resumes_and_exports(tmp_path, monkeypatch, capsys):
    fields = "target_modules:[body]"
    with monkeypatch.context() as patch:
        patch.setattr(lora, "find_output_layers", lambda *_: [])  # as in 0.6.0
        unbroken = train.run(configure(fields, "rounds=4"), tmp_path / "whole", keep=1)[-1]
        train.run(configure(fields), tmp_path / "half")
    resumed = train.run(configure(fields, "rounds=4", "resume=half"), tmp_path / "half", keep=1)[-1]
    assert unbroken.shape == (3, 2 * (64 + 8))
    torch.testing.assert_close(resumed, unbroken)
    assert export.main(["half", "task.model=own.py:model"]) == 0
    assert "it has the record's test loss" in capsys.readouterr().out


def test_task_from_python_resumes_with_a_frozen_head(tmp_path, monkeypatch, caplog):
    inputs = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
    samples = (inputs, (inputs[:, 0] > 0).long())

    def run(rounds, **options):
        options |= {"n": 2, "batch": 4, "checkpoint_every": 2, "progress": False}
        data = {"lora": {"r": 2, "target_modules": ["body"]}}
        return experiments.run("own.py:model", samples, samples, data=data, rounds=rounds, **options)

    with monkeypatch.context() as patch:
        patch.setattr(lora, "find_output_layers", lambda *_: [])  # as in 0.6.0
        patch.setattr(identity, "REVISION", 1)
        unbroken = run(4)
        half = run(2)
    assert records.read(half.folder).header["revisions"] == [1]
    resumed = run(4, resume=str(half.folder))
    torch.testing.assert_close(resumed.model.state_dict(), unbroken.model.state_dict())
    assert "later values are not comparable" not in caplog.text


@pytest.mark.parametrize("freezes", [False, True])
def test_averaging_the_factors_averages_the_updates_only_if_a_is_frozen(tmp_path, freezes):
    config = configure(
        f"target_modules:[body],freeze_a:{freezes}", "n=8", "partition=dirichlet", "rounds=6", "optimizer.lr=1"
    )
    rows = train.run(config, tmp_path / "run", keep=1)[-1]
    model = copy.deepcopy(task_of(config).oracle.model)

    def update(row):
        nn.utils.vector_to_parameters(row, [p for p in model.parameters() if p.requires_grad])
        return model.body.get_delta_weight("default").detach()

    expected = torch.stack([update(row) for row in rows]).mean(0)
    assert ((update(rows.mean(0)) - expected).norm() < 1e-5 * expected.norm()) == freezes


@pytest.mark.parametrize("launch", ["here", pytest.param("workers", marks=pytest.mark.slow)])
def test_frozen_a_agrees_with_a_plain_loop(tmp_path, launch):
    config = configure("target_modules:[body],freeze_a:true", "n=2", "optimizer.lr=0.5", f"launch={launch}")
    train.run(config, tmp_path / "run")
    task = task_of(config)
    model = copy.deepcopy(task.oracle.model)
    assert not any("lora_A" in name for name in list_trained(model))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(2):  # with two workers, D-PSGD is SGD on the workers' batches together
        inputs, targets = (part.flatten(0, 1) for part in task.batch(torch.arange(2), step))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    assert export.main(["run", "task.model=own.py:model"]) == 0
    torch.testing.assert_close(torch.load("model.pt"), model.state_dict())


def test_frozen_a_comes_from_the_checkpoint_and_not_from_the_seed(tmp_path):
    fields = "target_modules:[body],freeze_a:true"
    train.run(configure(fields), tmp_path / "run")
    first, other, resumed = (
        task_of(configure(fields, *words)).oracle.model.body.lora_A["default"].weight
        for words in ([], ["seed=1"], ["seed=1", "resume=run"])
    )
    assert not first.equal(other)
    assert first.equal(resumed)
    assert first.equal(gossip.export("run/checkpoint.pt")["base_model.model.body.lora_A.default.weight"])


@pytest.mark.integration
def test_gradient_checkpointing_is_switched_on_and_keeps_the_result(tmp_path):
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "patch_size": 4, "image_size": 8}
    transformers.Dinov2Model(transformers.Dinov2Config(**sizes)).save_pretrained("dino")
    words = "task/model=transformers task.model.name=dino task.lora=2 n=2 batch=2 rounds=2 track=off progress=false"
    results = []
    for is_on in (False, True):
        config = make_config([*words.split(), f"+task.model.gradient_checkpointing={is_on}"])
        model = task_of(config).oracle.model.train()
        calls = []
        model.dinov2.encoder.layer[0].norm1.register_forward_pre_hook(lambda *_, calls=calls: calls.append(1))
        model(torch.ones(1, 64)).logits.sum().backward()
        assert len(calls) == 1 + is_on
        results.append(train.run(config, tmp_path / str(is_on), keep=1)[-1])
    torch.testing.assert_close(*results)
    with pytest.warns(UserWarning, match="ignored.*gradient_checkpoints"):
        libraries.transformers("dino", (3, 8, 8), 2, gradient_checkpoints=True)
