"""The entries, data splits and networks of the two benchmarks. The rest of their protocols is in conf/study."""

from collections.abc import Mapping
from typing import NamedTuple

from experiments.studies import SEEDS

SKEWED_SEEDS = tuple(range(20, 30))  # accuracy varies by over a point between skewed splits, so three seeds are too few


class Entry(NamedTuple):
    """A method in the benchmark, defined by options of `gossip-sgd train`.

    Attributes:
        tuned: the options that are tuned besides the learning rate.
        splits: the splits on which it runs unless `only=` names it; all if empty.
        fixed: whether it runs with its options as they are, without tuning.
    """

    name: str
    options: tuple[str, ...]
    tuned: tuple[str, ...] = ()
    splits: tuple[str, ...] = ()
    fixed: bool = False

    def runs_on(self, split: str) -> bool:
        """Return whether this entry runs on the data split by default."""
        return not self.splits or split in self.splits


class Benchmark(NamedTuple):
    """A task with its protocol, and the methods that are compared on it.

    Attributes:
        study: the config of the protocol.
        metric: "accuracy", which is reported in percent, or "loss".
        trials: the number of tuning trials per entry and split.
        splits, networks: the overrides that select each data split and each network. Methods are tuned on the first
            network, which is the protocol's default.
        free: the options of the optimizer that an entry may choose, besides the learning rate.
        further: entries without stored results, which run only if `only=` names them.
    """

    study: str
    metric: str
    trials: int
    entries: dict[str, Entry]
    splits: dict[str, tuple[str, ...]]
    networks: dict[str, tuple[str, ...]]
    free: tuple[str, ...]
    further: Mapping[str, Entry] = {}

    @property
    def sign(self) -> int:
        """1 if a higher value of the metric is better, else −1."""
        return 1 if self.metric == "accuracy" else -1


def seeds_of(split: str) -> tuple[int, ...]:
    """Return the seeds of the reported runs on a data split."""
    return SKEWED_SEEDS if split == "skewed" else SEEDS


def _entry(name: str, options: str, tuned: str = "") -> Entry:
    return Entry(name, tuple(options.split()), tuple(tuned.split()))


