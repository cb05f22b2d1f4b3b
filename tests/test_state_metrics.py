"""An algorithm's own numbers reach the user through `simulate`, `wrap` and the command, in every placement."""

from dataclasses import dataclass

import pytest
import torch

import experiments
import gossip
import graphs
from experiments import train
from experiments.config.options import make_config
from experiments.record import records
from gossip.integrations.training import metrics_of
from gossip.state.metrics import read_metrics
from tests.support import launch, slow_unless, values


@dataclass(frozen=True)
class Logging(gossip.DPSGD):
    def state_metrics(self, state):
        return {"square": state.x.square().sum(1), "constant": 2}


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        slow_unless(True, "launch=here"),
        slow_unless(True, "launch=blocks"),
        slow_unless(True, "clock=asynchronous"),
        slow_unless(True, "faults=kill"),
        slow_unless(True, "attack=sign_flip"),
        slow_unless(False, "clock=asynchronous launch=blocks"),
        slow_unless(False, "launch=workers"),
        slow_unless(False, "launch=workers clock=live"),
    ],
)
def test_cli_records_mean_over_evaluated_workers(tmp_path, options):
    small = ["task=quadratic", "n=5", "rounds=6", "evaluate_every=2", "dtype=float64", "track=off", "progress=false"]
    train.run(make_config([*small, f"algorithm={__file__}:Logging", *options.split()]), tmp_path)
    rows = records.read(tmp_path).rows
    assert rows[-1]["consensus/norm"] > 0
    for row in rows:
        assert row["algorithm/square"] == pytest.approx(row["consensus/norm"] + row["consensus/distance"])
        assert row["algorithm/constant"] == 2


@pytest.mark.parametrize("clock", [None, gossip.Asynchronous()], ids=["lockstep", "asynchronous"])
def test_simulate_records_mean_over_workers(clock):
    b = torch.arange(4.0)[:, None]
    run = gossip.simulate(lambda x, i, _: x - b[i], Logging(), graphs.ring(4), 3, x0=torch.zeros(1), clock=clock)
    for record in run:
        square = pytest.approx(float(record.x.square().mean()))
        assert (len(record), record.metrics) == (7, {"algorithm/square": square, "algorithm/constant": 2})


def _wrapped(rank, size, store, folder):
    transport, found = gossip.connect(rank, size, store), []
    for clock in ("lockstep", "live"):
        x = torch.nn.Parameter(torch.tensor([1.0 + rank]))
        optimizer = gossip.wrap(
            torch.optim.SGD([x], lr=1), Logging(), graphs.complete(2), transport=transport, broadcast=False, clock=clock
        )
        found.append((optimizer.report()["algorithm/square"], metrics_of(optimizer)["algorithm/square"]))
        with experiments.Recorder(optimizer, folder / clock) as record:
            record.log()
        if clock == "live":
            optimizer.finish()
    gossip.disconnect()
    return found


@pytest.mark.integration
def test_wrap_reports_local_value_and_records_the_mean(tmp_path):
    assert values(launch(_wrapped, 2, tmp_path, tmp_path)) == [[(1, 2.5)] * 2, [(4, 2.5)] * 2]
    for clock in ("lockstep", "live"):
        assert records.read(tmp_path / clock).rows[0]["algorithm/square"] == 2.5


@pytest.mark.parametrize(
    ("returned", "words"),
    [
        (1.0, "must return a dict"),
        ({"a\nb": 1}, "printable characters"),
        ({"a": "text"}, r"\['a'\] is 'text'"),
        ({"a": torch.ones(3, 2)}, r"has shape \(3, 2\)"),
        ({"a": torch.ones(2)}, "each of the 3 workers"),
    ],
)
def test_invalid_state_metrics_raise(returned, words):
    class Wrong(gossip.DPSGD):
        def state_metrics(self, state):
            return returned

    with pytest.raises((TypeError, ValueError), match=words):
        read_metrics(Wrong(), gossip.ModelState(torch.ones(3, 2), None))


def test_dataclass_field_named_state_metrics_is_not_called():
    @dataclass(frozen=True)
    class Former(gossip.DPSGD):
        state_metrics: object = print

    assert read_metrics(Former(), gossip.ModelState(torch.ones(3, 2), None)) == []
