"""The subclasses of `gossip.Method` whose checkpoints `runs.py` stores. They use only the members of 0.17.0."""

import torch

import gossip


class Tracking(gossip.Method):
    """Its `start` needs a gradient, so a resume must not repeat it."""

    def start(self, s, run):
        s.y = s.g = run.grad(s.x)

    def round(self, s, run):
        g = run.grad(s.x)
        s.y, s.g = run.mix(s.y) + g - s.g, g
        s.x = run.mix(s.x) - run.lr * s.y


class NoisyLocalSteps(gossip.Method):
    """Its draws depend on the stored number of local steps."""

    def start(self, s, run):
        s.m = torch.zeros_like(s.x)

    def local_step(self, s, run):
        s.m = 0.5 * s.m + run.grad(s.x) + 0.1 * run.randn_like(s.x)
        s.x = s.x - run.lr * s.m

    def round(self, s, run):
        s.x = run.mix(s.x)
