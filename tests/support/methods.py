"""Built-in algorithms written as a `gossip.Method`, each in the built-in's own form."""

import torch

import gossip


class DPSGD(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x))


class LocalSGD(gossip.Method):
    def local_step(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x)

    def round(self, s, run):
        s.x = run.mix(s.x)


class Tracking(gossip.Method):
    def start(self, s, run):
        s.y = s.g = torch.zeros_like(s.x)

    def local_step(self, s, run):
        g = run.grad(s.x)
        s.y, s.g = s.y + g - s.g, g
        s.x = s.x - run.lr * s.y

    def round(self, s, run):
        s.x, s.y = run.mix(s.x, s.y)


class Choco(gossip.Method):
    compressor: gossip.Compressor = gossip.TopK(0.25)
    gamma: float | None = 0.3
    requires = gossip.Choco.requires

    def start(self, s, run):
        s.hat, s.lag = s.x, torch.zeros_like(s.x)

    def local_step(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x)

    def round(self, s, run):
        q = run.compress(s.x - s.hat)
        s.hat = s.hat + q
        s.lag = s.lag + run.mix(q) - q
        s.x = s.x + self.gamma * s.lag


class SteppedDPSGD(gossip.Method):
    uses_optimizer = True

    def round(self, s, run):
        s.x = run.mix(run.step(s.x, run.grad(s.x)))


class SteppedLocalSGD(LocalSGD):
    uses_optimizer = True

    def local_step(self, s, run):
        s.x = run.step(s.x, run.grad(s.x))


class SteppedTracking(Tracking):
    uses_optimizer = True

    def local_step(self, s, run):
        g = run.grad(s.x)
        s.y, s.g = s.y + g - s.g, g
        s.x = run.step(s.x, s.y)


class SteppedChoco(Choco):
    uses_optimizer = True
    local_step = SteppedLocalSGD.local_step


class PrintedTracking(gossip.Method):
    """Gradient tracking as its paper prints it, with a gradient between two exchanges."""

    def start(self, s, run):
        s.y = s.g = run.grad(s.x)

    def round(self, s, run):
        s.x = run.mix(s.x) - run.lr * s.y
        g = run.grad(s.x)
        s.y = run.mix(s.y) + g - s.g
        s.g = g


class Everything(gossip.Method):
    """Uses each member of `run` that a round has."""

    compressor: gossip.Compressor = gossip.Sign()
    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})

    def start(self, s, run):
        s.heard = run.neighbours(s.x)
        s.sizes = torch.stack([layer.norm() for layer in run.layers(s.x)])
        s.count = 0

    def round(self, s, run):
        x = s.x - run.lr / (run.k + 1) * run.grad(s.x)
        x = x + 1e-2 * run.lr * (run.randn_like(x) + run.rand_like(x) * run.i / run.n + run.loss(x).tanh())
        s.heard = run.exchange(run.edges[:, None] * x)
        q = run.compress(x)
        x = x + run.weights @ (s.heard - x) + 0.1 * run.lr * (run.mix(q) - q)
        s.x = run.average(x) if run.coin(0.4) else x
        s.sizes = s.sizes + torch.stack([layer.norm() for layer in run.layers(s.x)])
        s.count += 1


class NoisySteps(gossip.Method):
    """Uses each member of `run` that a local step has."""

    def start(self, s, run):
        s.degree = run.edges.sum()

    def local_step(self, s, run):
        noise = run.randn_like(s.x) * run.weights.sum() * run.i / run.n
        s.x -= run.lr * (run.grad(s.x) / s.degree + noise / (run.k + 1))

    def round(self, s, run):
        s.x = run.mix(s.x)
