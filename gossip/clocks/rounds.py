"""Rounds: the one place that knows the order of a round. `gossip.run.lockstep`, `wrap` and `lockstep` advance it."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, State
from gossip.clocks.gradient import Aside, BatchGradient
from gossip.clocks.idle import compute_active_rows, find_active_rows, has_idle_workers
from gossip.local_steps import LocalSteps
from gossip.network.codec import tensor_versions
from gossip.network.network import Network
from gossip.network.payload import naming, refuse_in
from gossip.state import tree
from graphs.numbers import whole

CHECKED_PER_ROUND = 1 << 16  # numbers of the model of a worker without others, after a round
StepGradient = Callable[[Tensor, int], Any]  # rows (m, d) and the local step → gradients (m, d), perhaps with losses


class Rounds:
    """A state that advances by rounds: `local_steps` times compute, then send and receive.

    With `overlap` a round is send, compute, receive: the message is in flight while the gradients are computed, or while the
    last `overlap` of them are. Round k uses the mixing matrix `net.schedule(k)`.

    Args:
        algorithm: whose methods are called.
        net: the network of the hosted workers.
        state: what `algorithm.init` made, or a checkpoint restored; owned from now on.
        local_steps: local steps of a round.
        overlap: use the algorithm's overlapped form: True for the whole round, or for how many of its last local steps.
        steps: local steps done so far, for a run that is resumed.
        where: names the part of rows (m, d) that is not finite, "" if none is; for the error of a network that refuses them.

    Attributes:
        steps: local steps done; `rounds`: exchanges done.
        unmixed: local steps that no message has carried yet.
        in_flight: whether a message was sent and not received yet.
        resumes_at: no overlapped message departs before this step, which other workers had reached when one was lost.
        stepped: (m,) bool, who has taken the last local step; None unless the algorithm has idle workers.
        used_graph, used_own_links: whether the network has said so in `init` or any exchange, see `Network`.

    >>> import torch, graphs, gossip
    >>> net, x = gossip.Network(graphs.as_schedule(graphs.complete(2))), torch.tensor([[0.0], [2.0]])
    >>> algorithm = gossip.DPSGD()
    >>> rounds = Rounds(algorithm, net, algorithm.init(x, net))
    >>> rounds.step(lambda x: torch.zeros_like(x))
    >>> rounds.models.tolist(), rounds.rounds
    ([[1.0], [1.0]], 1)
    """

    apart = True  # whether a local step may be divided into parts that are sent as they come, see `wrapping.buckets`

    def __init__(
        self,
        algorithm: Algorithm,
        net: Network,
        state: State,
        *,
        local_steps: int = 1,
        overlap: bool | int = False,
        steps: int = 0,
        where: Callable[[Tensor], str] = lambda rows: "",
    ) -> None:
        self.algorithm, self.net, self.state = algorithm, net, state
        self.local_steps, self.overlap, self.steps = local_steps, overlap, steps
        # local steps during which a message is on its way
        self.flight = local_steps if overlap is True else int(overlap)
        self.in_flight, self._where = False, where
        self.resumes_at = 0
        self.stepped: Tensor | None = None
        self.used_graph, self.used_own_links = net.used_graph, False
        self.count_unmixed()
        self._report_progress(net)

    def _report_progress(self, net: Network, stepped: bool = False) -> None:
        """Let processes with idle workers wait for as long as the others take steps, see `Transport.follow_progress`."""
        if has_idle_workers(self.algorithm) and (follow := getattr(net.transport, "follow_progress", None)):
            follow(stepped)

    @property
    def rounds(self) -> int:
        """Exchanges done."""
        return self.steps // self.local_steps

    @property
    def models(self) -> Tensor:
        """The hosted workers' models (m, d), a live view."""
        return self.algorithm.params(self.state)

    @property
    def worker_ids(self) -> Tensor:
        """(m,) the hosted workers. Once a worker is absent, the ids after it differ from the rows of the network."""
        ids = self.net.meter.ids
        return self.net.workers if ids[-1] == len(ids) - 1 else torch.tensor(ids)[self.net.workers]

    def step(self, grad: Gradient) -> None:
        """One local step along `grad(x)`; after the last one of a round the exchange."""
        self.compute(grad)
        self.exchange()

    def compute(self, grad: Gradient | None, counts: bool = True) -> None:
        """The local step alone; None skips the gradient (overflow, no data left), a step that does not count is no part
        of a round."""
        if self.departs:
            self.send()
        self.stepped = find_active_rows(self.algorithm, self.state)
        if grad is None:
            state = self.algorithm.skip(self.state)
        elif self.stepped is None:
            state = self.algorithm.compute(self.state, grad)
        else:
            state = compute_active_rows(self.algorithm, self.state, grad, self.stepped)
        self.state = self._require_state(state, "compute")
        if self.stepped is not None:
            self._report_progress(self.net, bool(self.stepped.any()))
        if counts:
            self.steps += 1
        self.unmixed += 1

    @property
    def departs(self) -> bool:
        """Whether this round's message leaves before the next local step."""
        due = self.local_steps - self.steps % self.local_steps <= self.flight
        return due and not self.in_flight and self.steps >= self.resumes_at

    def count_unmixed(self) -> None:
        """How many steps no message has carried, by the number of steps alone."""
        self.unmixed = (self.steps + self.flight) % self.local_steps if self.steps else 0

    def exchange(self) -> bool:
        """The exchange, if it is due after this step; tells whether it was."""
        if self.steps % self.local_steps:
            return False
        if self.overlap:
            self.receive()
        else:
            self.communicate()
        return True

    def communicate(self) -> None:
        """Send and receive at once."""
        self._communicate_in_round(self.rounds - 1)

    def _communicate_in_round(self, round: int) -> None:
        self.net.begin(round)
        with naming(self.worker_ids, self._describe_position):
            self._accept_exchange(self.algorithm.communicate(self.state, self.net))
        self.unmixed = 0

    def _require_state(self, state: State | None, by: str) -> State:
        """The state that a method returned: `return state` is easily forgotten in an algorithm of one's own."""
        if state is None:
            name = type(self.algorithm).__name__
            raise TypeError(f"{name}.{by} returned None. It must return the new state. End it with `return state`.")
        return state

    def _accept_exchange(self, state: State | None) -> None:
        """Go on with the state after an exchange.

        A worker that was given the others' average goes on with an optimizer that forgets what is not finite. A single worker
        sends nothing that could be refused, so its model is checked here. A large model is checked in parts, one after each
        round, because a number that is not finite stays so.
        """
        self.state = self._require_state(state, "receive")
        self.used_graph |= self.net.used_graph
        self.used_own_links |= self.net.used_own_links
        if self.net.n == 1:
            x = self.models
            first = self.rounds % (1 + x.shape[1] // CHECKED_PER_ROUND) * CHECKED_PER_ROUND
            refuse_in(x[:, first : first + CHECKED_PER_ROUND])
        if self.net.healed:
            for optimizer in tree.optimizers(self.state).values():
                optimizer.reset_nonfinite()

    def flush(self) -> None:
        """Receive what is in flight, and exchange local steps that no message has carried, by W of the round they belong to."""
        if self.in_flight:
            self.receive()
        if self.unmixed:
            self._communicate_in_round(self.rounds)
        if self.net.n == 1:
            with naming(self.worker_ids, self._describe_position):
                refuse_in(self.models)

    def _describe_position(self) -> str:
        """When, and in which part of a row, for an error. The models may still be finite, and a gradient or a memory not."""
        rows = (x for x in (self.models, *tree.leaves(self.state).values()) if x.shape == self.models.shape)
        part = next(filter(None, map(self._where, rows)), "")
        return f" at local step {self.steps}{part}"

    def send(self) -> None:
        """Begin the round by its message, which is then in flight."""
        self.net.begin(self.rounds)
        with naming(self.worker_ids, self._describe_position):
            self.algorithm.send(self.state, self.net)
            self.algorithm.start_relay(self.state, self.net)
        self.in_flight, self.unmixed = True, 0

    def receive(self) -> None:
        """Apply the message in flight."""
        with naming(self.worker_ids, self._describe_position):
            self._accept_exchange(self.algorithm.receive(self.state, self.net))
        self.in_flight = False

    def resend(self, parts: tuple[Tensor, ...]) -> None:
        """Post a message again that was in flight when a run was saved: `net.in_flight` at that time. The state is left alone."""
        self.net.begin(self.rounds)
        self.net.replay(parts)
        self.algorithm.send(tree.clone_tensors(self.state), self.net)
        self.algorithm.start_relay(self.state, self.net)
        self.in_flight = True

    def restart(self, net: Network, x: Tensor, rows: Tensor) -> None:
        """Go on with another network from models x (m', d); `rows` (m',) of the state give their optimizers' buffers."""
        self._report_progress(net)
        self.state = self.algorithm.restart(self.state, x, rows, net)
        self.net, self.in_flight, self.stepped = net, False, None


def lockstep(
    algorithm: Algorithm,
    gradient: StepGradient,
    net: Network,
    state: State,
    rounds: int,
    start: int = 0,
    local_steps: LocalSteps = 1,
    overlap: bool | int = False,
    *,
    aside: Aside = contextlib.nullcontext,
) -> Iterator[tuple[int, State]]:
    """Run rounds `start` to `rounds` − 1, yielding (rounds done, state) after each; see `Rounds`.

    `local_steps` may be a function, for example `lambda round, x: 1 + round // 100`; `start` is 0 then, and `overlap` a bool.
    `aside()` is the context in which a batch is evaluated again, see `BatchGradient`.

    >>> import torch, graphs, gossip
    >>> net, algorithm = gossip.Network(graphs.as_schedule(graphs.complete(2))), gossip.DPSGD()
    >>> state = algorithm.init(torch.tensor([[0.0], [2.0]]), net)
    >>> for k, state in lockstep(algorithm, lambda x, step: x, net, state, rounds=3):  # f(x) = x² / 2, η = 0.1
    ...     print(k, round(float(state.x[0]), 3))
    1 0.9
    2 0.81
    3 0.729
    """
    # the steps that count, if a function says how many there are
    counted = 1 if callable(local_steps) else local_steps
    step = start * counted
    engine = Rounds(algorithm, net, state, local_steps=counted, overlap=overlap, steps=step)
    for round in range(start, rounds):
        count = counted
        if callable(local_steps):
            count = whole("local_steps", local_steps(round, engine.models), 1)
        for steps_to_follow in reversed(range(count)):
            grad = BatchGradient(lambda x, step=step: checked_gradient(gradient, x, step), aside)
            engine.compute(grad, counts=steps_to_follow < counted)
            step += 1
        engine.exchange()
        yield round + 1, engine.state


def checked_gradient(gradient: Callable[..., Any], x: Tensor, *more: Any) -> Any:
    """The task's gradients at rows x, perhaps with losses, once they are checked.

    Torch would silently broadcast gradients of another shape and round those of another dtype. `x -= b` would move the models.
    The task gets a new view of the rows at each call, because `backward` would add the gradients of all calls in one `x.grad`.
    """
    before = tensor_versions((x,))
    result = gradient(x.detach(), *more)
    g = result[0] if isinstance(result, tuple) else result
    if not isinstance(g, Tensor) or (g.shape, g.dtype) != (x.shape, x.dtype):
        kind = f"{g.dtype} {tuple(g.shape)}" if isinstance(g, Tensor) else type(g).__name__
        raise ValueError(
            f"The task's gradient at {x.dtype} rows {tuple(x.shape)} is {kind}. Gradients have the shape and dtype of the "
            "rows. Return such a tensor, or a pair of it and losses (m,)."
        )
    if tensor_versions((x,)) != before:
        raise ValueError(
            "The task's gradient has changed the rows that it was given. They are the models themselves. Write x - b, which "
            "makes a new tensor, in place of x -= b."
        )
    return result
