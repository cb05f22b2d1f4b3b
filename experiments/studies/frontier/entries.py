"""The entries, data splits and networks of the benchmark. The rest of its protocol is in conf/study/frontier.yaml."""

from typing import NamedTuple


class Entry(NamedTuple):
    """A method with its options of `gossip-sgd train`.

    Attributes:
        tuned: the options that are tuned besides the learning rate.
    """

    name: str
    options: tuple[str, ...]
    tuned: tuple[str, ...] = ()


def _entry(name: str, options: str, tuned: str = "") -> Entry:
    return Entry(name, tuple(options.split()), tuple(tuned.split()))


# The local optimizer has momentum already, so the outer one takes less than DiLoCo's default of 0.9.
_DILOCO = "algorithm=diloco local_steps=8 algorithm.message_dtype=int8 algorithm.outer.momentum=0.5 overlap=2"
_CHOCO = "algorithm=choco compressor=block_sign algorithm.gamma=1.0 topology=hypercube overlap=true"
_ONE_PEER = "schedule=one_peer_exponential"
_LOCAL = "algorithm=slowmo algorithm.beta=0.0"
ENTRIES = {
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
SPLITS = {"even": ("partition=iid",), "skewed": ("partition=dirichlet", "partition.alpha=0.1")}
# The first is the network of the protocol, on which methods are tuned.
NETWORKS = {"WAN": (), "LAN": ("cost=lan",), "straggler": ("cost=lan", "cost/work=slow")}
