"""A method that sends along its own links is not restarted by a cut, wherever the command is resumed or its workers run."""

import pytest

import gossip
import graphs
from experiments import train
from experiments.config.options import make_config
from experiments.record import records
from tests.support import slow_unless

SMALL = ["task=quadratic", "n=4", "rounds=9", "evaluate_every=9", "optimizer=momentum", "track=off", "progress=false"]
CUT = ["faults=cut", "faults.link=[1,2]", "faults.round=4", "faults.until=7"]


class Served(gossip.DPSGD):
    def send(self, state, net):
        net.follow(graphs.metropolis(graphs.star(net.n)))
        net.send(state.x)

    def restart(self, state, x, rows, net):
        return self.init(x, net)  # which loses the momentum


def run(folder, *options):
    train.run(make_config([*SMALL, *options]), folder)
    row = records.read(folder).rows[-1]
    return row["eval/average/suboptimality"], row["bits"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "stop", "launch"),
    [(f"{__file__}:Served", 4, "here"), ("fedavg", 5, "here"), slow_unless(False, "fedavg", 3, "workers")],
    ids=["at the cut", "during it", "before it"],
)
def test_failure_of_unused_link_does_not_change_resumed_run(tmp_path, algorithm, stop, launch):
    chosen, half = f"algorithm={algorithm}", tmp_path / "half"
    run(half, chosen, *CUT, f"checkpoint_every={stop}", f"rounds={max(stop + 1, 5)}")
    path = next(file for file in half.glob("checkpoint*") if gossip.checkpoint.read(file)["round"] == stop)
    path.replace(half / "checkpoint.pt")
    resumed = run(tmp_path / "rest", chosen, *CUT, f"resume={half}", f"launch={launch}")
    assert resumed == pytest.approx(run(tmp_path / "whole", chosen))
