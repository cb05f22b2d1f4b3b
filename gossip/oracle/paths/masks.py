"""Dropout and stochastic depth under `torch.func.vmap`, with the random numbers that each worker gets in a loop.

A trial pass of one worker lists the random calls of the model. Before each batched pass, every worker makes these draws from its
own seed. In the pass, the calls then use the stacked results instead of drawing.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossip import rng
from gossip.devices import fork_rng

CHANNEL_DROPOUTS = functional.dropout1d, functional.dropout2d, functional.dropout3d, functional.feature_alpha_dropout
ALPHA_DROPOUTS = functional.alpha_dropout, functional.feature_alpha_dropout
DROPOUTS = {functional.dropout, *CHANNEL_DROPOUTS, *ALPHA_DROPOUTS}
# Libraries build stochastic depth from these.
IN_PLACE_SAMPLERS = {Tensor.bernoulli_, Tensor.uniform_}
FACTORIES = {torch.rand, torch.rand_like}
RANDOM_FUNCTIONS = DROPOUTS | IN_PLACE_SAMPLERS | FACTORIES

# the name and the position of the dropout rate among the arguments
ATTENTIONS = {
    functional.scaled_dot_product_attention: ("dropout_p", 4),
    functional.multi_head_attention_forward: ("dropout_p", 10),
}
SELU_SATURATION = 1.7580993408473766  # alpha dropout sets dropped units to minus this value


class UnsupportedRandomness(RuntimeError):
    """The model draws random numbers in a way that a batched pass cannot reproduce."""


class Call(NamedTuple):
    """A call of a random function. It must be the same in the trial pass and in the batched pass.

    Attributes:
        shape: the shape of the input, or None for `torch.rand`.
        arguments: the further positional arguments.
        options: the keyword arguments, without the dtype and the device.
    """

    function: Callable[..., Tensor]
    shape: torch.Size | None
    arguments: tuple[Any, ...]
    options: dict[str, Any]


class Draw(NamedTuple):
    """A random call and the memory layout of its result. The layout matters because torch fills a tensor in memory order."""

    call: Call
    shape: torch.Size
    strides: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device

    @property
    def is_fused(self) -> bool:
        """Whether this is an accelerator's dropout kernel, whose random numbers differ from those of `bernoulli_`."""
        return _is_fused(self.call, self.device)


class Masks:
    """Draws the random tensors of a batched pass.

    >>> x, masks = torch.ones(2, 6), Masks(torch.device("cpu"))
    >>> draws = masks.trace(lambda: functional.dropout(x[0], 0.5), signature=x.shape)
    >>> def forward(row, own_masks):
    ...     with UseMasks(draws, own_masks, row):
    ...         return functional.dropout(row, 0.5)
    >>> batched = torch.vmap(forward)(x, masks.draw(draws, 2, keys=torch.tensor([7, 8])))
    >>> with torch.random.fork_rng([]):
    ...     _ = torch.manual_seed(8)
    ...     torch.equal(batched[1], functional.dropout(x[1], 0.5))
    True
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._traces: dict[Hashable, list[Draw]] = {}

    def trace(self, forward: Callable[[], Any], signature: Hashable) -> list[Draw]:
        """List the draws of one worker's forward pass. It runs once for each `signature`, the shapes of a batch.

        Raises:
            UnsupportedRandomness: the pass also draws random numbers in a way that is not supported.
        """
        if signature in self._traces:
            return self._traces[signature]
        with fork_rng(self.device), torch.no_grad(), _ListDraws() as listed:
            forward()
            state_after_pass = rng.get_torch_state(self.device)
        with fork_rng(self.device):
            self.draw(listed.draws, 1, None)
            state_after_draws = rng.get_torch_state(self.device)
        if not all(map(torch.equal, state_after_pass, state_after_draws)):
            raise UnsupportedRandomness("the model uses random numbers other than for dropout or stochastic depth")
        self._traces[signature] = listed.draws
        return listed.draws

    def draw(self, draws: Sequence[Draw], workers: int, keys: Tensor | None) -> list[Tensor]:
        """Return a tensor (workers, *shape) for each draw.

        Args:
            keys: (workers,) int64, the seed of each worker. With None, the workers use torch's generator one after the other.
        """
        samplers = [_FusedSampler(draw) if draw.is_fused else _Sampler(draw, workers) for draw in draws]
        seeds = None if keys is None else keys.tolist()
        with fork_rng(self.device, enabled=seeds is not None):
            for worker in range(workers):
                if seeds is not None:
                    rng.seed_torch(seeds[worker], self.device)
                for sampler in samplers:
                    sampler.sample(worker)
        return [sampler.finish() for sampler in samplers]


class UseMasks(TorchFunctionMode):
    """A context, used under vmap, in which random calls consume the given masks in order instead of drawing.

    Args:
        batched: any tensor that vmap batches.
    """

    def __init__(self, draws: Sequence[Draw], masks: Sequence[Tensor], batched: Tensor) -> None:
        super().__init__()
        self._remaining = list(zip(draws, masks, strict=True))[::-1]
        self._batched = batched

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.empty:  # each worker needs its own memory, in case `bernoulli_` fills it
            shared = func(*args, **kwargs)
            return self._batched.new_empty(shared.shape, dtype=shared.dtype, device=shared.device)
        if func not in RANDOM_FUNCTIONS or (call := _describe_call(func, args, kwargs)) is None:
            return func(*args, **kwargs)
        if not self._remaining or self._remaining[-1][0].call != call:
            raise UnsupportedRandomness("the model's random calls change from one forward pass to the next")
        _, mask = self._remaining.pop()
        if func in FACTORIES:
            return mask
        if func in IN_PLACE_SAMPLERS:
            return args[0].copy_(mask)
        return _apply_dropout(call, args[0], mask)

    def __exit__(self, exc_type: Any, exc_val: Any, exc_tb: Any) -> None:
        super().__exit__(exc_type, exc_val, exc_tb)
        if exc_type is None and self._remaining:
            raise UnsupportedRandomness("the model's random calls change from one forward pass to the next")


class _ListDraws(TorchFunctionMode):
    """A context in which random calls run as usual and are recorded in `draws`."""

    def __init__(self) -> None:
        super().__init__()
        self.draws: list[Draw] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in ATTENTIONS:
            _check_attention(func, args, kwargs)
        result = func(*args, **kwargs)
        if func in RANDOM_FUNCTIONS and (call := _describe_call(func, args, kwargs)) is not None:
            if _is_fused(call, result.device):
                layout = args[0]
            elif func in CHANNEL_DROPOUTS:
                layout = result.new_empty(_channel_mask_shape(func, result.shape))
            else:
                layout = torch.empty_like(result)
            self.draws.append(Draw(call, layout.shape, layout.stride(), layout.dtype, layout.device))
        return result


class _Sampler:
    """Draws one random call's tensors for all workers into a preallocated stack, with one kernel per worker."""

    def __init__(self, draw: Draw, workers: int) -> None:
        self.call = draw.call
        strides = (draw.shape.numel(), *draw.strides)
        self.stack = torch.empty_strided((workers, *draw.shape), strides, dtype=draw.dtype, device=draw.device)
        self.slices = self.stack.unbind()

    def sample(self, worker: int) -> None:
        function, _, arguments, options = self.call
        if function in DROPOUTS:
            self.slices[worker].bernoulli_(1 - options["p"])
        elif function in FACTORIES:
            self.slices[worker].uniform_()
        else:
            function(self.slices[worker], *arguments, **options)

    def finish(self) -> Tensor:
        if self.call.function in DROPOUTS and self.call.function not in ALPHA_DROPOUTS:
            self.stack.div_(1 - self.call.options["p"])
        return self.stack


