"""Links of a data centre. `Links`, and the links of a map or a file, are defined in `graphs.links`."""

import math

import torch

from graphs.links import FIBRE, Links, fibre, table
from graphs.routed_links import routed

__all__ = ["FIBRE", "Links", "fibre", "routed", "table", "two_level"]


def two_level(
    n: int,
    per_host: int = 8,
    near: float = 2e-6,
    far: float = 2e-5,
    inside: float = 5e10,
    nic: float = 3.125e9,
) -> Links:
    """Return the links of a data centre: fast within a host, whose consecutive workers share a network card, and slow otherwise.

    Args:
        n: number of workers.
        per_host: workers per host.
        near, far: latency in seconds inside a host, and between hosts.
        inside: bandwidth in bytes per second inside a host.
        nic: bandwidth of a host's card in bytes per second (3.125e9: 25 Gbit/s).

    >>> links = two_level(16, per_host=8, nic=1.25e9)
    >>> round(links.message(0, 7, 5e9), 6), round(links.message(0, 8, 5e9), 6)
    (0.100002, 4.00002)
    """
    if per_host < 1:
        raise ValueError(f"per_host must be >= 1, got {per_host}.")
    host = torch.arange(n) // per_host
    same_host = host[:, None] == host
    latency = torch.full((n, n), far, dtype=torch.float64).masked_fill_(same_host, near)
    bandwidth = torch.full((n, n), math.inf, dtype=torch.float64).masked_fill_(same_host, inside)
    return Links(latency, bandwidth, nic=nic, hosts=tuple(host.tolist()))