# The local optimizer has momentum already, so the outer one takes less than DiLoCo's default of 0.9.
_DILOCO = "algorithm=diloco local_steps=8 algorithm.message_dtype=int8 algorithm.outer.momentum=0.5 overlap=2"
_CHOCO = "algorithm=choco compressor=block_sign algorithm.gamma=1.0 topology=hypercube overlap=true"
_ONE_PEER = "schedule=one_peer_exponential"
_LOCAL = "algorithm=slowmo algorithm.beta=0.0"
_ON_IMAGES = {
    "allreduce": _entry("all-reduce", "algorithm=allreduce"),
    "final_average": _entry("one final average", f"{_LOCAL} local_epochs=${{epochs}}"),
    "local_sgd": _entry("local SGD, 8 steps", f"{_LOCAL} local_steps=8"),
    "powersgd": _entry("PowerSGD, rank 4", "algorithm=powersgd algorithm.rank=4"),
    "diloco": _entry("DiLoCo, 8 steps, int8, overlap", _DILOCO, "algorithm.outer.lr"),
    "sparseloco": _entry(
        "SparseLoCo, 4 steps", "algorithm=sparseloco local_steps=4 algorithm.outer.lr=0.25", "algorithm.outer.lr"
    ),
    "dpsgd": _entry("D-PSGD, one peer", f"algorithm=dpsgd {_ONE_PEER}"),
    "adpsgd": _entry("AD-PSGD", "algorithm=adpsgd topology=hypercube"),
    "choco": _entry("CHOCO-SGD, block signs, overlap", _CHOCO, "algorithm.gamma"),
    # It corrects for skewed data, and has the momentum of 0.9 in its own update.
    "qg_dsgdm": _entry(
        "QG-DSGDm, one peer", f"algorithm=qg_dsgdm {_ONE_PEER} optimizer.momentum=0.0 optimizer.lr=0.08"
    ),
}
_ON_SKEWED_IMAGES = {
    # All its momentum is in the outer step.
    "diloco_4bit": _entry(
        "DiLoCo, 6 steps, 4 bits, overlap",
        "algorithm=diloco local_steps=6 compressor=nearest compressor.bits=4 overlap=1 optimizer.momentum=0.0 "
        "optimizer.lr=0.15 algorithm.outer.lr=1.5 algorithm.outer.momentum=0.85",
        "algorithm.outer.lr",
    ),
    # All-reduce baselines that take less time. Tuning on one seed doubles their learning rate, which diverges on other seeds.
    "allreduce_2_epochs": _entry(
        "all-reduce, 2 epochs, double batch", "algorithm=allreduce epochs=2 accumulate=2 optimizer.lr=0.16"
    )._replace(fixed=True),
    "allreduce_1_epoch": _entry(
        "all-reduce, 1 epoch, double batch", "algorithm=allreduce epochs=1 accumulate=2 optimizer.lr=0.16"
    )._replace(fixed=True),
    "corrected_choco": _entry(
        "corrected CHOCO, 3 bits",
        "algorithm=corrected_choco compressor=nearest compressor.bits=3 algorithm.gamma=1.0 topology=hypercube "
        "optimizer.lr=0.08",
        "algorithm.gamma",
    ),
}
_ON_IMAGES |= {key: entry._replace(splits=("skewed",)) for key, entry in _ON_SKEWED_IMAGES.items()}
_MUON = "optimizer=muon optimizer.lr=1.0 optimizer.others.lr=0.016"
# Muon for the hidden matrices only. These entries start from the values that tuning found for those with _MUON.
_HIDDEN = "optimizer=muon_hidden optimizer.others.lr=0.016"
_ON_LANGUAGE = {
    "allreduce": _entry("all-reduce", "algorithm=allreduce"),
    "allreduce_muon": _entry("all-reduce with Muon", f"algorithm=allreduce {_MUON}"),
    "diloco": _entry(
        "DiLoCo, 4 steps, 4 bits",
        "algorithm=diloco local_steps=4 compressor=nearest compressor.bits=4 algorithm.outer.momentum=0.6",
        "algorithm.outer.lr",
    ),
    "muloco": _entry(
        "MuLoCo, 4 steps, 2 bits",
        f"algorithm=diloco {_MUON} local_steps=4 compressor=nearest algorithm.outer.momentum=0.6",
        "algorithm.outer.lr",
    ),
    "sparseloco": _entry(
        "SparseLoCo, 4 steps", "algorithm=sparseloco local_steps=4 algorithm.outer.lr=0.5", "algorithm.outer.lr"
    ),
    "choco": _entry(
        "CHOCO-SGD, block signs, ring, overlap",
        "algorithm=choco compressor=block_sign algorithm.gamma=1.0 topology=ring overlap=true",
        "algorithm.gamma",
    ),
    "choco_local": _entry(
        "CHOCO-SGD, 4 steps, 2 bits, hypercube",
        "algorithm=choco compressor=nearest algorithm.gamma=1.0 topology=hypercube local_steps=4",
        "algorithm.gamma",
    ),
    "choco_muon": _entry(
        "CHOCO-SGD with Muon, 2 steps, block signs, ring",
        f"algorithm=choco {_MUON} compressor=block_sign algorithm.gamma=1.0 topology=ring local_steps=2",
        "algorithm.gamma",
    ),
    "allreduce_muon_hidden": _entry(
        "all-reduce with Muon for hidden matrices", f"algorithm=allreduce {_HIDDEN} optimizer.lr=2.0"
    ),
}
_FURTHER_ON_LANGUAGE = {
    "muloco_hidden": _entry(
        "MuLoCo for hidden matrices, 4 steps, 2 bits",
        f"algorithm=diloco {_HIDDEN} optimizer.lr=2.0 local_steps=4 compressor=nearest algorithm.outer.momentum=0.6",
        "algorithm.outer.lr",
    ),
    "choco_muon_hidden": _entry(
        "CHOCO-SGD with Muon for hidden matrices, 2 steps, block signs, ring",
        f"algorithm=choco {_HIDDEN} optimizer.lr=4.0 compressor=block_sign algorithm.gamma=1.0 topology=ring local_steps=2",
        "algorithm.gamma",
    ),
}
_NETWORKS: dict[str, tuple[str, ...]] = {"WAN": (), "LAN": ("cost=lan",), "straggler": ("cost=lan", "cost/work=slow")}
BENCHMARKS = {
    "images": Benchmark(
        study="frontier",
        metric="accuracy",
        trials=7,
        entries=_ON_IMAGES,
        splits={"even": ("partition=iid",), "skewed": ("partition=dirichlet", "partition.alpha=0.1")},
        networks=_NETWORKS,
        free=("optimizer.momentum",),
    ),
    "language": Benchmark(
        study="frontier_language",
        metric="loss",
        trials=7,
        entries=_ON_LANGUAGE,
        splits={"roles": ()},
        networks={name: _NETWORKS[name] for name in ("WAN", "straggler")},
        free=("optimizer",),  # MuLoCo's is Muon
        further=_FURTHER_ON_LANGUAGE,
    ),
}


def benchmark_of(split: str) -> Benchmark:
    """Return the benchmark to which a data split belongs."""
    return next(benchmark for benchmark in BENCHMARKS.values() if split in benchmark.splits)
