"""The evaluation, `Result.model`, an export and `resume_average` have the same averaged model."""

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments.config.validation.unused import make_notes
from experiments.runners.building import build
from experiments.runners.trainer import read_checkpoint, start_run
from gossip.clocks.rounds import Rounds
from gossip.oracle.buffers import buffers_of
from gossip.state.contributors import Contributors

ATTACK = {"attack": "label_flip", "attack.workers": [0, 2]}
UNEQUAL = {"partition": "lognormal", "objective": "samples"}
KILL = {"faults": "kill", "faults.worker": 1, "faults.round": 2}
WALK = {"algorithm": "random_walk"}
CASES = {  # the options, and the workers whose parameters count unless the algorithm draws them
    "plain": ({}, [0, 1, 2, 3]),
    "attackers": (ATTACK, [1, 3]),
    "attackers, final average": (ATTACK | {"final_average": True}, [1, 3]),
    "CHOCO, attackers, unequal data": (ATTACK | UNEQUAL | {"algorithm": "choco"}, [1, 3]),
    "failure, unequal data": (KILL | UNEQUAL, [0, 2, 3]),
    "AD-PSGD, straggler, failure": (KILL | {"algorithm": "adpsgd", "cost": "stragglers"}, [0, 2, 3]),
    "walk": (WALK, None),
    "walk, failure, unequal data": (WALK | KILL | UNEQUAL, None),
    "walk that ends at an attacker": (WALK | {"attack": "label_flip", "attack.workers": [1, 2, 3], "seed": 1}, [3]),
    "FedAvg, unequal data": ({"algorithm": "fedavg", "algorithm.count": 2, "graph": "complete"} | UNEQUAL, [0]),
}


def train(folder, **options):
    y = torch.arange(96) % 2
    data = torch.randn(96, 4, dtype=torch.float64) + 3 * y[:, None], y
    model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, 2)).double()
    common = {"n": 4, "rounds": 5, "batch": 6, "checkpoint_every": 5, "dtype": "float64", "progress": False}
    return experiments.run(model, data, data, folder=folder, **common | options), data


@pytest.mark.filterwarnings("ignore:A checkpoint of n=")
@pytest.mark.parametrize("batchnorm", ["pool", "estimate"])
@pytest.mark.parametrize("case", CASES)
def test_evaluation_result_export_and_resume_have_one_averaged_model(case, batchnorm, tmp_path):
    options, workers = CASES[case]
    result, (inputs, labels) = train(tmp_path, batchnorm=batchnorm, **options)
    model = result.model
    x = nn.utils.parameters_to_vector(model.parameters()).detach()
    if workers is not None:
        torch.testing.assert_close(x, result.models[workers].mean(0))
    assert nn.functional.cross_entropy(model(inputs), labels).item() == pytest.approx(result["eval/average/loss"])
    torch.testing.assert_close(gossip.export(result.folder), dict(model.state_dict()))
    if "AD-PSGD" in case:  # the asynchronous clock refuses resume_average
        return
    config = result.config | {"resume": str(result.folder), "resume_average": True, "faults": None}
    setup = build(config, {"task": result._task})
    run = start_run(config, setup)
    run.restore(read_checkpoint(config, setup.algorithm, setup.schedule))
    torch.testing.assert_close(run.models, x.expand(4, -1))
    if batchnorm == "pool":  # training continues with running statistics, never with estimated ones
        for buffers in buffers_of(setup.task).of(range(4)):
            torch.testing.assert_close(buffers["1.running_mean"], model[1].running_mean)
            torch.testing.assert_close(buffers["1.running_var"], model[1].running_var)


@pytest.mark.filterwarnings("ignore:A checkpoint of n=")
def test_resume_average_leaves_out_the_momentum_of_attackers(tmp_path):
    result, _ = train(tmp_path, optimizer="momentum", **ATTACK)
    config = result.config | {"resume": str(result.folder), "resume_average": True}
    setup = build(config, {"task": result._task})
    saved = gossip.checkpoint.read(result.folder / "checkpoint.pt")["leaves"]["opt.momentum_buffer"]
    resumed = read_checkpoint(config, setup.algorithm, setup.schedule)["leaves"]["opt.momentum_buffer"]
    torch.testing.assert_close(resumed, saved[[1, 3]].mean(0).expand(4, -1))


