"""The attacked network under its public name, `gossip.attacked`. See `gossip.byzantine.attacked`."""

from gossip.byzantine.attacked import *  # noqa: F403
