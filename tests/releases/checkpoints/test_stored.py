"""The checkpoints that each release wrote continue to the models at which that release ended, see `runs.py`."""

import json
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch

import gossip
from experiments.record import records
from tests.releases.checkpoints import runs
from tests.releases.checkpoints.archive import extract
from tests.support import launch, slow_unless, values
from tests.support.pace import live_workers_in_step

RELEASES = tuple(runs.ARCHIVES)
# The bias before BatchNorm, and the running mean that contains it. Its gradient is a rounding error, whose sign DeMo follows.
FOLLOW_ROUNDING = [*range(12, 16), *range(24, 28)]
# The loops whose files a release changed in a way that those of D-PSGD and CHOCO-SGD do not show.
CHANGED = {3: {"sgp", "sgp-overlap"}, 4: {"diloco", "noloco"}, 7: {"random_walk"}, 8: {"diloco-compressed-overlap"}}
assert_close = partial(torch.testing.assert_close, rtol=1e-9, atol=1e-10)


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folders = {release: tmp_path_factory.mktemp(f"release-{release}") for release in RELEASES}
    for release, folder in folders.items():
        extract(Path(__file__).with_name(runs.ARCHIVES[release]), folder)
        assert torch.load(folder / "dpsgd.pt")["version"] == int(re.search(r"\d+", runs.ARCHIVES[release])[0])
    return folders


@pytest.mark.integration
@pytest.mark.parametrize(("release", "name"), [(r, name) for r in RELEASES for name in runs.commands(r)])
def test_the_command_resumes(stored, tmp_path, release, name):
    words = [*runs.commands(release)[name], f"rounds={runs.END}", f"resume={stored[release] / name}"]
    end = runs.command(tmp_path / "run", *words)
    assert end.isnan().any(1).sum() == name.endswith("absent")  # the row of a dead worker
    expected = torch.load(stored[release] / "commands.ends")[name]
    first = int(
        name == "allreduce-asynchronous"
    )  # row 0 is the server's model, where these releases had worker 0's copy
    assert_close(end[first:], expected[first:], equal_nan=True)


@pytest.mark.integration
def test_cli_resumes_version_1_training_loop_checkpoint(stored, tmp_path):
    (tmp_path / "checkpoint.pt").write_bytes((stored[1] / "dpsgd.pt").read_bytes())
    runs.command(tmp_path / "run", "task.d=24", "rounds=5", "evaluate_every=1", f"resume={tmp_path}")
    assert [row["round"] for row in records.read(tmp_path / "run").rows] == [runs.MIDDLE + 1, 5]


@pytest.mark.integration
@pytest.mark.parametrize("release", [2, pytest.param(4, marks=pytest.mark.slow)])
@live_workers_in_step()
def test_the_live_command_resumes(stored, tmp_path, release):
    words = ["clock=live", "launch=workers", "rounds=40", "evaluate_every=4"]
    runs.command(tmp_path / "run", *words, f"resume={stored[release] / 'live'}")
    rounds = [row["round"] for row in records.read(tmp_path / "run").rows]
    assert 8 < rounds[0] < rounds[-1] == 40


def is_essential(release, name):
    """Return False for a loop whose files are like those of the release before. Only `make test-all` resumes it."""
    if release in (1, 2, RELEASES[-1]) or name.startswith(("dpsgd", "choco", "live", "diloco-overlap")):
        return True
    return name in CHANGED.get(release, ()) or name not in runs.loops(release - 1)


def list_files(folder, name, rank):
    sharded = folder.glob("sharded.pt") if name == "diloco-overlap" else ()
    return [folder / f"{name}.{rank}.state_dict", *folder.glob(f"{name}.pt"), *sharded]


