"""Detects models whose forward pass only applies layers in sequence, as most MLPs that are written as a class do."""

import operator
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.nn import functional

from gossip.oracle.closures import deep_copy

# The functions that a forward pass may call, and their equivalent modules. Strings are names of tensor methods.
FUNCTIONS: dict[Any, Callable[[], nn.Module]] = {
    **dict.fromkeys((functional.relu, torch.relu, "relu"), nn.ReLU),
    **dict.fromkeys((functional.tanh, torch.tanh, "tanh"), nn.Tanh),
    **dict.fromkeys((functional.sigmoid, torch.sigmoid, "sigmoid"), nn.Sigmoid),
    functional.silu: nn.SiLU,
    functional.gelu: nn.GELU,
}
FLATTENS = torch.flatten, "flatten", "view", "reshape"
SHAPES = "size", getattr, operator.getitem  # shape lookups, which are skipped because they only serve to flatten

Layers = list[tuple[str, nn.Module]]


def chain(model: nn.Module, kinds: set[type[nn.Module]]) -> Layers | None:
    """Return the model's layers and their names in the order of the forward pass.

    Return None if the forward pass does anything else, or if a layer's type is not in `kinds`. Use only the types and sizes of
    the layers: unless the model is an `nn.Sequential`, they are copies with random parameters.

    >>> class Net(nn.Module):
    ...     def __init__(self):
    ...         super().__init__()
    ...         self.one, self.two = nn.Linear(12, 5), nn.Linear(5, 2)
    ...     def forward(self, x):
    ...         return self.two(functional.relu(self.one(x.view(x.size(0), -1))))
    >>> [(name, type(layer).__name__) for name, layer in chain(Net(), {nn.Linear, nn.ReLU})]
    [('', 'Flatten'), ('one', 'Linear'), ('', 'ReLU'), ('two', 'Linear')]
    """
    if type(model) is nn.Sequential and all(type(module) in kinds for module in model):
        return list(model._modules.items())  # unlike `named_children`, this keeps a layer that occurs twice
    if not all(type(module) in kinds or list(module.children()) for module in model.modules()):
        return None
    model = deep_copy(model)  # the forward pass may modify the model
    state = torch.get_rng_state()
    try:
        layers = _trace_layers(model)
        is_random = not torch.equal(torch.get_rng_state(), state)  # it may skip a layer at random, for example
        if layers and not is_random and _matches_model(model, layers):
            return layers
        return None
    except Exception:  # a forward pass can raise anything when it gets a tracing proxy instead of a tensor
        return None


class _Reader(fx.Tracer):
    """A tracer for one model. Modules that other threads run at the same time are called as usual."""

    lock = threading.Lock()

    def call_module(
        self, m: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        is_traced = m in (self.submodule_paths or ())
        if is_traced:
            return super().call_module(m, forward, args, kwargs)
        return forward(*args, **kwargs)


def _trace_layers(model: nn.Module) -> Layers | None:
    """Trace the model with `torch.fx` and return its layers, or None if its graph is not a single sequence."""
    wrapper = nn.Sequential(model)  # the model may be a single layer, or have hooks
    with _Reader.lock:
        nodes = _Reader().trace(wrapper).nodes
    layers = []
    last = None
    for node in nodes:
        if node.op == "placeholder" and last is None:
            last = node
        elif node.op == "output":
            return layers if node.args == (last,) else None
        elif node.target not in SHAPES:
            layer = _module_for_node(wrapper, node)
            if layer is None or node.args[:1] != (last,):
                return None
            layers.append((str(node.target)[2:] if node.op == "call_module" else "", layer))
            last = node
    return None


def _matches_model(model: nn.Module, layers: Layers) -> bool:
    """Return whether the layers in sequence give the model's outputs and gradients. Overwrites the parameters with random ones.

    Tracing misses `torch.no_grad()`, and code that runs only for a real tensor.
    """
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for p in model.parameters():
            # Small positive weights keep every ReLU active and every sigmoid unsaturated.
            p.copy_(torch.rand(p.shape, generator=generator, device=generator.device) / p.shape[-1])
    first = next(layer for _, layer in layers if isinstance(layer, nn.Linear))
    x = torch.randn(3, first.in_features, generator=generator, device=generator.device).to(first.weight)

    def outputs_and_gradients(forward: nn.Module) -> list[Tensor]:
        y = forward(torch.cat([x, -x]))
        return [y, *torch.autograd.grad(y.square().sum(), list(model.parameters()), materialize_grads=True)]

    with torch.enable_grad():
        expected = outputs_and_gradients(model)
        actual = outputs_and_gradients(nn.Sequential(*(layer for _, layer in layers)))
        return all(map(torch.allclose, expected, actual))


def _module_for_node(model: nn.Module, node: fx.Node) -> nn.Module | None:
    """Return the module that a traced node calls or is equivalent to, or None if there is none."""
    options = {name: value for name, value in node.kwargs.items() if name != "inplace"}
    if node.op == "call_module":
        return model.get_submodule(str(node.target))
    if node.target in FLATTENS and not options and node.args[1:] and _flattens_each_sample(node):
        return nn.Flatten()
    if node.target in FUNCTIONS and not options and len(node.args) == 1:
        return FUNCTIONS[node.target]()
    return None


def _flattens_each_sample(node: fx.Node) -> bool:
    """Return whether a flatten, view or reshape node turns the shape (b, …) into (b, width)."""
    if node.target not in ("view", "reshape"):
        return node.args[1:] == (1,)
    samples, *width = node.args[1:]
    if len(width) != 1 or not isinstance(width[0], int):
        return False
    if isinstance(samples, fx.Node):
        return bool(samples.args[-1] == 0)  # x.size(0) or x.shape[0]
    return isinstance(samples, int) and samples == -1 and width[0] != -1
