"""The measurements of `plan`: the time of a gradient, the processor time of an exchange, and gradient heterogeneity."""

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import graphs
from gossip.algorithm import Algorithm
from gossip.cost.measured import settle
from gossip.devices import CPU, fork_rng
from gossip.method_hooks import on_network
from gossip.network.network import Network
from gossip.network.transports.transport import Transport

Loss = Callable[[nn.Module, Any], Tensor]
SKETCH = 4096  # the length of a gradient's count sketch
FLOATS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)
log = logging.getLogger(__name__)


def trained(model: nn.Module) -> list[nn.Parameter]:
    """Return the model's parameters that require gradients."""
    return [p for p in model.parameters() if p.requires_grad]


def time_gradient(model: nn.Module, batch: Any, loss: Loss | None) -> float:
    """Measure the median seconds of one forward and backward pass on the batch."""
    if loss is None and isinstance(batch, Mapping):
        raise ValueError(
            "The batch is a dictionary, so loss is required. For example, pass loss=lambda model, batch: model(**batch).loss."
        )
    durations = []
    with _preserve_model_state(model):
        for _ in range(7):
            start = time.perf_counter()
            value = model(_inputs(batch)) if loss is None else loss(model, batch)
            if not isinstance(value, Tensor):
                raise ValueError(
                    f"The {'model' if loss is None else 'loss'} returned a {type(value).__name__}, but a tensor is needed to "
                    "time the gradient. Pass loss=lambda model, batch: … with a function that returns a tensor."
                )
            value = value.sum()
            torch.autograd.grad(value, trained(model), allow_unused=True)
            settle(value)
            durations.append(time.perf_counter() - start)
    return median(durations[2:])


@torch.no_grad()
def time_exchange(algorithm: Algorithm, d: int, device: torch.device) -> float:
    """Measure the seconds that a worker computes to exchange d parameters with one neighbour.

    For a large model, only a part is timed, and the result is scaled up.
    """
    part = max(1, min(d, 2**18 if device.type == "cpu" else 2**23))
    net = Network(graphs.as_schedule(graphs.complete(2)))
    change = torch.randn(2, part, generator=torch.Generator().manual_seed(0), device=CPU).to(device)
    state = algorithm.init(torch.zeros_like(change), net)
    durations = []
    for k in range(4):
        net.begin(k)
        state = algorithm.compute(state, on_network(algorithm, lambda x: change, net, k))
        settle(change)
        start = time.perf_counter()
        state = algorithm.communicate(state, net)
        settle(change)
        durations.append(time.perf_counter() - start)
    return median(durations[1:]) / 2 * d / part


def measure_heterogeneity(model: nn.Module, batch: Any, loss: Loss | None, transport: Transport) -> float | None:
    """Measure the `heterogeneity` of the workers' batches at rank 0's weights. Every process must call this.

    All processes get the same result. It is None if the models differ in shape, or if a batch cannot be halved.
    """
    local_sketches = None
    with _at_common_weights(model, transport) as common:
        try:
            local_sketches = sketch_halves(model, batch, loss) if common else None
        except Exception as error:  # The user's code may fail in any way on a batch that it does not expect.
            log.info("The gradients of half a batch could not be taken: %s", error)
    gathered = transport.gather(local_sketches, "plan: compare gradients")
    if any(each is None or not each[0].isfinite().all() for each in gathered):
        return None
    return heterogeneity(torch.stack([halves for halves, _ in gathered]), [size for _, size in gathered])


def heterogeneity(halves: Tensor, sizes: Sequence[int]) -> float:
    """Return the fraction of the variance of per-sample gradients that is due to differences between workers.

    It is 0 if all workers have the same data distribution, and 1 if the gradients within each worker do not vary.

    .. math:: h = \\frac{ζ^2}{ζ^2 + σ^2}, \\quad σ^2 = \\frac1n Σ_i b_i v_i, \\quad
        ζ^2 = \\frac{1}{n − 1} Σ_i ‖g_i − \\bar g‖^2 − \\frac1n Σ_i v_i

    g_i is the mean of the gradients of worker i's two half batches, and v_i = ‖their difference‖² / 4 estimates its variance.

    Args:
        halves: (n, 2, d) gradients.
        sizes: b_i, the samples of each worker's whole batch.

    >>> noise = torch.randn(8, 2, 10_000, generator=torch.Generator().manual_seed(0))
    >>> own = torch.randn(8, 1, 10_000, generator=torch.Generator().manual_seed(1))
    >>> [round(heterogeneity(noise / 4 + zeta * own, [32] * 8), 2) for zeta in (0, 0.5, 1)]     # σ = 1
    [0.0, 0.2, 0.5]
    """
    halves = halves.double()
    noise = (halves[:, 0] - halves[:, 1]).square().sum(1) / 4
    between = max(0.0, float(halves.mean(1).var(0).sum() - noise.mean()))
    if not between:
        return 0.0
    within = float((noise * halves.new_tensor(sizes)).mean())
    return between / (between + within)


