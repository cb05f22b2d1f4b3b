"""Attacks under their public name, `gossip.attacks`. See `gossip.byzantine.attacks`."""

from gossip.byzantine.attacks import *  # noqa: F403
