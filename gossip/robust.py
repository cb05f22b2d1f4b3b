"""Robust rules under their public name, `gossip.robust`. See `gossip.byzantine.robust`."""

from gossip.byzantine.robust import *  # noqa: F403
