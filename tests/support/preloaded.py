"""The modules that the fork server imports."""

from multiprocessing import forkserver

# All processes that tests start have these modules. The import of sklearn takes seconds, and so does that of torch._dynamo, which
# torch.optim needs for the first optimizer.
PRELOADED = ["torch", "torch._dynamo", "torch.distributed", "gossip", "gossip.checkpoint", "pytest", "hypothesis"]
PRELOADED += ["experiments.runners.trainer", "scipy.sparse.csgraph", "sklearn.datasets", "sklearn.model_selection"]
# Unpickling a function imports its test file with the helpers.
PRELOADED += ["tests.support", "tests.support.variants", "tests.support.elastic"]


def always_preload() -> None:
    """Give the fork server these modules whoever starts it.

    A process has one fork server. If a run with `launch=workers` started it with its own shorter list, each process of all later
    tests would import the rest again.
    """
    set_preload = forkserver.set_forkserver_preload
    forkserver.set_forkserver_preload = lambda modules: set_preload([*PRELOADED, *modules])
    set_preload(PRELOADED)
