"""A diverged run ends with NaN wherever its final values are shown, and its evaluations keep theirs."""

import math
from types import SimpleNamespace

import torch

import experiments
from experiments.record import records
from experiments.record.reporting import progress
from experiments.record.tracking import Tracker

LOSS = "eval/average/loss"


def test_an_early_evaluation_is_no_final_value(tmp_path):
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    data = x, x.sum(1, keepdim=True)
    options = {"n": 4, "rounds": 100, "progress": False, "folder": tmp_path}
    diverged, done = (experiments.run(torch.nn.Linear(4, 1), data, data, lr=lr, **options) for lr in (30.0, 0.1))
    assert diverged.status == "diverged"
    assert math.isfinite(diverged.rows[-1][LOSS])
    assert all(math.isnan(value) for key, value in dict(diverged).items() if key.startswith(("eval/", "consensus/")))
    assert "loss: nan averaged model" in repr(diverged)
    assert dict(done) == done.rows[-1]
    assert math.isnan(records.read(diverged.folder).status["summary"][LOSS])
    assert [run.folder for run in progress.rank_runs(progress.Watcher(tmp_path).scan())[1]] == [done.folder]
    cells = {row.failed: row[LOSS].mean for row in experiments.compare(tmp_path, y="loss", figure=False).rows}
    assert math.isnan(cells[1])
    assert cells[0] == done[LOSS]

    summary = {}
    tracker = Tracker(SimpleNamespace(summary=summary, log=summary.update), diverged.folder)
    tracker.log(diverged.rows[-1])
    tracker._update_summary()
    assert math.isnan(summary[LOSS])