class _FusedSampler:
    """Gets the masks of an accelerator's dropout kernel, which has no `out` argument, by applying it to ones."""

    def __init__(self, draw: Draw) -> None:
        self.p = draw.call.options["p"]
        self.ones = torch.empty_strided(draw.shape, draw.strides, dtype=draw.dtype, device=draw.device).fill_(1)
        self.masks: list[Tensor] = []

    def sample(self, worker: int) -> None:
        self.masks.append(functional.dropout(self.ones, self.p))

    def finish(self) -> Tensor:
        stack = torch.stack(self.masks)
        self.masks.clear()
        return stack


def _describe_call(function: Callable[..., Tensor], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call | None:
    """Describe a random call. Return None if it draws nothing, or if it depends on a tensor's values or on another generator."""
    if function is torch.rand:
        shape = None
        arguments = args
    elif args:
        shape = args[0].shape
        arguments = args[1:]
    else:
        return None
    if any(isinstance(value, Tensor | torch.Generator) for value in (*arguments, *kwargs.values())):
        return None
    if function in DROPOUTS and not (kwargs["training"] and 0 < kwargs["p"] < 1 and args[0].numel()):
        return None
    options = {name: value for name, value in kwargs.items() if name not in ("dtype", "device")}
    return Call(function, shape, tuple(arguments), options)


def _is_fused(call: Call, device: torch.device) -> bool:
    return call.function is functional.dropout and not call.options["inplace"] and device.type != "cpu"


def _channel_mask_shape(function: Callable[..., Tensor], shape: torch.Size) -> tuple[int, ...]:
    """Return the shape of a channel dropout's mask: one entry per sample and channel.

    `dropout1d` and `dropout3d` also accept an input without a batch axis.
    """
    lacks_samples = (function is functional.dropout1d and len(shape) != 3) or (
        function is functional.dropout3d and len(shape) != 5
    )
    axes = 1 if lacks_samples else 2
    return (*shape[:axes], *[1] * (len(shape) - axes))


def _apply_dropout(call: Call, x: Tensor, mask: Tensor) -> Tensor:
    in_place = call.options["inplace"]
    if call.function not in ALPHA_DROPOUTS:
        return x.mul_(mask) if in_place else x * mask
    # Klambauer et al. 2017, arXiv 1706.02515: the affine map restores the mean and the variance.
    p = call.options["p"]
    scale = 1 / math.sqrt((SELU_SATURATION**2 * p + 1) * (1 - p))
    result = x * (mask * scale) + (mask - 1 + p) * (SELU_SATURATION * scale)
    return x.copy_(result) if in_place else result


def _check_attention(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raise if an attention function applies dropout, because its masks cannot be passed in."""
    name, position = ATTENTIONS[function]
    p = args[position] if len(args) > position else kwargs.get(name, 0.0)
    if not p or not kwargs.get("training", True):
        return
    if function is functional.multi_head_attention_forward:
        raise UnsupportedRandomness(
            "nn.MultiheadAttention applies dropout inside the attention. Set its `dropout` to 0; other dropout layers can stay"
        )
    raise UnsupportedRandomness(
        "the model applies dropout inside fused attention. Set the attention's dropout to 0, or load a model of transformers "
        "with attn_implementation=eager"
    )
