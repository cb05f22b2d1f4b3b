"""Programs written with former names and signatures give the right results, and are told the replacement."""

import importlib
import pickle
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

import gossip
import graphs
from experiments._compat.deprecated import present
from tests.support import in_threads

X = torch.arange(12.0, dtype=torch.float64).view(4, 3)


def trained(algorithm, **options):
    *_, last = gossip.simulate(
        lambda x, workers, step: x - X[workers], algorithm, graphs.ring(4), rounds=5, x0=X[1], **options
    )
    return last.x


def test_importing_deprecated_module_does_not_shadow_same_named_function(monkeypatch):
    monkeypatch.delitem(sys.modules, "gossip.simulate", raising=False)
    with pytest.warns(DeprecationWarning, match=r"Use gossip\.simulation") as caught:
        from gossip.simulate import simulate
    assert gossip.simulate is simulate
    assert {warning.filename for warning in caught if warning.category is DeprecationWarning} == {__file__}
    with pytest.warns(DeprecationWarning, match=r"Use gossip\.state\.layout"):
        assert pickle.loads(b"cgossip.layout\nLayout\n.") is gossip.Layout
    with pytest.raises(ImportError):
        from gossip.simulate import never_existed  # noqa: F401


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_pickles_and_records_find_the_private_names_of_a_moved_module():
    homes = {former: homes[0] for former, homes in graphs._compat.deprecated.MOVED.items() if len(homes) == 1}
    names = [(former, home, name) for former, home in homes.items() for name in vars(sys.modules[home])]
    private = [(former, home, name) for former, home, name in names if name[0] == "_" != name[1:2]]
    assert private
    for former, home, name in private:
        assert pickle.loads(f"c{former}\n{name}\n.".encode()) is vars(sys.modules[home])[name]
        assert present(f"{former}.{name}") == f"{home}.{name}"
    assert present("graphs.real") == "graphs.real"  # the function, not the former module


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("package", ["graphs", "gossip", "experiments"])
def test_deprecated_module_has_valid_file_attribute(package):
    """Programs read it to learn which installation they have imported."""
    for former in importlib.import_module(f"{package}.deprecated").MOVED:
        file = Path(importlib.import_module(former).__file__)
        assert file.is_file(), former
        assert file.is_relative_to(Path(gossip.__file__).parents[1]), former


def test_deprecated_command_warns_and_runs_its_replacement(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(sys, "argv", ["sweep", str(tmp_path)])
    for name in ("experiments.sweep", "experiments.config.sweeps.sweep"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.warns(DeprecationWarning, match="Use python -m experiments.config.sweeps.sweep"):
        runpy.run_module("experiments.sweep", run_name="__main__")
    assert "sweep: no runs" in capsys.readouterr().out


def test_algorithm_from_first_readme_warns_and_still_trains():
    with pytest.warns(DeprecationWarning, match="Use gossip.ModelState"):
        from gossip import Rows
    with pytest.warns(DeprecationWarning, match=r"Use (init\(x, net\)|mixes)") as caught:

        @dataclass(frozen=True)
        class Own(gossip.Algorithm):
            optimizer: gossip.OptimizerFactory = gossip.sgd
            columnwise = True

            def init(self, x):
                return Rows(x, gossip.LocalOptimizer(self.optimizer, x))

            def compute(self, state, grad):
                state.opt.step(state.x, grad(state.x))
                return state

            def send(self, state, net):
                net.send(state.x)

            def receive(self, state, net):
                net.receive(state.x)
                return state

    assert [warning.filename for warning in caught if warning.category is DeprecationWarning] == [__file__] * 2
    assert Own.mixes == ("x",)
    for options in ({}, {"clock": gossip.Asynchronous()}):
        torch.testing.assert_close(trained(Own(), **options), trained(gossip.DPSGD(), **options))


def test_super_without_net_gets_the_network_of_the_engine():
    with pytest.warns(DeprecationWarning, match=r", net\)"):

        class Own(gossip.Choco):
            def init(self, x):
                return super().init(x)

            def restart(self, state, x, rows):
                return super().restart(state, x, rows)

    own, choco = (cls(compressor=gossip.TopK(0.4), gamma=0.2) for cls in (Own, gossip.Choco))
    assert torch.equal(trained(own), trained(choco))
    net = gossip.Network(graphs.as_schedule(graphs.ring(4)))
    restarted = own.restart(own.init(X.clone(), net), X.clone(), torch.arange(4), net)
    torch.testing.assert_close(restarted.hat, X.mean(0).expand(4, -1))


FIRST_ALGORITHMS = "AllReduce Choco DeepSqueeze DPSGD EFDPSGD ExactDiffusion GradientTracking MoniquaSGD SGP"


@pytest.mark.parametrize("name", FIRST_ALGORITHMS.split())
def test_init_and_restart_without_net_warn_and_still_work(name):
    algorithm = getattr(gossip, name)(**({"theta": 20.0} if name == "MoniquaSGD" else {}))
    with pytest.warns(DeprecationWarning, match=r"Use init\(x, net\)"):
        state = algorithm.init(X.clone())
    with pytest.warns(DeprecationWarning, match=r"Use restart\(state, x, rows, net\)"):
        state = algorithm.restart(state, X[1:].clone(), torch.arange(1, 4))
    assert torch.equal(algorithm.params(state), X[1:])


def test_deprecated_resend_warns_and_replays_message():
    net, algorithm = gossip.Network(graphs.as_schedule(graphs.complete(4))), gossip.DPSGD()
    state = algorithm.init(torch.zeros_like(X), net)
    with pytest.warns(DeprecationWarning, match="Use net.replay"):
        algorithm.resend(state, net, (X,))
    torch.testing.assert_close(algorithm.receive(state, net).x, X.mean(0) - X)


@pytest.mark.parametrize("blocks", [[range(5)], [(0, 3), (1,), (2, 4)]])
@pytest.mark.parametrize("graph", [graphs.star(5), graphs.one_peer_exponential(5)], ids=["star", "directed"])
def test_deprecated_exchange_delivers_and_meters_each_edge(graph, blocks):
    def exchange(placement, transport):
        net = gossip.Network(graphs.as_schedule(graph), placement, transport)
        assert torch.equal(net.exchange(net.plan.out_edges.T.float()), net.plan.in_edges.T.float())
        assert int(net.meter.bits.sum()) == 64 * net.plan.out_edges.shape[1]
        assert net.rows is net.workers

    with pytest.warns(DeprecationWarning, match=r"Use Network\.(send_each|workers)"):
        in_threads(blocks, exchange)


@pytest.mark.parametrize(("gamma", "expected"), [(None, [1.0, 1.0]), (0.5, [0.5, 1.5])])
def test_live_without_algorithm_warns_and_still_mixes(gamma, expected, tmp_path):
    def work(rank):
        x = torch.full((1, 1), 2.0 * rank)
        worker = gossip.Live(x, graphs.path(2), rank, tmp_path / "store", gamma=gamma, life=0)
        assert worker.scale(most=2.0) == 1.0
        if rank == 0:
            worker.exchange()
        worker.finish(rounds=0)
        assert worker.whole
        return float(x)

    with pytest.warns(DeprecationWarning, match="Use Live"), ThreadPoolExecutor(2) as pool:
        assert list(pool.map(work, range(2))) == expected
