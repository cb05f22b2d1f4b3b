"""A training loop whose workers come and go. Start `gossip-sgd store HOST:PORT`, and then each worker at any time:

python -m experiments.examples.elastic_loop --store tcp://HOST:PORT --workers 4 --host 0
"""

import argparse
import os

import torch
from sklearn.datasets import load_digits

import gossip
import graphs


def main() -> None:
    """Run one worker. Under torchrun, each process of a host is a worker."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", required=True)
    parser.add_argument("--workers", type=int, required=True, help="the number of workers in the graph")
    parser.add_argument("--host", type=int, required=True, help="the index of this host, starting at 0")
    parser.add_argument("--steps", type=int, default=20_000)
    parser.add_argument("--checkpoint", help="a file on a shared disk, in case all workers are lost")
    args = parser.parse_args()
    worker = args.host * int(os.environ.get("LOCAL_WORLD_SIZE", 1)) + int(os.environ.get("LOCAL_RANK", 0))

    x, y = (torch.as_tensor(a) for a in load_digits(return_X_y=True))
    x, y = (x / 16).float(), y.long()
    local_indices = torch.arange(worker, 1500, args.workers)
    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)

    os.environ.setdefault("TORCH_GLOO_LAZY_INIT", "1")  # fewer sockets, as this loop sends no messages of its own
    gossip.connect(worker, args.workers, args.store, elastic=True)
    try:
        optimizer = gossip.wrap(
            sgd, gossip.DPSGD(), graphs.one_peer_exponential(args.workers), model=model, on_loss="continue"
        )
    except gossip.RunFinished:
        print(f"worker {worker}: the run has finished")
        return
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)
    optimizer.register_state(scheduler=scheduler)
    if args.checkpoint and (extra := gossip.load(args.checkpoint, optimizer, optional=True, average=True)):
        scheduler.load_state_dict(extra["scheduler"])
    print(f"worker {worker} (process {os.getpid()}) starts at step {optimizer.steps}", flush=True)

    for step in range(optimizer.steps, args.steps):
        batch = local_indices[torch.randint(len(local_indices), (32,), generator=torch.Generator().manual_seed(step))]
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        optimizer.step()
        scheduler.step()
        if args.checkpoint and (optimizer.preempted() or optimizer.steps % 100 == 0):
            gossip.save(args.checkpoint, optimizer, scheduler=scheduler.state_dict())

    with optimizer.average_model(), torch.no_grad():
        accuracy = float((model(x[1500:]).argmax(1) == y[1500:]).float().mean())
    print(f"workers {optimizer.members}: accuracy {accuracy:.3f}")
    gossip.disconnect()


if __name__ == "__main__":
    main()