def _resume_loops(rank, size, store, release, folder, names):
    transport, errors = gossip.connect(rank, size, store), {}
    ends = torch.load(folder / f"loops.{rank}.ends")

    def load(file, optimizer):
        if file.suffix == ".pt":
            assert gossip.load(file, optimizer) == {"epoch": rank}
        else:
            optimizer.load_state_dict(torch.load(file))

    loops = runs.loops(release)
    for name in names:
        algorithm, options = loops[name]
        for file in list_files(folder, name, rank):
            end = runs.loop(transport, algorithm, options, range(runs.MIDDLE, runs.END), partial(load, file))
            compared = 24 if release == 1 and name.endswith("-local") else None  # the parameters, without statistics
            error = (end - ends[name])[:compared].abs()
            if name == "demo":
                error[FOLLOW_ROUNDING] = 0
            errors[file.name] = float(error.max())
    gossip.disconnect()
    return errors


@pytest.mark.integration
@pytest.mark.parametrize(
    ("release", "essential"), [(r, True) for r in RELEASES] + [slow_unless(False, r, False) for r in RELEASES[2:-1]]
)
def test_training_loops_resume(stored, tmp_path, release, essential):
    counts = {name: len(list_files(stored[release], name, 0)) for name in runs.loops(release)}
    assert sum(counts.values()) > 40
    names = [name for name in counts if is_essential(release, name) == essential]
    for errors in values(launch(_resume_loops, runs.N, tmp_path, release, stored[release], names)):
        assert len(errors) == sum(counts[name] for name in names) > 20
        assert ("sharded.pt" in errors) == (essential and release > 2)
        assert {name: error for name, error in errors.items() if not error < 1e-9} == {}


@pytest.mark.parametrize("name", ["until.pt", "until.state_dict"])
@pytest.mark.parametrize("release", RELEASES[8:])
def test_until_continues_at_the_stored_place(stored, tmp_path, release, name):
    def load(optimizer):
        if name == "until.pt":
            gossip.load(stored[release] / name, optimizer)
        else:
            optimizer.load_state_dict(torch.load(stored[release] / name))

    try:
        optimizer, taken = runs.take_samples(gossip.connect(0, 1, (tmp_path / "store").as_uri()), 13, load)
        optimizer.finish()
    finally:
        gossip.disconnect()
    assert taken == torch.load(stored[release] / "until.ends")


@pytest.mark.parametrize("release", RELEASES)
def test_the_average_model_is_exported(stored, release):
    leaves, model = torch.load(stored[release] / "sgp.pt")["leaves"], runs.network()
    model.load_state_dict(gossip.export(stored[release] / "sgp.pt", model=model))
    assert_close(torch.nn.utils.parameters_to_vector(model.parameters()), (leaves["x"] / leaves["w"]).mean(0))
    assert model[1].num_batches_tracked == runs.MIDDLE


@pytest.mark.parametrize("release", RELEASES[2:])
def test_stored_export_loads_and_matches_its_sharded_checkpoint(stored, release):
    exported = torch.load(stored[release] / "export.pt")
    runs.network().load_state_dict(exported)
    assert "parts" in torch.load(stored[release] / "sharded.pt")
    assert_close(gossip.export(stored[release] / "sharded.pt"), exported)


def test_version_2_channels_last_momentum_loads_in_correct_order(stored, tmp_path):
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


def test_a_new_run_takes_over_the_writer_file_of_an_ended_one(stored, tmp_path):
    for name in ("surviving.pt", ".surviving.pt.writer"):
        shutil.copy(stored[4] / name, tmp_path)
    former = json.loads((tmp_path / ".surviving.pt.writer").read_text())
    optimizer = runs.surviving(gossip.connect(0, 1, (tmp_path / "store").as_uri()))
    try:
        assert gossip.load(tmp_path / "surviving.pt", optimizer) == {"epoch": 1}
        gossip.save(tmp_path / "surviving.pt", optimizer, epoch=2)
        assert gossip.load(tmp_path / "surviving.pt", optimizer) == {"epoch": 2}
    finally:
        gossip.disconnect()
    present = json.loads((tmp_path / ".surviving.pt.writer").read_text())
    assert present.keys() >= former.keys(), "a process of that release reads these"
    assert present["run"] != former["run"]
