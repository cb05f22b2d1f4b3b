"""The name, group and tags under which a tracker shows a run."""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from experiments.record.effective import GRAPH, IDENTITY, class_of, drop_unused_parts, is_derived
from experiments.record.files import printable
from experiments.record.identity import Origin, compute_identity, find_origin, replace_options
from experiments.record.settings import flatten_config

CONFIG_KEY = (
    "gossip_sgd"  # the key in W&B's config with a copy of ours, as an agent's parameters replace whole sections
)
MAX_LENGTH = 128  # letters of a name or a group in W&B


def run_name(config: Mapping[str, Any], varied: Sequence[str] = ()) -> str:
    """The method, compressor and graph that ran, the options `varied` that tell the run from others, and the seed.

    >>> topk = {"_target_": "gossip.TopK"}
    >>> config = {"algorithm": {"_target_": "gossip.Choco", "compressor": topk}, "compressor": topk, "n": 16, "seed": 0}
    >>> config |= {"topology": {"_target_": "graphs.ring"}, "optimizer": {"lr": 0.1}}
    >>> run_name(config, ["compressor=topk", "optimizer.lr=0.1", "seed=0"])
    'Choco TopK ring n16 optimizer.lr=0.1 seed0'
    """
    used = drop_unused_parts(config)
    words = [*_name_parts(used), *filter(None, (_name_option(word, config, used) for word in varied))]
    return _join_words(words, f"seed{config['seed']}" if "seed" in config else "")


def make_group_name(config: Mapping[str, Any], origin: Origin | None = None) -> str:
    """A name that is shared only by the repetitions of one setting, so that W&B can average them.

    It follows from the run's identity alone, so runs of different commands meet in it. `origin` is by default that of a new run.

    >>> make_group_name({"n": 4, "seed": 0, "task": {"seed": 0}}) == make_group_name({"n": 4, "seed": 1, "task": {"seed": 1}})
    True
    """
    origin = origin or find_origin(config)
    used = drop_unused_parts(replace_options(config, origin.files))  # first, as a part may move to another key
    lr = flatten_config(used).get("optimizer.lr")
    digits = compute_identity(used, origin, seeds=False, size=4)
    return _join_words([*_name_parts(used), *([f"lr{lr:g}"] if isinstance(lr, int | float) else [])], digits)


def make_tags(config: Mapping[str, Any]) -> list[str]:
    """The classes of the parts that ran, such as ["Choco", "TopK", "ring", "digits"]."""
    used = drop_unused_parts(config)
    parts = [used.get("algorithm"), _get_compressor(used), used.get("topology"), used.get("task")]
    parts += [used["schedule"]] if is_derived(used) else []
    return [tag[:64] for tag in dict.fromkeys(map(class_of, parts)) if tag]


def name_used_parts(used: Mapping[str, Any]) -> dict[str, str | None]:
    """Return the plain keys of W&B's config that name the method, the graph and the compressor of an effective config.

    The last key is `compression`, because `compressor` holds the compressor's options, also in a run that does not use it.

    >>> name_used_parts({"algorithm": {"_target_": "gossip.DPSGD"}, "topology": {"_target_": "graphs.ring"}})
    {'method': 'DPSGD', 'graph': 'ring', 'compression': None}
    """
    return {
        "method": class_of(used.get("algorithm")) or None,
        "graph": graph_name(used) or None,
        "compression": class_of(_get_compressor(used)) or None,
    }


def graph_name(used: Mapping[str, Any]) -> str:
    """The graph of an effective config, such as "ring", "matchings(ring)" or "one_peer_exponential"; empty without one."""
    graph = used.get("topology")
    if is_derived(used):
        return f"{class_of(used['schedule'])}({class_of(graph)})"
    inner = class_of(graph.get("schedule")) if isinstance(graph, Mapping) else ""
    return class_of(graph) + (f"({inner})" if inner else "")


def _get_compressor(used: Mapping[str, Any]) -> Any:
    algorithm = used.get("algorithm")
    compressor = algorithm.get("compressor") if isinstance(algorithm, Mapping) else None
    return None if class_of(compressor) == class_of(IDENTITY) else compressor


def _name_parts(used: Mapping[str, Any]) -> list[str]:
    size = f"n{used['n']}" if "n" in used else ""
    return [
        word
        for word in (class_of(used.get("algorithm")), class_of(_get_compressor(used)), graph_name(used), size)
        if word
    ]


def _name_option(word: str, config: Mapping[str, Any], used: Mapping[str, Any]) -> str:
    """A varied option for the name; empty if the name has it already."""
    key, _, value = word.lstrip("+").partition("=")
    part = key.replace("/", ".").partition(".")[0]
    if part in (*GRAPH, "compressor") and used.get(part) != config.get(part):
        return f"({key}={value} unused)"
    is_shown = key in ("algorithm", "compressor", "topology", "schedule")
    if (
        key in ("n", "seed")
        or is_shown
        and value.replace("_", "") == class_of(config.get(key)).replace("_", "").lower()
    ):
        return "" if key != "compressor" or _get_compressor(used) else f"{key}={value}"
    return f"{key}={value}"


def _join_words(words: Sequence[str], last: str) -> str:
    """A name within W&B's limit. One that is cut gets a digest, so that it stays distinct."""
    text, room = " ".join(words), MAX_LENGTH - len(last) - 1
    if len(text) > room:
        text = f"{text[: room - 7]}…{hashlib.blake2b(text.encode(), digest_size=3).hexdigest()}"
    return printable(f"{text} {last}".strip())