def sketch_halves(model: nn.Module, batch: Any, loss: Loss | None) -> tuple[Tensor, int] | None:
    """Return count sketches (2, `SKETCH`) of the gradients of the even and of the odd samples, and the batch size.

    The result is None for a batch of fewer than two samples. Each half is repeated twice, so that the batch keeps its shape, and
    the loss may be a sum or a mean.
    """
    size = _batch_size(batch)
    if size < 2:
        return None
    even = torch.arange(size, device=CPU) // 2 % (size // 2) * 2
    sketches = []
    with _preserve_model_state(model):
        for index in (even, even + 1):
            value = (loss or _default_loss)(model, _select_samples(batch, index)).sum()
            sketches.append(_sketch(torch.autograd.grad(value, trained(model), materialize_grads=True)))
    return torch.stack(sketches), size


def _sketch(gradients: Sequence[Tensor]) -> Tensor:
    """Return a count sketch of the gradients: sums with random signs, which preserve inner products in expectation.

    Every process uses the same signs.
    """
    sketch = torch.zeros(SKETCH, dtype=torch.float32, device=CPU)
    signs = torch.Generator().manual_seed(0)
    for gradient in gradients:
        for piece in gradient.to_dense().flatten().split(256 * SKETCH):
            rows = functional.pad(piece.to(CPU, torch.float32), (0, -len(piece) % SKETCH)).view(-1, SKETCH)
            sketch += (rows * (2 * torch.randint(2, rows.shape, generator=signs, device=CPU) - 1)).sum(0)
    return sketch


def _inputs(batch: Any) -> Any:
    return batch[0] if isinstance(batch, tuple | list) else batch


def _default_loss(model: nn.Module, batch: Any) -> Tensor:
    """Return the squared error or cross-entropy if the batch's second item fits as targets, and otherwise the model's outputs."""
    outputs = model(_inputs(batch))
    targets = batch[1] if isinstance(batch, tuple | list) and len(batch) > 1 else None
    if not isinstance(targets, Tensor):
        return outputs
    targets = targets.to(outputs.device)
    if targets.numel() == outputs.numel():
        return (outputs.flatten() - targets.flatten().to(outputs.dtype)).square()
    are_class_labels = targets.shape == outputs.shape[:-1] and not targets.is_floating_point()
    if are_class_labels and 0 <= targets.min() <= targets.max() < outputs.shape[-1]:
        return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten().long())
    return outputs


def _batch_size(batch: Any) -> int:
    """Return the length of the first tensor in a batch, or 0 if it has no tensor."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.ndim else 0
    if isinstance(batch, Mapping):
        parts = batch.values()
    elif isinstance(batch, tuple | list):
        parts = batch
    else:
        return 0
    return next(filter(None, map(_batch_size, parts)), 0)


def _select_samples(batch: Any, index: Tensor) -> Any:
    """Return the batch with the samples at `index`. Tensors whose length differs from that of `index` stay unchanged."""
    if isinstance(batch, Tensor):
        return batch[index.to(batch.device)] if batch.shape[:1] == index.shape else batch
    kind: Any = type(batch)
    if isinstance(batch, Mapping):
        return kind({key: _select_samples(part, index) for key, part in batch.items()})
    if isinstance(batch, tuple | list):
        return getattr(kind, "_make", kind)(_select_samples(part, index) for part in batch)
    return batch


@contextlib.contextmanager
def _preserve_model_state(model: nn.Module) -> Iterator[None]:
    """Enable gradients in this context, and restore the model's buffers and torch's random state on exit."""
    buffers = [b.clone() for b in model.buffers()]
    try:
        with torch.enable_grad(), fork_rng(next((p.device for p in trained(model)), CPU)):
            yield
    finally:
        with torch.no_grad():
            for b, before in zip(model.buffers(), buffers):
                b.copy_(before)


@contextlib.contextmanager
def _at_common_weights(model: nn.Module, transport: Transport) -> Iterator[bool]:
    """Give the model rank 0's parameters within this context, and yield whether that was possible.

    Only the parameters that differ between the processes are sent.
    """
    weights = [p.data for p in model.parameters()]
    is_dense_float = all(type(w) is Tensor and w.layout == torch.strided and w.dtype in FLOATS for w in weights)
    signatures = [f"{w.dtype} {tuple(w.shape)}" for w in weights] if is_dense_float else None
    checksums = [f"{w.sum(dtype=torch.float32):.9g} {w.norm():.9g}" for w in weights] if is_dense_float else []
    gathered = transport.gather((signatures, checksums), "plan: compare weights")
    if not is_dense_float or any(other != signatures for other, _ in gathered):
        yield False
        return
    differing = [w for k, w in enumerate(weights) if any(other[k] != checksums[k] for _, other in gathered)]
    before = [w.to(CPU, copy=True) for w in differing]
    try:
        if differing:  # in one message, as each takes several latencies
            flat = transport.broadcast_(torch.cat([w.flatten() for w in before]), what="plan: common weights")
            for w, common in zip(differing, flat.split([w.numel() for w in differing])):
                w.copy_(common.view(w.shape))
        yield True
    finally:
        for w, original in zip(differing, before):
            w.copy_(original)
