"""Finds parameters that were replaced or given other memory after `wrap`, so that the row no longer holds the model."""

from typing import Any

from torch import Tensor, nn

from gossip.wrapping.row_checks import sharded


class Changes:
    """Checks before each step that the parameters are still those of `wrap`. Otherwise the model would silently stop training.

    Args:
        optimizer: the user's.
        params: its parameters that are in the row.
        model: the module that holds them, if it is known.

    >>> import torch
    >>> linear = nn.Linear(2, 1)
    >>> changes = Changes(torch.optim.SGD(linear.parameters()), list(linear.parameters()), linear)
    >>> changes.first()
    >>> linear.weight = nn.Parameter(torch.zeros(1, 2))
    >>> changes.first()
    'weight is another object than it was at wrap (load_state_dict with assign=True, a new module)'
    """

    def __init__(self, optimizer: Any, params: list[Tensor], model: nn.Module | None) -> None:
        self.optimizer, self.params, self.model = optimizer, params, model
        self._homes: list[tuple[Tensor, Tensor]] = []
        self._note_members()

    def _note_members(self) -> None:
        model = self.model
        known = {id(p) for p in self.params if not sharded(p)}  # FSDP exchanges its own
        # (members of a module, name, member at wrap, path)
        self._members: list[tuple[dict[str, Any], str, Any, str]] = []
        for path, module in () if model is None else model.named_modules(remove_duplicate=False):
            parent, _, name = path.rpartition(".")
            if model is not None and path and any(id(p) in known for p in module.parameters()):
                self._members.append((model.get_submodule(parent)._modules, name, module, path))
            own = ((k, p) for k, p in module._parameters.items() if id(p) in known)
            self._members += [(module._parameters, k, p, f"{path}.{k}" if path else k) for k, p in own]

    def settle(self) -> None:
        """Store where the parameters are in memory."""
        self._homes = [(p, p.data) for p in self.params if not sharded(p)]

    def moved(self) -> list[tuple[Tensor, Tensor]]:
        """The parameters that are in other memory of the same kind (`flatten_parameters`, `p.data = …`), each with its former."""
        away = [(p, home) for p, home in self._homes if p.data_ptr() != home.data_ptr()]
        taken = {home.data_ptr() for _, home in self._homes} if away else ()
        return [(p, home) for p, home in away if _kind(p) == _kind(home) and p.data_ptr() not in taken]

    def first(self) -> str | None:
        """The first change as a sentence, or None. Call it after the `moved` parameters have returned."""
        if not {id(p) for group in self.optimizer.param_groups for p in group["params"]} >= set(map(id, self.params)):
            return (
                "a parameter was removed from the optimizer after wrap (to stop training it, use requires_grad_(False))"
            )
        for p, home in self._homes:
            if p.data_ptr() != home.data_ptr():
                return (
                    f"a parameter of shape {tuple(home.shape)} was given another dtype, device, shape or memory format after "
                    "wrap (model.to), or the memory of another parameter"
                )
        for members, name, old, path in self._members:
            if members.get(name) is not old:
                if self._only_renamed():
                    self._note_members()
                    break
                return f"{path} is another object than it was at wrap (load_state_dict with assign=True, a new module)"
        return None

    def _only_renamed(self) -> bool:
        """Whether the model still has all its trained parameters, as after `torch.nn.utils.prune` or a parametrization."""
        present = set() if self.model is None else set(self.model.parameters())
        return all(old in present for _, _, old, _ in self._members if isinstance(old, Tensor))


def _kind(tensor: Tensor) -> tuple[Any, ...]:
    strides = [stride for size, stride in zip(tensor.shape, tensor.stride()) if size > 1]
    return tensor.dtype, tensor.device, tensor.shape, strides
