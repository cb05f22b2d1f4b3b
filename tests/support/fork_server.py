"""Imported only by the fork server, which does here what every process of a test would otherwise repeat."""

import gc

import torch

from tests.support import import_for_good

torch.set_num_threads(1)  # once OpenMP has started threads here, a forked process would wait for them for ever
gc.set_threshold(20_000, 20, 20)  # as in pytest's own processes
import_for_good(
    # The import of sklearn takes seconds, and so does that of torch._dynamo, which torch.optim needs for the first optimizer.
    *("torch._dynamo", "torch.distributed", "gossip.checkpoint", "experiments.train", "experiments.jobs.job"),
    *("scipy.sparse.csgraph", "sklearn.datasets", "sklearn.model_selection", "psutil", "encodings.idna"),
    # Unpickling a function imports its test file with the helpers.
    *("hypothesis", "tests.support.variants", "tests.support.elastic", "tests.support.accelerator"),
)

from tests.support import cached_hydra, configs  # noqa: E402

cached_hydra.install()
cached_hydra.load_all()
configs.config("task=quadratic")  # Hydra finds its plugins, and builds its parsers
gc.freeze()
