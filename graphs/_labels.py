"""Gives a node the same worker in all rounds of a schedule, although each graph or table lists its nodes in its own order."""

import logging
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from graphs.topology import Topology

log = logging.getLogger(__name__)

Labels = tuple[str, ...]


def read_labels(graph: Any) -> Labels:
    """Return the label of each worker of a topology or a DataFrame. Return () for a plain matrix, or if labels repeat."""
    labels: Iterable[Any] = ()
    if isinstance(graph, Topology):
        labels = graph.names or range(graph.n)
    elif hasattr(graph, "iloc"):
        is_numbered = list(graph.index) == list(range(len(graph)))  # `read_csv` leaves the names in the header
        has_same_labels = set(map(str, graph.index)) == set(map(str, graph.columns))
        labels = graph.columns if is_numbered and not has_same_labels else graph.index
    texts = tuple(map(str, labels))
    return texts if len(set(texts)) == len(texts) else ()


def reorder(W: Tensor, labels: Labels, wanted: Labels) -> Tensor:
    """Put the rows and columns of W, which have these `labels`, into the `wanted` order, if that has the same labels."""
    if labels == wanted or set(labels) != set(wanted):
        return W
    position = {label: i for i, label in enumerate(labels)}
    order = torch.tensor([position[label] for label in wanted], device=W.device)
    W = W.index_select(0, order).index_select(1, order)
    return W.coalesce() if W.is_sparse else W


def match_labels(matrices: Iterable[Tensor], labels: Sequence[Labels], example: Any) -> list[Tensor]:
    """Give each matrix the order of the first one that has the same labels. Warn if two share only some."""
    warn_of_missing_label(labels, example)
    firsts: dict[frozenset[str], tuple[Tensor, Labels]] = {}
    matched = []
    has_warned = False
    for W, own in zip(matrices, labels):
        first, order = firsts.setdefault(frozenset(own), (W, own))
        matched.append(reorder(W, own, order))
        has_warned = has_warned or warn_of_undone_shuffle(W, matched[-1], first, own, example)
    return matched


def warn_of_undone_shuffle(W: Tensor, matched: Tensor, first: Tensor, labels: Labels, example: Any) -> bool:
    """Log a warning if only the order of pandas' default labels has made W differ from the `first` table. Return whether so."""
    if matched is W or not hasattr(example, "iloc") or set(labels) != set(map(str, range(len(W)))):
        return False
    if is_undone := matched.to_dense().equal(first.to_dense()) and not W.to_dense().equal(first.to_dense()):
        log.warning(
            "A DataFrame differs from the first only in the order of its labels 0 to n − 1. A label is one worker, so both are "
            "the same graph. To shuffle the workers, pass W.iloc[p, p].to_numpy()."
        )
    return is_undone


def warn_of_missing_label(labels: Sequence[Labels], example: Any) -> bool:
    """Log a warning if graphs share only some of their labels, and return whether they do."""
    if advice := describe_missing_label(labels, example):
        log.warning(
            "Positions decide which node is which worker, so a name may change its worker between rounds. %s", advice
        )
    return bool(advice)


def describe_missing_label(labels: Iterable[Labels], example: Any) -> str:
    """If graphs share only some of their labels, name another one, and the call that completes graphs like `example`."""
    groups = list(dict.fromkeys(map(frozenset, labels)))
    counts = Counter(label for group in groups for label in group)
    overlapping = [group for group in groups if any(counts[label] > 1 for label in group)]
    if not overlapping:
        return ""
    missing = min(frozenset.union(*overlapping) - frozenset.intersection(*overlapping))
    call = "G.add_nodes_from(networkx.compose_all(snapshots))"
    if hasattr(example, "iloc"):
        call = "W = W.reindex(index=names, columns=names, fill_value=0), and 1 as the self weight of an added node"
    elif isinstance(example, Topology):
        call += ", after G = networkx.relabel_nodes(t.to_networkx(), lambda i: t.names[i] if t.names else str(i))"
    return (
        f"Only some of the graphs have the node {missing!r}. To match their nodes by name, give each all nodes: {call}."
    )
