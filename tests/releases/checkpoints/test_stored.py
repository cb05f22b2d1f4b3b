"""The checkpoints that each release wrote continue to the models at which that release ended, see `runs.py`."""

from functools import partial
from pathlib import Path

import pytest
import torch

import gossip
from experiments.record import records
from tests.releases.checkpoints import runs
from tests.releases.checkpoints.archive import extract
from tests.support import launch, values

VERSIONS = (1, 2, 3)
assert_close = partial(torch.testing.assert_close, rtol=1e-9, atol=1e-10)


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folders = {version: tmp_path_factory.mktemp(f"version-{version}") for version in VERSIONS}
    for version, folder in folders.items():
        extract(Path(__file__).with_name(f"version-{version}.tar.xz"), folder)
        assert torch.load(folder / "dpsgd.pt")["version"] == version
    return folders


@pytest.mark.parametrize(("version", "name"), [(v, name) for v in VERSIONS for name in runs.commands(v)])
def test_the_command_resumes(stored, tmp_path, version, name):
    words = [*runs.commands(version)[name], f"rounds={runs.END}", f"resume={stored[version] / name}"]
    assert_close(runs.command(tmp_path / "run", *words), torch.load(stored[version] / "commands.ends")[name])


def test_the_command_takes_the_file_of_a_training_loop_of_version_1(stored, tmp_path):
    (tmp_path / "checkpoint.pt").write_bytes((stored[1] / "dpsgd.pt").read_bytes())
    runs.command(tmp_path / "run", "task.d=24", "rounds=5", "evaluate_every=1", f"resume={tmp_path}")
    assert [row["round"] for row in records.read(tmp_path / "run").rows] == [runs.MIDDLE + 1, 5]


def test_the_live_command_resumes(stored, tmp_path):
    words = ["clock=live", "launch=workers", "clock.pace=0.1", "rounds=40", "evaluate_every=4"]
    runs.command(tmp_path / "run", *words, f"resume={stored[2] / 'live'}")
    rounds = [row["round"] for row in records.read(tmp_path / "run").rows]
    assert 8 < rounds[0] < rounds[-1] == 40


def _resume_loops(rank, size, store, version, folder):
    transport, errors = gossip.connect(rank, size, store, timeout=60), {}
    ends = torch.load(folder / f"loops.{rank}.ends")

    def load(file, optimizer):
        if file.suffix == ".pt":
            assert gossip.load(file, optimizer) == {"epoch": rank}
        else:
            optimizer.load_state_dict(torch.load(file))

    for name, (algorithm, options) in runs.loops(version).items():
        sharded = folder.glob("sharded.pt") if name == "diloco-overlap" else ()
        for file in [folder / f"{name}.{rank}.state_dict", *folder.glob(f"{name}.pt"), *sharded]:
            end = runs.loop(transport, algorithm, options, range(runs.MIDDLE, runs.END), partial(load, file))
            compared = 24 if version == 1 and name.endswith("-local") else None  # the parameters, without statistics
            errors[file.name] = float((end - ends[name])[:compared].abs().max())
    gossip.disconnect()
    return errors


@pytest.mark.parametrize("version", VERSIONS)
def test_training_loops_resume(stored, tmp_path, version):
    for errors in values(launch(_resume_loops, runs.N, tmp_path, version, stored[version], timeout=200)):
        assert len(errors) > 40
        assert ("sharded.pt" in errors) == (version > 2)
        assert {name: error for name, error in errors.items() if not error < 1e-9} == {}


@pytest.mark.parametrize("version", VERSIONS)
def test_the_average_model_is_exported(stored, version):
    leaves, model = torch.load(stored[version] / "sgp.pt")["leaves"], runs.network()
    model.load_state_dict(gossip.export(stored[version] / "sgp.pt", model=model))
    assert_close(torch.nn.utils.parameters_to_vector(model.parameters()), (leaves["x"] / leaves["w"]).mean(0))
    assert model[1].num_batches_tracked == runs.MIDDLE


def test_an_export_opens_and_is_still_that_of_its_sharded_checkpoint(stored):
    exported = torch.load(stored[3] / "export.pt")
    runs.network().load_state_dict(exported)
    assert "parts" in torch.load(stored[3] / "sharded.pt")
    assert_close(gossip.export(stored[3] / "sharded.pt"), exported)


def test_channels_last_moments_of_version_2_get_their_axes_back(stored, tmp_path):
    """That release could write this file, but not resume from it."""
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())
    try:
        model, optimizer = runs.convolutions(transport)
        weights = gossip.load(stored[2] / "channels_last.pt", optimizer)["weights"]
    finally:
        gossip.disconnect()
    for p, weight in zip(model.parameters(), weights, strict=True):
        assert torch.equal(weight, p)
        assert torch.equal(optimizer.state[p]["momentum_buffer"], p)