@pytest.mark.filterwarnings("ignore:A checkpoint of n=")
@pytest.mark.parametrize("included", [False, True])
def test_attackers_are_averaged_on_request_and_a_note_names_the_option(included, tmp_path):
    result, _ = train(tmp_path, final_average=True, average_attackers=included, **ATTACK)
    saved = gossip.checkpoint.read(result.folder / "checkpoint.pt")["leaves"]["x"]
    expected = (saved if included else saved[[1, 3]]).mean(0).expand(4, -1)
    torch.testing.assert_close(result.models, expected)
    config = result.config | {"resume": str(result.folder), "resume_average": True, "final_average": False}
    setup = build(config, {"task": result._task})
    torch.testing.assert_close(read_checkpoint(config, setup.algorithm, setup.schedule)["leaves"]["x"], expected)
    for each in (result.config, config):
        assert any("average_attackers=true" in note for note in make_notes(each, [])) != included


@pytest.mark.parametrize("batchnorm", ["pool", "estimate"])
def test_export_includes_attackers_only_after_a_final_average_with_them(batchnorm, tmp_path):
    options = {"final_average": True, "average_attackers": True, "checkpoint_every": 3, "batchnorm": batchnorm}
    result, (inputs, labels) = train(tmp_path, **options, **ATTACK)
    torch.testing.assert_close(gossip.export(result.folder), dict(result.model.state_dict()))
    loss = nn.functional.cross_entropy(result.model(inputs), labels)
    assert loss.item() == pytest.approx(result["eval/average/loss"])
    (earlier,) = result.folder.glob("checkpoint.*.pt")
    honest = torch.stack([gossip.export(earlier, worker=worker)["0.weight"] for worker in (1, 3)])
    torch.testing.assert_close(gossip.export(earlier)["0.weight"], honest.mean(0))


def test_evaluation_leaves_out_a_model_that_awaits_its_repair(tmp_path, monkeypatch):
    def compute(self, grad, counts=True):
        original(self, grad, counts)
        if self.steps in (2, 5):  # after the round's message has left
            self.models[spoiled] = torch.nan

    original, spoiled = Rounds.compute, 1
    monkeypatch.setattr(Rounds, "compute", compute)
    options = {"overlap": True, "nonfinite": "skip"}
    often, rarely = (train(tmp_path / str(k), evaluate_every=k, **options)[0] for k in (1, 5))
    assert [row["round"] for row in often.rows] == list(range(6))
    assert all(row["eval/average/loss"] < 10 for row in often.rows)
    assert often["nonfinite/left_out"] == rarely["nonfinite/left_out"] == 1
    x = nn.utils.parameters_to_vector(often.model.parameters())
    torch.testing.assert_close(x, often.models[[0, 2, 3]].mean(0))
    torch.testing.assert_close(gossip.export(often.folder), dict(often.model.state_dict()))
    records = gossip.simulate(often._task, gossip.DPSGD(), graphs.ring(4), 5, **options)
    assert all(record.consensus < 10 for record in records)
    spoiled = slice(None)
    assert train(tmp_path / "all", evaluate_every=1, **options)[0].rows[-1]["nonfinite/workers"] == 4


@pytest.mark.parametrize(
    ("facts", "averaged", "buffer_weights", "data_weights"),
    [
        ({}, [0, 1, 2], [1, 2, 3], [1, 2, 3]),
        ({"absent": [0], "attackers": [2]}, [1], [0, 2, 0], [0, 2, 0]),
        ({"absent": [0, 1, 2]}, [0, 1, 2], [1, 2, 3], [1, 2, 3]),
        ({"selected": [0, 1], "attackers": [1]}, [0], [1, 0, 0], [1, 0, 3]),
        ({"selected": [1], "attackers": [1]}, [1], [0, 2, 0], [1, 2, 3]),
        ({"selected": [0], "trainers": [1, 2], "attackers": [2]}, [0], [0, 2, 0], [1, 2, 0]),
        ({"selected": [0], "trainers": [2], "absent": [2]}, [0], [1, 0, 0], [1, 2, 0]),
    ],
)
def test_contributors_follow_the_documented_rules(facts, averaged, buffer_weights, data_weights):
    contributors = Contributors(range(3), samples=[1, 2, 3], **facts)
    assert contributors.averaged == averaged
    assert list(contributors.buffer_weights.values()) == buffer_weights
    assert list(contributors.data_weights.values()) == data_weights
