"""Decides how the workers' buffers are averaged. `Contributors` decides whose.

Each worker `describe`s its tensors, `agree` makes one plan of the descriptions, and `average` follows it. The rules need only
names and values, so they hold alike for modules, state dicts and checkpoints:

- A floating-point tensor gets its mean.
- A `running_var` beside a `running_mean` is pooled: mean(var + mean²) − mean(mean)².
- Left out are the vectors of a spectral norm, masks, and tensors whose shape differs between the workers. A mask is a tensor with
  an infinity at any worker, unless it is a running statistic.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossip import devices

# The mean of the unit vectors of torch's two spectral_norms is shorter than 1, so the norm would be too small.
SINGULAR = {"_u", "_v", "weight_u", "weight_v"}

Description = dict[str, tuple[tuple[int, ...], torch.dtype]]
Pack = Callable[[Mapping[str, Tensor]], Tensor]


class Group(NamedTuple):
    """Tensors that are averaged together: a single one, or a running mean and its variance."""

    names: tuple[str, ...]
    shape: tuple[int, ...]
    dtypes: tuple[torch.dtype, ...]


def get_attribute(name: str) -> str:
    """Return the last part of a name such as "norm.running_var" or "/ema/running_var"."""
    return name.replace("/", ".").rpartition(".")[2]


def describe(
    tensors: Iterable[tuple[str, Tensor]], parameters: Container[str] = (), counts: bool = True
) -> Description:
    """Return the shape and dtype of each named tensor that this worker can average.

    Args:
        parameters: the names of those that are no buffers, and so neither masks nor vectors of a spectral norm.
        counts: whether this worker has a weight in the average. Otherwise its values do not matter.
    """
    description = {}
    for name, tensor in tensors:
        if not tensor.is_floating_point() or tensor.itemsize == 1:
            continue
        if name not in parameters:
            attribute = get_attribute(name)
            if attribute in SINGULAR or (counts and not attribute.startswith("running_") and tensor.isinf().any()):
                continue
        description[name] = tuple(tensor.shape), tensor.dtype
    return description


def agree(descriptions: Iterable[Description]) -> list[Group]:
    """Return the plan for the tensors that all workers can average."""
    first, *others = descriptions
    shapes = {name: shape for name, (shape, _) in first.items()}
    for other in others:
        shapes = {name: shape for name, shape in shapes.items() if name in other and other[name][0] == shape}
    groups: dict[str, tuple[str, ...]] = {name: (name,) for name in shapes}
    for name, shape in shapes.items():
        mean = name.removesuffix("var") + "mean"
        if get_attribute(name) == "running_var" and shapes.get(mean) == shape:
            groups[mean] += groups.pop(name)
    return [Group(names, shapes[key], tuple(first[name][1] for name in names)) for key, names in groups.items()]


@torch.no_grad()
def average(plan: Sequence[Group], mean_of: Callable[[Pack], Tensor]) -> dict[str, Tensor]:
    """Return the averages of the plan's tensors.

    Args:
        mean_of: gets a function that packs a worker's tensors into a new vector, and returns the mean of the workers' vectors.

    >>> workers = [{"running_mean": torch.tensor(mean), "running_var": torch.tensor(1.0)} for mean in (-2.0, 2.0)]
    >>> average(agree(describe(each.items()) for each in workers), lambda pack: sum(map(pack, workers)) / 2)
    {'running_mean': tensor(0.), 'running_var': tensor(5.)}
    """

    def pack(tensors: Mapping[str, Tensor]) -> Tensor:
        pieces = []
        for group in plan:
            values = [tensors[name].flatten() for name in group.names]
            if len(values) == 2:  # In float32, var + mean² − mean² may be 0 or far above var.
                mean, var = map(devices.widen, values)
                values = [mean, var.addcmul(mean, mean)]
            pieces += values
        return torch.cat(pieces)

    if not plan:
        return {}
    sizes = [len(group.names) * torch.Size(group.shape).numel() for group in plan]
    result = {}
    for group, piece in zip(plan, mean_of(pack).split(sizes)):
        values = piece.view(len(group.names), *group.shape)
        if len(values) == 2:
            values[1].addcmul_(values[0], values[0], value=-1).clamp_(min=0)
        result |= {name: value.to(dtype, copy=True) for name, value, dtype in zip(group.names, values, group.dtypes)}
    return result
