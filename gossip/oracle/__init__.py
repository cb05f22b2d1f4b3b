"""Computes the stochastic gradients of many workers at once, given a model and a loss."""

from gossip.oracle.gradients import Oracle

__all__ = ["Oracle"]
