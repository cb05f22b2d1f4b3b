"""The parameter server under the asynchronous clock: a worker sends its gradient, the server steps, the worker fetches."""

from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.clocks.asynchronous.event import Event

# W of (i, 0): the server's row gets what i sends, besides its own; i gets what the server's sends, in place of its own.
TO_SERVER = torch.tensor([[1.0, 0.0], [1.0, 1.0]], dtype=torch.float64)
FROM_SERVER = torch.tensor([[0.0, 1.0], [0.0, 1.0]], dtype=torch.float64)


class Server(NamedTuple):
    """x: the models as the workers fetched them; s: the server's, in worker 0's row; opt: its optimizer."""

    x: Tensor
    s: Tensor
    opt: Any


def push_gradient(run: Any, event: Event) -> None:
    """The server steps along g_i/n."""
    (i,) = event.steps
    at, beside = run._at[i], run._at[0]
    run._meetings += 1
    if at < 0 and beside < 0:
        return
    p = run.progress
    g = None
    if at >= 0:
        scale = run.scale_of(at, event.updates)  # of the gradient, as the server's momentum holds those of all workers
        g = run._gradients(torch.tensor([at])).mul_(scale)
    if i:
        run.net.enter(run._meetings, (i, 0), [(TO_SERVER, (0, 1))], [event.number] * 2)
        message = p.gradients.new_zeros(len(run.net.workers), p.gradients.shape[1])
        if g is not None:
            message[:1] = g
        into = torch.zeros_like(message)
        run.net.send(message)
        run.net.receive(into)
        g = into[-1:]
    if beside >= 0 and g is not None:
        run.set_progress([beside], [event.updates])
        p.state.opt.at(torch.tensor([beside])).step(p.state.s[beside : beside + 1], g / run.graph.n)


def fetch(run: Any, event: Event) -> None:
    """Workers begin at the server's model."""
    p, beside = run.progress, run._at[0]
    for i in event.begins:
        at = run._at[i]
        run._meetings += 1
        if at < 0 and beside < 0:
            continue
        if i == 0:
            p.state.x[at] = p.state.s[beside]
        else:
            run.net.enter(run._meetings, (i, 0), [(FROM_SERVER, (0, 1))], [event.number] * 2)
            rows = [p.state.x[at : at + 1]] * (at >= 0) + [p.state.s[beside : beside + 1]] * (beside >= 0)
            message = torch.cat(rows)
            run.net.mix(message)
            if at >= 0:
                p.state.x[at] = message[0]
        if at >= 0:
            run._begin(torch.tensor([at]), p.state.x[at : at + 1])
