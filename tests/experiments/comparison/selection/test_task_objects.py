"""Task objects with other samples or another split get their own rows, or a note."""

import pytest
import torch

import experiments
from experiments.data.partition import iid
from experiments.data.partition.balanced import sorted_by_label
from experiments.data.tasks import own
from experiments.data.tasks.linear import Linear
from experiments.record.provenance import hidden_values

pytestmark = pytest.mark.integration

X = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def make_linear(seed, scale=1, partition=iid):
    return Linear(scale * X.double().numpy(), 2.0 * Y.numpy() - 1, 2, partition=partition, seed=seed)


def make_supervised(seed, scale=1, partition=iid):
    return own.of("logreg", (scale * X, Y), (X, Y), 2, partition, batch=4, seed=seed)


class Noisy(torch.utils.data.Dataset):
    def __init__(self, x, noise=0):
        self.x, self.noise, self.generator = x, noise, torch.Generator().manual_seed(0)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + self.noise * torch.randn(3, generator=self.generator), Y[index]


def make_loaded(seed, scale=1, partition=iid, noise=0):
    return own.of("logreg", Noisy(scale * X, noise), Noisy(X, noise), 2, partition, batch=4, seed=seed)


def train(make, seed, **options):
    return experiments.run(make(seed, **options), seed=seed, n=2, rounds=2, folder=None, progress=False, audit=False)


@pytest.mark.parametrize("make", [make_linear, make_supervised, make_loaded])
@pytest.mark.parametrize(("options", "seeds"), [({"scale": 5}, (2, 3)), ({"partition": sorted_by_label}, (0, 1))])
def test_tasks_with_other_data_or_splits_stay_apart(make, options, seeds):
    runs = [train(make, seed) for seed in (0, 1)] + [train(make, seed, **options) for seed in seeds]
    result = experiments.compare(runs, figure=False)
    assert [[run.config["seed"] for run in row] for row in result.members.values()] == [[0, 1], [*seeds]]
    assert "older" not in str(result)
    assert "each seed has its own" not in str(result)


def test_data_that_follow_the_seed_get_a_note_and_a_key():
    runs = [train(make_linear, seed, scale=seed + 1) for seed in (0, 1)]
    assert "each seed has its own model.data" in experiments.compare(runs, figure=False).table("markdown")
    assert len(experiments.compare(runs, by="data", figure=False).rows) == 2


def shuffle(labels, n, seed):
    return torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed)).chunk(n)


def test_a_users_random_split_has_one_row_beside_a_built_in_one():
    runs = [train(make_linear, seed, partition=rule) for rule in (sorted_by_label, shuffle) for seed in (0, 1)]
    result = experiments.compare(runs, figure=False)
    assert [[run.folder for run in row] for row in result.members.values()] == [
        [run.folder for run in row] for row in (runs[:2], runs[2:])
    ]
    assert "each seed has its own model.split" in result.table("markdown")
    assert len(experiments.compare(runs, by="split", figure=False).rows) == 3
    assert experiments.load(runs)["split"].nunique() == 3


def test_new_seeds_join_those_of_format_14(monkeypatch):
    runs = [train(make_linear, seed) for seed in (0, 1)]
    monkeypatch.setattr(hidden_values, "describe_task_data", lambda task: {})
    runs += [train(make_linear, seed) for seed in (2, 3)]
    assert list(experiments.compare(runs, figure=False).members) == ["dpsgd"]


@pytest.mark.filterwarnings("ignore:.* returns different samples")
def test_describing_a_task_leaves_the_generators_of_its_data_alone(monkeypatch):
    described = train(make_loaded, 0, noise=1)
    monkeypatch.setattr(hidden_values, "describe_task_data", lambda task: {})
    plain = train(make_loaded, 0, noise=1)
    assert torch.equal(described.models, plain.models)
    assert described["eval/average/loss"] == plain["eval/average/loss"]
