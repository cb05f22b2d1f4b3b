"""A loop of one's own writes the record of the command."""

import pytest
import torch

import experiments
import gossip
import graphs
from experiments.record import records
from tests.support import launch, script, values


def _loops(rank, size, store, folder):
    transport = gossip.connect(rank, size, store)
    for name, algorithm in (("a", gossip.DPSGD()), ("b", gossip.SGP()), ("a", gossip.DPSGD())):
        x = torch.nn.Parameter(torch.zeros(1))
        optimizer = gossip.wrap(torch.optim.SGD([("x", x)], lr=1), algorithm, graphs.path(3), transport=transport)
        resumed = gossip.load(folder / f"{name}.pt", optimizer, optional=True) is not None
        if name == "b":
            with pytest.raises(ValueError, match="already holds a run"):
                experiments.Recorder(optimizer, folder / "runs" / "a")
        record = experiments.Recorder(optimizer, folder / "runs" / name, topology="path")
        while optimizer.steps < 3 + resumed:
            x.grad = torch.tensor([-3.0 * rank])
            optimizer.step()
            record.log(lambda x=x: {"loss": x.square()}, loss=rank, epoch=optimizer.steps / 2)
            if optimizer.steps == 2:
                gossip.save(folder / f"{name}.pt", optimizer)
        if not resumed:
            record.close()
    gossip.disconnect()


@pytest.mark.integration
def test_a_loop_is_recorded_resumed_and_compared(tmp_path, capsys):
    values(launch(_loops, 3, tmp_path, tmp_path))
    run = records.read(tmp_path / "runs" / "a")
    assert run.status["status"] == "done"
    assert [row["round"] for row in run.rows] == [1, 2, 3, 4]
    expected = {"eval/average/loss": 9, "eval/mean/loss": 35 / 3, "eval/worst/loss": 25}  # W (0, 3, 6) = (1, 3, 5)
    expected |= {"consensus/distance": 8 / 3, "bits": 32 * 4 / 3, "train/loss": 1, "epoch": 0.5}
    assert {key: run.rows[0][key] for key in expected} == pytest.approx(expected)
    assert not experiments.compare.main([str(tmp_path / "runs"), "x=megabytes", f"html={tmp_path / 'page.html'}"])
    table = capsys.readouterr().out
    assert all(word in table for word in ("DPSGD", "SGP", "144", "81"))


@pytest.mark.integration
@pytest.mark.parametrize(("end", "status"), [("pass", "done"), ("sys.last_value = ValueError()", "failed")])
def test_the_end_of_the_script_ends_the_record(tmp_path, end, status):
    code = f"""import sys, torch, experiments, gossip, graphs
gossip.connect(0, 1, sys.argv[1] + "/store")
optimizer = gossip.wrap(torch.optim.SGD([torch.ones(1, requires_grad=True)]), gossip.DPSGD(), graphs.complete(1))
experiments.Recorder(optimizer, sys.argv[1] + "/run").log({{"accuracy": 1}})
{end}"""
    exitcode, output = script(code, tmp_path, str(tmp_path))
    assert exitcode == 0, output
    assert records.read(tmp_path / "run").status["status"] == status
