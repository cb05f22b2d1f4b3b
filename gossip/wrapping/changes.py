"""Finds parameters that were replaced, frozen or added after `wrap`, so that the row no longer holds the model."""

from typing import Any

from torch import Tensor, nn

from gossip.wrapping.row_checks import sharded


class Changes:
    """Checks before each step that the parameters are still those of `wrap`. Otherwise the model would silently stop training.

    Args:
        optimizer: the user's.
        params: its parameters, also frozen ones.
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
        self.optimizer, self.params = optimizer, params
        self._trained = [p.requires_grad for p in params]
        known = {id(p) for p in params if p.requires_grad and not sharded(p)}  # FSDP exchanges its own
        # (members of a module, name, member at wrap, path)
        self._members: list[tuple[dict[str, Any], str, Any, str]] = []
        for path, module in () if model is None else model.named_modules(remove_duplicate=False):
            parent, _, name = path.rpartition(".")
            if model is not None and path and any(id(p) in known for p in module.parameters()):
                self._members.append((model.get_submodule(parent)._modules, name, module, path))
            own = ((k, p) for k, p in module._parameters.items() if id(p) in known)
            self._members += [(module._parameters, k, p, f"{path}.{k}" if path else k) for k, p in own]
        self._addresses = [0] * len(params)

    def settle(self) -> None:
        """Store the memory addresses of the parameters."""
        self._addresses = [0 if sharded(p) or not p.requires_grad else p.data_ptr() for p in self.params]

    def first(self) -> str | None:
        """The first change as a sentence, or None."""
        if {id(p) for group in self.optimizer.param_groups for p in group["params"]} != set(map(id, self.params)):
            return "a parameter group was added to the optimizer, or one was removed, after wrap"
        for i, (p, trained, address) in enumerate(zip(self.params, self._trained, self._addresses)):
            if p.requires_grad != trained:
                return f"parameter {i} of shape {tuple(p.shape)} was {'frozen' if trained else 'unfrozen'} after wrap"
            if address and p.data_ptr() != address:
                return f"a parameter of shape {tuple(p.shape)} was given other memory after wrap (model.to, p.data = …)"
        for members, name, old, path in self._members:
            if members.get(name) is not old:
                return f"{path} is another object than it was at wrap (load_state_dict with assign=True, a new module)"
        return None
