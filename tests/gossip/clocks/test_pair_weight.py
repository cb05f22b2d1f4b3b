"""Another value of `PAIR_WEIGHT` reaches every clock, fast path and rate."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from gossip.clocks.simulated_live.network import EndsNetwork
from tests.support import PATIENCE, simulated_live
from tests.support.live_threads import chat_in_step, together

pytestmark = pytest.mark.integration
WEIGHT = 0.125
TWO = graphs.path(2)
START = torch.tensor([[0.0], [1.0]], dtype=torch.float64)
ALGORITHMS = {
    "plain": gossip.ADPSGD(),
    "bfloat16": gossip.ADPSGD(message_dtype="bfloat16"),
    "choco": gossip.Choco(compressor=gossip.Identity(), gamma=1.0),
}
# Modules read the weight when they are imported, so it is planted in a new interpreter, as an edit of its file would be.
PLANT = f"""
import sys, types
sys.modules["gossip.network.pair_weight"] = types.SimpleNamespace(PAIR_WEIGHT={WEIGHT})
from {__name__} import print_weights
print_weights(int(sys.argv[2]), sys.argv[1])
"""


def infer_weight(x, exchanges):
    """Without gradients, each exchange multiplies the difference of two models, at first 1, by 1 − 2 w."""
    assert exchanges > 0
    return (1 - abs(float(x[1] - x[0])) ** (1 / exchanges)) / 2


def no_gradient(x, workers, steps):
    return 0 * (x - START[workers])


def run_asynchronous(algorithm, rounds=2, **options):
    *_, last = gossip.simulate(no_gradient, algorithm, TWO, rounds, x0=START, clock=gossip.Asynchronous(), **options)
    return infer_weight(last.x, 2 * rounds)


def run_simulated_live(algorithm):
    run = simulated_live.start(algorithm, TWO, task=no_gradient, x=START)
    run.advance_to(4)
    run.complete_exchanges()
    return infer_weight(run.models, int(run.net.meter.messages[0]))


def run_live(algorithm):
    def act(worker):
        chat_in_step(worker, 4)
        worker.finish(rounds=0)
        return worker.exchanges + worker.answers

    counts, x = together(TWO, act, START, algorithm)
    return infer_weight(x, counts[0])


def run_wrapped(rank, algorithm):
    x = torch.nn.Parameter(START[rank].clone())
    optimizer = gossip.wrap(torch.optim.SGD([x]), algorithm, TWO, clock="live", broadcast=False)
    x.grad = torch.zeros_like(x)
    optimizer.step()
    report = optimizer.finish(rounds=0)
    models = [torch.empty(1, dtype=torch.float64) for _ in range(2)]
    dist.all_gather(models, x.detach())
    return infer_weight(models, report["exchanges"] + report["answers"])


def measure_in_one_process():
    found = {}
    for name, algorithm in ALGORITHMS.items():
        found[f"asynchronous {name}"] = run_asynchronous(algorithm)
        found[f"simulated live {name}"] = run_simulated_live(algorithm)
        found[f"live {name}"] = run_live(algorithm)
    found["compiled"] = run_asynchronous(gossip.ADPSGD(), 20, compile=True)
    found["net.weights"] = float(EndsNetwork(graphs.as_schedule(TWO), 0, START).weights[0])
    found["consensus_rate"] = (1 - gossip.consensus_rate(gossip.ADPSGD(), TWO, d=4).factor ** 0.5) / 2
    assert gossip.ADPSGD().rate(graphs.metropolis(TWO)) is None, "the closed form holds only for 1/2"
    return found


def print_weights(rank, store):
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    gossip.connect(timeout=PATIENCE)
    found = {f"wrap {name}": run_wrapped(rank, algorithm) for name, algorithm in ALGORITHMS.items()}
    gossip.disconnect()
    if rank == 0:
        print(json.dumps(found | measure_in_one_process()))


def test_a_planted_weight_is_found_under_every_clock(tmp_path):
    command = [sys.executable, "-c", PLANT, (tmp_path / "store").as_uri()]
    run = partial(subprocess.check_output, cwd=Path(__file__).parents[3], timeout=PATIENCE)
    with ThreadPoolExecutor(2) as pool:
        output, _ = pool.map(run, [[*command, "0"], [*command, "1"]])
    found = json.loads(output.splitlines()[-1])
    assert len(found) == 15
    assert found == pytest.approx(dict.fromkeys(found, WEIGHT), abs=1e-3)
