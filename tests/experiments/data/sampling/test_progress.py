"""A run that is resumed with another batch, accumulate, local_steps or n has its length, and uses no sample twice in an epoch."""

import itertools

import numpy as np
import pytest
import torch

import experiments
from experiments import train
from experiments.config.options import make_config
from experiments.data.partition import dirichlet, iid, reshuffled
from experiments.data.sampling.batches import batches_of
from experiments.data.sampling.resumed_batches import ContinuedBatches, Stage
from experiments.data.supervised.task import Supervised
from experiments.record import records
from gossip import checkpoint
from tests.support.pace import live_workers_in_step

pytestmark = pytest.mark.filterwarnings("ignore:A checkpoint of n=")
MORE_WORKERS = "n=4 resume_average=true"


@pytest.fixture
def drawn(monkeypatch):
    """The first input of each sample that was trained on, which is its number."""
    seen, each_batch, batch = [], Supervised.each_batch, Supervised.batch

    def noting_each(task, workers, step):
        batches = each_batch(task, workers, step)
        seen.extend(int(sample.flatten()[0]) for inputs, _ in batches for sample in inputs)
        return batches

    def noting(task, workers, step):
        inputs, targets = batch(task, workers, step)
        seen.extend(inputs[..., 0].flatten().long().tolist())
        return inputs, targets

    monkeypatch.setattr(Supervised, "each_batch", noting_each)
    monkeypatch.setattr(Supervised, "batch", noting)
    return seen


@pytest.fixture
def run(tmp_path):
    """Runs on 128 samples of 4 tokens. Each call resumes the one before, and returns its last row."""
    np.arange(513, dtype="uint16").tofile(tmp_path / "train.bin")
    np.arange(9, dtype="uint16").tofile(tmp_path / "val.bin")
    common = f"task=tokens task.path={tmp_path} task.token_dtype=uint16 task.context=4 task.model.layers=1 task.model.width=4"
    common += " n=2 batch=8 topology=complete checkpoint_every=100 track=off progress=false"
    numbers = itertools.count()

    def run(options):
        number = next(numbers)
        resume = [f"resume={tmp_path / str(number - 1)}"] * bool(number)
        train.run(make_config([*common.split(), *options.split(), *resume]), tmp_path / str(number))
        return records.read(tmp_path / str(number)).rows[-1]

    return run


@pytest.mark.integration
@pytest.mark.parametrize(
    ("both", "changes"),
    [
        ("", "batch=4"),
        ("", "batch=16"),
        ("", "accumulate=2"),
        ("", "local_steps=2"),
        ("", MORE_WORKERS),
        ("", "n=1 resume_average=true batch=4"),
        ("partition=reshuffled", f"{MORE_WORKERS} batch=4"),
    ],
)
def test_resume_with_changed_batches_uses_each_sample_once_per_epoch(run, drawn, both, changes):
    run(f"{both} tokens=256")
    last = run(f"{both} {changes} tokens=512")
    assert (last["tokens"], last["epoch"]) == (512, 1)
    assert sorted(drawn) == list(range(0, 512, 4))


@pytest.mark.integration
def test_repeated_resumes_keep_the_position_in_the_data(run, drawn):
    run("tokens=128")
    run("batch=4 tokens=192")
    run(f"{MORE_WORKERS} batch=2 epochs=0.5")
    run("n=4 batch=2 epochs=0.75")  # as it was
    assert run("resume_average=true epochs=2")["tokens"] == 1024
    assert sorted(drawn[:128]) == sorted(drawn[128:]) == list(range(0, 512, 4))


@pytest.mark.integration
def test_asynchronous_workers_resume_at_their_unused_samples(run, drawn):
    clock = "clock=asynchronous cost=stragglers"
    run(f"{clock} batch=2 tokens=64")
    before = len(set(drawn))
    assert run(f"{clock} batch=4 tokens=192")["tokens"] == 192
    assert len(set(drawn)) >= before + 32 - 2 * 2  # a gradient that was in flight is computed again


@pytest.mark.slow
@live_workers_in_step()
def test_resumed_live_run_stops_at_the_token_budget(run):
    live = "clock=live launch=workers"
    run(f"{live} batch=2 tokens=128")
    assert 512 <= run(f"{live} batch=8 tokens=512")["tokens"] < 512 + 64  # the tokens of one round


@pytest.mark.integration
@pytest.mark.parametrize("missing", [(), ("tokens",), ("worked", "run")])
def test_older_checkpoints_resume_with_a_new_batch_size(run, drawn, tmp_path, missing):
    run("tokens=256")
    table = checkpoint.read(tmp_path / "0/checkpoint.pt")
    assert "stages" not in table
    for fields in (table["worked"], table):
        for key in missing:
            fields.pop(key, None)
    checkpoint.write(tmp_path / "0/checkpoint.pt", table)
    assert run("batch=16 tokens=512")["tokens"] == 512
    assert sorted(drawn) == list(range(0, 512, 4))


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["tensors", "reshuffled", "stream"])
@pytest.mark.parametrize("changes", [{"batch": 6}, {"n": 3, "batch": 4, "resume_average": True}])
def test_python_run_on_custom_data_resumes_without_repeating_samples(drawn, tmp_path, kind, changes):
    x, y = torch.arange(48.0)[:, None], torch.arange(48) % 2
    samples = (lambda: zip(x, y)) if kind == "stream" else (x, y)
    options = {"graph": "complete", "n": 2, "batch": 2, "checkpoint_every": 100, "progress": False, "lr": 1e-4}
    options["partition"] = "reshuffled" if kind == "reshuffled" else "iid"
    model = torch.nn.Linear(1, 2)
    first = experiments.run(model, samples, (x, y), rounds=6, folder=tmp_path / "a", **options)
    length = {"rounds": 8} if kind == "stream" else {"epochs": 1}
    experiments.run(
        model, samples, (x, y), folder=tmp_path / "b", resume=str(first.folder), **options | changes | length
    )
    assert sorted(drawn) == list(range(48))


@pytest.mark.parametrize("split", [iid, reshuffled, lambda y, n, seed: dirichlet(y, n, 1.0, seed)])
def test_continued_batches_keep_the_sample_order_and_bound_sample_uses(split):
    partition, workers = split(torch.arange(23) % 2, 3, seed=5), torch.arange(3)
    single, plain = batches_of(partition, 1, 5), batches_of(partition, 4, 5)
    continued = ContinuedBatches(plain, partition, [Stage(3, 1, [0], [10]), Stage(3, 4, [10], [])])
    found = torch.stack([continued(workers, step) for step in range(10, 16)])  # (steps, workers, batch)
    expected = torch.stack([single(workers, step).clone() for step in range(10, 34)])
    if not partition.reshuffle:
        found, expected = found.transpose(0, 1), expected.transpose(0, 1)
    assert found.flatten().tolist() == expected.flatten().tolist()
    uses = int(torch.cat([batch.unique() for batch in found.flatten(0, 1)]).bincount().max())
    assert uses <= continued.most_uses(torch.zeros(3, dtype=int), torch.full((3,), 16)) <= uses + 1
