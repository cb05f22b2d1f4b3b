"""The folder of a resumed run equals that of the unbroken run."""

import re
import shlex
from pathlib import Path

import pytest

from experiments.record import records, workers
from experiments.record.resumed import read_kept_status
from experiments.record.tracking.wandb_parts import read_rows
from experiments.runners.loop import TrainingLoop
from tests.support.folders import assert_same, read_result

SMALL = ("n=4", "rounds=8", "evaluate_every=2", "checkpoint_every=2", "track=off", "progress=false")
CONVEX = (*SMALL, "task=quadratic")


def interrupt(here, round, *overrides):
    """Run in the folder "cut", and stop just before the checkpoint of this round."""
    save = TrainingLoop.save

    def save_or_stop(loop):
        if loop.run.round >= round:
            raise KeyboardInterrupt
        save(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TrainingLoop, "save", save_or_stop)
        with pytest.raises(SystemExit, match="130"):
            here(*overrides, "hydra.run.dir=cut")


def test_resume_with_local_epochs_keeps_the_batches_and_the_workers_metrics(here):
    overrides = (*SMALL, "local_epochs=0.2")
    here(*overrides, "hydra.run.dir=whole")
    interrupt(here, 6, *overrides)
    here(*overrides, "resume=cut", "hydra.run.dir=new")
    assert_same(read_result("whole"), read_result("new"))


@pytest.mark.integration
@pytest.mark.parametrize(
    "method",
    [
        "algorithm=choco compressor=block_sign",
        "algorithm=adpsgd cost=stragglers",
        "algorithm=adpsgd cost=stragglers clock=live",
    ],
)
def test_resume_names_each_loss_and_return_once(here, method):
    overrides = (*CONVEX, *method.split(), "faults=rejoin", "faults.round=2", "faults.back=4")
    here(*overrides, "hydra.run.dir=whole")
    whole = read_result("whole")
    assert whole["reason"] == "worker 1 lost at round 2; 3 of 4 go on; worker 1 is back at round 4"
    assert [(event["round"], event["lost"]) for event in whole["events"]] == [(2, [1]), (4, [])]
    interrupt(here, 6, *overrides)
    for folder in ("new", "cut"):
        here(*overrides, "resume=cut", f"hydra.run.dir={folder}")
        assert_same(whole, read_result(folder))


@pytest.mark.parametrize(("round", "count"), [(2, 0), (3, 1), (5, 3)])
def test_only_events_before_the_checkpoint_are_kept(round, count):
    events = [
        {"text": "workers 1, 12 lost at round 2; 14 of 16 go on", "round": 2, "lost": [1, 12]},
        {"text": "worker 1 is back at round 4", "round": 4, "lost": []},
        {"text": "worker 12 came back too late", "round": None, "lost": []},
    ]
    texts = [event["text"] for event in events]
    format_10 = {"status": "done", "reason": "; ".join([*texts, "warning: the budget was missed"])}
    for status in ({"status": "running", "events": events}, format_10):
        assert read_kept_status(status, round).get("events", []) == events[:count]


@pytest.mark.parametrize("events", [3, ["lost"], [{"text": "", "round": "2", "lost": []}], [{"text": "", "round": 2}]])
def test_malformed_events_are_refused(events):
    with pytest.raises(ValueError, match="events must be a list"):
        records.validate_status({"status": "done", "events": events})


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:A checkpoint of n=4")
def test_resume_with_another_n_shows_its_own_workers(here):
    here(*SMALL, "rounds=4", "hydra.run.dir=cut")
    for n, rounds in ((4, [0, 2, 4, 6, 8]), (5, [6, 8])):
        here(*SMALL, f"n={n}", "resume=cut", "resume_average=true", f"hydra.run.dir=n{n}")
        assert workers.read(Path(f"n{n}"))["round"] == rounds


@pytest.mark.integration
def test_resumed_run_diverges_in_the_same_round(here):
    overrides = (*CONVEX, "optimizer.lr=2.5", "rounds=60")
    with pytest.raises(SystemExit, match="^3$"):
        here(*overrides, "hydra.run.dir=whole")
    with pytest.raises(SystemExit, match="^3$"):
        here(*overrides, "resume=whole", "hydra.run.dir=new")
    assert_same(read_result("whole") | {"model": None}, read_result("new"))


@pytest.mark.integration
def test_explosion_before_the_first_evaluation_gets_a_caveat(here):
    for lr, count in ((0.1, 0), (4, 1)):
        here(*CONVEX, f"optimizer.lr={lr}", "evaluate_every=8", f"hydra.run.dir=lr{lr}")
        assert [note._caveat for note in records.read(f"lr{lr}").notes] == ["the run has probably diverged"] * count


@pytest.mark.integration
def test_errors_name_the_option_that_makes_a_sweep_longer(here, capsys):
    grid = ("-m", *(each for each in SMALL if each != "rounds=8"), "seed=0,1")
    here(*grid, "rounds=4", "hydra.sweep.dir='a b'")
    with pytest.raises(SystemExit, match="holds another sweep") as refusal:
        here(*grid, "rounds=8", "hydra.sweep.dir='a b'")
    with pytest.raises(SystemExit):
        here(*grid, "rounds=8", "resume='a b'", "hydra.sweep.dir=wrong")
    (option,) = shlex.split(re.search("'resume=.*'", str(refusal.value))[0])
    assert "a b/${hydra:job.num}" in capsys.readouterr().out
    for _ in range(2):  # the longer sweep can be repeated too
        here(*grid, "rounds=8", option, "hydra.sweep.dir=longer")
    here(*SMALL, "seed=1", "hydra.run.dir=whole")
    assert_same(read_result("whole"), read_result("longer/1"))


@pytest.mark.integration
def test_repeated_sweep_completes_a_cut_wandb_run_once(here):
    import wandb

    def run_sweep():
        try:
            here("-m", *(each for each in CONVEX if each != "track=off"), "hydra.sweep.dir=s")
        finally:
            wandb.teardown()  # waits for the files
        return sorted(Path("s").glob("0/wandb/offline-run-*/*.wandb"))

    def list_rounds(parts):
        return [row["round"] for part in parts for row in read_rows(part) if "round" in row]

    (part,) = run_sweep()
    while len(list_rounds([part])) > 2:
        part.write_bytes(part.read_bytes()[:-200])
    for _ in range(2):
        parts = run_sweep()
        assert [each.name for each in parts] == [part.name] * 2
        assert sorted(list_rounds(parts)) == [0, 2, 4, 6, 8]
