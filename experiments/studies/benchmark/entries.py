"""The benchmark's methods: where the search of each begins, and what it tunes.

The starts come from pilot runs on seeds that are not reported, and from the papers.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from experiments.tuning import ranges

CEILING = "ceiling"  # the key of the all-reduce whose messages are free
OUTER_MUON_RATE = "algorithm.outer.optimizer.lr"
MUON_DECAY = "optimizer.matrices.weight_decay"
OUTER_MUON_DECAY = f"algorithm.outer.{MUON_DECAY}"


class Entry(NamedTuple):
    """A method that competes in the benchmark, with its starting point and its search space.

    Attributes:
        options: overrides for `gossip-sgd train`. The search starts from their values.
        over: the search space, as `ranges.read` returns it. The search varies the options in this order.
        with_muon: the same method with Muon. Both starts get a trial, and the search continues from the better one.
    """

    name: str
    options: tuple[str, ...]
    over: Mapping[str, ranges.Values]
    with_muon: "Entry | None" = None


def uses_muon(options: Sequence[str]) -> bool:
    """Return whether these options select Muon, as the local or as the outer optimizer."""
    return any(option.startswith(("optimizer=muon", "algorithm=diloco/outer_muon")) for option in options)


def _entry(name: str, options: str, over: str) -> Entry:
    return Entry(name, tuple(options.split()), ranges.read(f"{{{over}}}"))


def _entry_with_muon(name: str, options: str, over: str, plain: tuple[str, str], muon: tuple[str, str]) -> Entry:
    """Build an entry with two variants: one with the study's optimizer, and one with Muon.

    `plain` and `muon` each hold the variant's additions to `options` and to `over`.
    """

    def build_variant(extra_options: str, extra_over: str) -> Entry:
        return _entry(name, f"{options} {extra_options}", ", ".join(filter(None, (over, extra_over))))

    return build_variant(*plain)._replace(with_muon=build_variant(*muon))


_RATE = "optimizer.lr: loguniform(0.002, 16)"
_MOMENTUM = "optimizer.momentum: [0.0, 0.5, 0.8, 0.9, 0.95]"
_MUON_MOMENTUM = "optimizer.matrices.momentum: [0.0, 0.3, 0.6, 0.8, 0.9, 0.95]"
_TRACKED_MOMENTUM = "algorithm.momentum: [0.05, 0.1, 0.15, 0.25, 0.4, 0.6]"
_COUNTS = [1, 2, 3, 4, 6, 8, 10, 12, 16, 20, 24, 32, 40, 48, 64, 96, 128]  # the slowest average takes 40 steps
_ACCUMULATE = f"accumulate: {_COUNTS}"
_STEPS = f"local_steps: {_COUNTS}"
_OVERLAP = f"overlap: {[0, *_COUNTS]}"
_OUTER_RATE = "algorithm.outer.lr: loguniform(0.1, 8)"
_OUTER_MOMENTUM = "algorithm.outer.momentum: [0.05, 0.2, 0.4, 0.6, 0.75, 0.85, 0.9, 0.95]"
_OUTER_MUON_MOMENTUM = "algorithm.outer.optimizer.matrices.momentum: [0.0, 0.3, 0.6, 0.8, 0.9, 0.95]"
_GAMMA = "algorithm.gamma: loguniform(0.1, 1.5)"
_BITS = "compressor.bits: [2, 3, 4]"
_GRAPH = "topology: [hypercube, ring, complete]"
_PEERS = "schedule.peers: [1, 2, 4, 6]"
LEARNING_RATE = ranges.read(f"{{{_RATE}}}")

_BFLOAT16 = "algorithm.message_dtype=bfloat16"
_FOUR_BITS = "compressor=nearest compressor.bits=4"
_CHOCO = "algorithm=choco compressor=block_sign algorithm.gamma=1.0 topology=hypercube overlap=1"
_DEMUON = f"algorithm=beer {_FOUR_BITS} algorithm.gamma=1.0 topology=hypercube overlap=1"
_DPSGD = f"algorithm=dpsgd {_BFLOAT16} schedule=one_peer_exponential topology=hypercube local_steps=2 overlap=1"
_ADPSGD = f"algorithm=adpsgd {_BFLOAT16} clock=live"


# -- images --------------------------------------------------------------------------------------------------------------


def _sgd(rate: float, momentum: float) -> tuple[str, str]:
    return f"optimizer.lr={rate} optimizer.momentum={momentum}", _MOMENTUM


def _muon(factor: float, momentum: float) -> tuple[str, str]:
    rates = f"optimizer.matrices.lr=0.05 optimizer.others.lr=0.004 optimizer.lr={factor}"
    rule = f"+optimizer.matrices.momentum={momentum} +optimizer.matrices.weight_decay=0.03"
    return f"optimizer=muon_batched {rates} {rule}", _MUON_MOMENTUM


_ALLREDUCE = _entry_with_muon(
    "all-reduce",
    f"algorithm=allreduce {_BFLOAT16} accumulate=3",
    f"{_RATE}, {_ACCUMULATE}",
    _sgd(0.21, 0.8),
    _muon(3.0, 0.6),
)
# Muon is the outer optimizer here: on these skewed data it fails along a worker's own gradient.
_DILOCO = _entry_with_muon(
    "DiLoCo",
    f"{_FOUR_BITS} optimizer.momentum=0.0",
    "",
    (
        "algorithm=diloco local_steps=6 overlap=2 optimizer.lr=0.12 algorithm.outer.lr=1.5 algorithm.outer.momentum=0.85",
        f"{_STEPS}, {_RATE}, {_OVERLAP}, {_OUTER_RATE}, {_OUTER_MOMENTUM}, {_BITS}",
    ),
    (
        f"algorithm=diloco/outer_muon local_steps=3 overlap=3 optimizer.lr=0.03 {OUTER_MUON_RATE}=1.5",
        f"{OUTER_MUON_RATE}: loguniform(0.1, 16), {_RATE}, {_OUTER_MUON_MOMENTUM}, {_STEPS}, {_OVERLAP}, {_BITS}",
    ),
)
ON_IMAGES = {
    "allreduce": _ALLREDUCE,
    # The baseline of the papers on D-PSGD, AD-PSGD and CHOCO-SGD. It may not choose Muon, so it has their optimizer.
    "allreduce_sgd": _ALLREDUCE._replace(name="all-reduce SGD", with_muon=None),
    "compressed_allreduce": _entry_with_muon(
        "compressed all-reduce",
        f"algorithm=compressed_allreduce {_FOUR_BITS} overlap=1 accumulate=2",
        f"{_RATE}, {_ACCUMULATE}, {_BITS}",
        _sgd(0.12, 0.8),
        _muon(2.0, 0.8),
    ),
    "diloco": _DILOCO,
    "dpsgd": _entry_with_muon(
        "D-PSGD",
        _DPSGD,
        f"{_RATE}, {_STEPS}, {_OVERLAP}, schedule: [one_peer_exponential, static]",
        _sgd(0.08, 0.9),
        _muon(0.4, 0.9),
    ),
    "adpsgd": _entry_with_muon(
        "AD-PSGD",
        f"{_ADPSGD} topology=complete local_steps=1",
        f"{_RATE}, {_STEPS}, {_GRAPH}",
        _sgd(0.065, 0.9),
        _muon(0.4, 0.9),
    ),
    "choco": _entry_with_muon(
        "CHOCO-SGD",
        _CHOCO,
        f"{_RATE}, {_STEPS}, {_GAMMA}, compressor: [block_sign, nearest], {_BITS}, {_GRAPH}, {_OVERLAP}",
        _sgd(0.08, 0.9),
        _muon(0.4, 0.9),
    ),
    "demuon": _entry(
        "DeMuon",
        f"{_DEMUON} algorithm.momentum=0.15 accumulate=2 {_muon(1.0, 0.0)[0]}",
        f"{_RATE}, {_ACCUMULATE}, {_TRACKED_MOMENTUM}, {_BITS}, {_GAMMA}, {_GRAPH}",
    ),
    CEILING: _entry_with_muon("ceiling", "algorithm=allreduce", _RATE, _sgd(0.1, 0.9), _muon(1.0, 0.9)),
}
FURTHER_ON_IMAGES = {
    # Global averaging with the optimizer, the local steps and the overlap of the gossip methods.
    "diloco_sgd": _DILOCO._replace(name="DiLoCo with SGD", with_muon=None),
    "powersgd": _entry(
        "PowerSGD",
        "algorithm=powersgd algorithm.rank=4 accumulate=2 optimizer.lr=0.11",
        f"{_RATE}, {_ACCUMULATE}, {_MOMENTUM}, algorithm.rank: [1, 2, 4, 8, 16]",
    ),
    "sparseloco": _entry(
        "SparseLoCo",
        "algorithm=sparseloco algorithm.by=direct local_steps=4 overlap=1 optimizer.lr=0.2 optimizer.momentum=0.0 "
        "algorithm.outer.lr=1.0",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_OUTER_RATE}, compressor.ratio: [0.0078125, 0.015625, 0.03125, 0.0625, 0.125], "
        f"{_MOMENTUM}, {_ACCUMULATE}",
    ),
    "corrected_choco": _entry(
        "corrected CHOCO",
        "algorithm=corrected_choco compressor=nearest compressor.bits=3 algorithm.gamma=1.0 topology=hypercube overlap=0 "
        "optimizer.lr=0.06",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_BITS}, {_GAMMA}, {_MOMENTUM}, {_GRAPH}, {_ACCUMULATE}",
    ),
}


def _widen_muon_search(entry: Entry, over: str) -> Entry:
    """Return the entry with these ranges added to, or replaced in, the search space of its Muon variant."""
    if entry.with_muon is not None:
        return entry._replace(with_muon=_widen_muon_search(entry.with_muon, over))
    return entry._replace(over={**entry.over, **ranges.read(f"{{{over}}}")})


_DECAYS = [0.0, 0.01, 0.03, 0.07, 0.15, 0.3, 0.6]
_RING_STEPS = [4, 6, 8, 10, 12, 16, 20, 24, 30, 40, 50, 62, 75]  # rounds of these lengths nearly fill the 750 steps
# The best gossip method and the best baseline on rings, and the ceiling. They also tune Muon's weight decay.
RING_FINALISTS = {
    "demuon": _widen_muon_search(ON_IMAGES["demuon"], f"{MUON_DECAY}: {_DECAYS}"),
    "diloco": _widen_muon_search(
        ON_IMAGES["diloco"],
        f"{OUTER_MUON_DECAY}: {_DECAYS}, {OUTER_MUON_RATE}: loguniform(0.1, 40), local_steps: {_RING_STEPS}",
    ),
    CEILING: _widen_muon_search(ON_IMAGES[CEILING], f"{MUON_DECAY}: {_DECAYS}"),
}


# -- language ------------------------------------------------------------------------------------------------------------


def _adamw(rate: float) -> tuple[str, str]:
    return f"optimizer.lr={rate}", ""


def _muon_on_language(factor: float, momentum: float) -> tuple[str, str]:
    rule = f"optimizer.others.lr=0.016 optimizer.lr={factor} +optimizer.matrices.momentum={momentum}"
    return f"optimizer=muon_batched {rule}", ""


ON_LANGUAGE = {
    "allreduce": _entry_with_muon(
        "all-reduce",
        f"algorithm=allreduce {_BFLOAT16} accumulate=3",
        f"{_RATE}, {_ACCUMULATE}",
        _adamw(0.021),
        _muon_on_language(3.0, 0.8),
    ),
    "compressed_allreduce": _entry_with_muon(
        "compressed all-reduce",
        f"algorithm=compressed_allreduce {_FOUR_BITS} overlap=1 accumulate=2",
        f"{_RATE}, {_ACCUMULATE}",
        _adamw(0.016),
        _muon_on_language(2.0, 0.9),
    ),
    "diloco": _entry_with_muon(
        "DiLoCo",
        f"algorithm=diloco local_steps=3 overlap=3 {_FOUR_BITS} algorithm.outer.lr=0.8 algorithm.outer.momentum=0.3",
        f"{_RATE}, {_OUTER_RATE}, {_OUTER_MOMENTUM}, {_STEPS}, {_OVERLAP}",
        _adamw(0.032),
        _muon_on_language(3.0, 0.95),
    ),
    "dpsgd": _entry_with_muon(
        "D-PSGD", _DPSGD, f"{_RATE}, {_STEPS}, {_OVERLAP}", _adamw(0.048), _muon_on_language(3.0, 0.95)
    ),
    "adpsgd": _entry_with_muon(
        "AD-PSGD",
        f"{_ADPSGD} topology=hypercube local_steps=2",
        f"{_RATE}, {_STEPS}, {_GRAPH}",
        _adamw(0.048),
        _muon_on_language(3.0, 0.95),
    ),
    "choco": _entry_with_muon(
        "CHOCO-SGD",
        _CHOCO,
        f"{_RATE}, {_GAMMA}, {_OVERLAP}, {_STEPS}, {_GRAPH}",
        _adamw(0.072),
        _muon_on_language(3.0, 0.95),
    ),
    "demuon": _entry(
        "DeMuon",
        f"{_DEMUON} compressor.bits=3 algorithm.momentum=0.15 accumulate=3 {_muon_on_language(2.0, 0.0)[0]}",
        f"{_RATE}, {_TRACKED_MOMENTUM}, {_ACCUMULATE}, {_BITS}",
    ),
    CEILING: _entry_with_muon("ceiling", "algorithm=allreduce", _RATE, _adamw(0.016), _muon_on_language(1.5, 0.95)),
}
FURTHER_ON_LANGUAGE = {
    "gasloc": _entry(
        "GASLoC",
        f"recipe=gasloc {_BFLOAT16} local_steps=4 optimizer.lr=0.048 algorithm.outer.lr=0.8 algorithm.outer.momentum=0.4",
        f"{_RATE}, {_OUTER_MOMENTUM}, {_STEPS}, {_PEERS}",
    ),
    "spice": _entry(
        "SPICE",
        "algorithm=spice schedule=random_circle schedule.peers=4 algorithm.density=0.0625 local_steps=1 overlap=0 "
        "optimizer.lr=0.032",
        f"{_RATE}, algorithm.density: [0.015625, 0.03125, 0.0625, 0.125, 0.25], {_OVERLAP}, {_PEERS}, {_STEPS}",
    ),
}
