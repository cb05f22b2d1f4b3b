"""GML as other tools write it, rewritten to the form that networkx's parser accepts."""

import re
from typing import Any

_TOKEN = re.compile(r'"[^"]*"|#.*|graph\s*\[|[^\s"#\[\]]+')


def parse(text: str) -> Any:
    """Parse GML into a networkx multigraph. Its nodes are the labels if every node has a unique one, and otherwise the ids.

    >>> list(parse("graph [ node [ id 0 ] node [ id 1 ] edge [ source 0 target 1 length 1e3 ] ]").edges(data="length"))
    [(0, 1, 1000.0)]
    """
    import networkx as nx

    text = _TOKEN.sub(lambda match: _rewrite_token(match[0]), text)
    try:
        return nx.parse_gml(text)
    except nx.NetworkXError, TypeError:
        return nx.parse_gml(text, label="id")


def _rewrite_token(token: str) -> str:
    if token.startswith("#"):
        return ""
    if token.startswith('"'):  # join a multi-line string, and keep the later line numbers
        return re.sub(r"\n\s*", " ", token) + "\n" * token.count("\n")
    if token.endswith("["):  # many files, such as those of the Topology Zoo, do not declare their parallel edges
        return f"{token} multigraph 1 "
    if token in ("multigraph", "key") or token.startswith("_"):
        return f"unused_{token}"
    return re.sub(r"^([+-]?\d+)(?=[eE][+-]?\d+$)", r"\1.0", token)  # networkx reads 1e+3 as 1 and an attribute e
