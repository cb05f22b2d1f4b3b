"""Estimates how long a run would take, from models of compute times and links, and a timeline of its rounds."""

from gossip.cost.collectives import fastest_average
from gossip.cost.model import Cost, all_reduce_seconds, best_local_steps, gossip_seconds, server_seconds

__all__ = ["Cost", "all_reduce_seconds", "best_local_steps", "fastest_average", "gossip_seconds", "server_seconds"]
