"""One worker of `tests.benchmarks.elastic`: SYSTEM ADDRESS FIRST_RANK WORKERS. It trains until it is ended."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch

import gossip
import graphs
from gossip.membership import store


def main(system, address, first, n):
    rank = first + int(os.environ["LOCAL_RANK"])
    module = model = torch.nn.Linear(1000, 1000)
    optimizer = adam = torch.optim.Adam(model.parameters(), fused=True)

    def state():
        return {"model": module.state_dict(), "adam": adam.state_dict()}

    def load(saved):
        module.load_state_dict(saved["model"])
        adam.load_state_dict(saved["adam"])

    if system == "ddp":
        gossip.connect()  # initialises torch.distributed with a store on loopback
        if Path("saved.pt").exists():
            load(torch.load("saved.pt"))
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif system == "torchft":
        import torchft
        from torchft.checkpointing.pg_transport import PGTransport

        manager_server, server = torchft.manager.ManagerServer, store.serve("127.0.0.1:0")
        torchft.manager.ManagerServer = lambda **options: manager_server(**options | {"bind": "127.0.0.1:0"})
        group = torchft.ProcessGroupGloo(timeout=timedelta(seconds=5))
        options = {
            "store_addr": "127.0.0.1",
            "store_port": server.port,
            "hostname": "127.0.0.1",
            "rank": 0,
            "world_size": 1,
        }
        options["checkpoint_transport"] = PGTransport(group, timedelta(seconds=10), torch.device("cpu"))
        manager = torchft.Manager(
            group, load, state, 1, lighthouse_addr=address, replica_id=f"worker_{rank}", **options
        )
        model, optimizer = torchft.DistributedDataParallel(manager, model), torchft.Optimizer(manager, adam)
    else:
        gossip.connect(rank, n, address, elastic=True, min_workers=n)
        optimizer = gossip.wrap(adam, gossip.DPSGD(), graphs.ring(n), on_loss="continue", clock=system)

    while True:
        optimizer.zero_grad()
        time.sleep(0.1)
        model(torch.randn(4, 1000)).square().mean().backward()
        optimizer.step()
        step = int(adam.state.get(module.bias, {}).get("step", 0))
        if system == "ddp" and rank == 0 and step % 10 == 0:
            torch.save(state(), "saving.pt")
            os.replace("saving.pt", "saved.pt")
        Path(f"new-{rank}").write_text(f"{os.getpid()} {step}")
        os.replace(f"new-{rank}", f"worker-{rank}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))  # after a SystemExit, --run-path would linger for 30 s
    main(*sys.argv[1:3], *map(int, sys.argv[3:]))
