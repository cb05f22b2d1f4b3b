"""Numbers that change with the round, and how torch's functions receive them during a recording."""

import math
import operator
from collections.abc import Callable, Iterable
from functools import lru_cache, partial, reduce
from itertools import repeat
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossip.replay.limits import Declined, add_line, name_line
from gossip.replay.tape import Tape
from gossip.utils.recording import TAPE

_FROM_LISTS = {"tensor": 0, "as_tensor": 0, "asarray": 0, "new_tensor": 1}  # with the position of the list
_READING_A_NUMBER = {"__float__", "__int__", "__index__"}
_LEAVING_TORCH = {"numpy", "__array__", "__dlpack__"}
# The functions whose option `alpha` or `value` must be a number, with the position of an argument that it multiplies.
_SCALED_ARGUMENT = {"add": 1, "sub": 1, "subtract": 1, "addcmul": 1, "addcdiv": 1, "addmm": 2}
_USES_NUMPY = "a round computes with NumPy. Use torch's operators, on tensors that are made outside the round"


def _get_tape() -> Tape:
    tape = TAPE.get()
    if not isinstance(tape, Tape):
        raise Declined("the algorithm keeps net.round or a scheduled rate beyond its round")
    return tape


def _apply(function: Callable[..., Any], *operands: Any) -> Any:
    """Return `function(*operands)` as a `Varying`, or as a tensor if an operand is one."""
    if any(isinstance(x, Tensor) for x in operands):
        return function(*(x.feed_beside(operands) if isinstance(x, Varying) else x for x in operands))
    if any(isinstance(x, np.ndarray) for x in operands):
        raise Declined(_USES_NUMPY)

    def values(first: int, count: int) -> list[Any]:
        columns = (x.values(first, count) if isinstance(x, Varying) else repeat(x) for x in operands)
        return list(map(function, *columns))

    return Varying(values)


def _method(function: Callable[..., Any]) -> Any:
    return lambda *operands: _apply(function, *operands)


def _both_ways(function: Callable[[Any, Any], Any]) -> tuple[Any, Any]:
    """Return the method of a binary operator, and its reflected form."""
    return lambda self, other: _apply(function, self, other), lambda self, other: _apply(function, other, self)


class Varying:
    """A stand-in for a number that is a function of the round, such as `net.round` or a scheduled rate.

    Arithmetic gives another stand-in, torch reads it from a table, and a branch on it becomes a condition of the path. It does
    not derive from `int` or `float`, so no code can read its value unnoticed.

    Args:
        values: returns the numbers of `count` rounds from `first` on.

    >>> ((ROUND + 1) % 3 == 0).values(0, 4)
    [False, False, True, False]
    """

    def __init__(self, values: Callable[[int, int], list[Any]]) -> None:
        self.values = lru_cache(1)(values)

    @property
    def __class__(self) -> type:  # pyrefly: ignore[bad-override]
        """The type of the number in the recorded round, so that `isinstance` answers as in an ordinary round."""
        tape = TAPE.get()
        if not isinstance(tape, Tape):
            return Varying
        with tape.paused():
            return type(self.values(tape.round, 1)[0])

    def feed(self) -> Tensor:
        """Return the number as an input of the program, a tensor without axes."""
        kind = self.__class__

        def table(first: int, count: int) -> Tensor:
            return torch.from_numpy(np.array(self.values(first, count)).astype(kind, casting="safe"))

        return _get_tape().feed(table)

    def feed_beside(self, operands: Iterable[Any]) -> Tensor:
        """Return `feed()` in the precision that torch gives to a Python number among these operands."""
        fed = self.feed()
        if not fed.is_floating_point():
            return fed
        dtypes = [x.dtype if isinstance(x, Tensor) else x for x in operands if isinstance(x, Tensor | torch.dtype)]
        dtype = reduce(torch.promote_types, dtypes, torch.bool)
        return fed.to(dtype if dtype.is_floating_point else torch.get_default_dtype())

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> NoReturn:
        """Make torch's functions accept a stand-in. `Feeding` has replaced it before this is reached, except in a list."""
        raise Declined(f"{func.__name__} gets a list with a number that changes with the round")

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **options: Any) -> Any:
        """Serve np.sqrt(t) and its like."""
        if method != "__call__" or options:
            raise Declined(_USES_NUMPY)
        return _apply(ufunc, *(x[()] if isinstance(x, np.ndarray) else x for x in inputs))

    def __bool__(self) -> bool:
        return bool(_apply(bool, self).feed())

    def __int__(self) -> int:
        return int(_apply(int, self).feed())

    def __index__(self) -> int:
        return int(_apply(operator.index, self).feed())

    def __float__(self) -> NoReturn:
        raise Declined(
            "the round number or a scheduled rate is converted to a float. Use np.sqrt for math.sqrt, and so on"
        )

    def __repr__(self) -> NoReturn:
        raise Declined("the round number or a scheduled rate is converted to text")

    def __format__(self, spec: str) -> str:
        return repr(self)

    def __hash__(self) -> NoReturn:
        raise Declined("the round number or a scheduled rate is looked up in a set or a dict. Use a tuple or a tensor")

    def __divmod__(self, other: Any) -> tuple[Any, Any]:
        return self // other, self % other

    __neg__ = _method(operator.neg)
    __abs__ = _method(abs)
    __round__ = _method(round)
    __floor__ = _method(math.floor)
    __ceil__ = _method(math.ceil)
    __add__, __radd__ = _both_ways(operator.add)
    __sub__, __rsub__ = _both_ways(operator.sub)
    __mul__, __rmul__ = _both_ways(operator.mul)
    __truediv__, __rtruediv__ = _both_ways(operator.truediv)
    __floordiv__, __rfloordiv__ = _both_ways(operator.floordiv)
    __mod__, __rmod__ = _both_ways(operator.mod)
    __pow__, __rpow__ = _both_ways(operator.pow)
    __lt__, __gt__ = _both_ways(operator.lt)
    __le__, __ge__ = _both_ways(operator.le)
    __eq__ = _both_ways(operator.eq)[0]
    __ne__ = _both_ways(operator.ne)[0]


ROUND = Varying(lambda first, count: list(range(first, first + count)))


class Feeding(TorchFunctionMode):
    """Handles what never reaches an operator of the tape: arguments that are `Varying`, and values that leave torch."""

    def __init__(self, tape: Tape) -> None:
        super().__init__()
        self._tape = tape

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tape = self._tape
        args = list(args)
        kwargs = dict(kwargs or {})
        if tape.is_paused:
            return func(*args, **kwargs)
        name = getattr(func, "__name__", "")
        if name == "__bool__" and args[0].dtype != torch.bool:  # a counter's value changes, but its truth does not
            args[0] = args[0] != 0
        elif name == "tolist":  # harmless for a constant
            tape.append(name, {"self": args[0]}, None)
        elif name in _LEAVING_TORCH:
            tape.objections.append(add_line(_USES_NUMPY, name_line()))
        elif name in ("__getitem__", "__setitem__"):
            args[:2] = self._resolve_index(args[0], args[1], may_copy=name == "__getitem__")
        elif func is torch.tensor and args and isinstance(args[0], Varying):  # it would warn of a tensor argument
            func = partial(torch.asarray, copy=True)
        operands = [*args, *kwargs.values()]
        position = _FROM_LISTS.get(name, len(args))
        if position == len(args) - 1 and _lists_tensors(args[position]):
            return _convert_list(partial(func, *args[:position], **kwargs), args[position], operands)
        args = [x.feed_beside(operands) if isinstance(x, Varying) else x for x in args]
        for key, value in list(kwargs.items()):
            if isinstance(value, Varying):
                kwargs[key] = value.feed_beside(operands)
                if key in ("alpha", "value") and (position := _SCALED_ARGUMENT.get(name.rstrip("_"))):
                    dtype = torch.result_type(args[0], args[position])  # an integer could overflow in its own type
                    args[position] = torch.as_tensor(args[position], dtype=dtype) * kwargs.pop(key)
        count = len(tape.ops)
        result = func(*args, **kwargs)
        if name in _READING_A_NUMBER and len(tape.ops) == count:  # torch hides this while it reads any other list
            tape.append("local_scalar_dense", {"self": args[0]}, result)
        return result

    def _resolve_index(self, x: Tensor, index: Any, may_copy: bool) -> tuple[Tensor, Any]:
        """Return x and an index without stand-ins.

        Data are looked up, as in `samples[workers, step]`. Where the round needs a view, each value of the index gets a path.
        """
        if isinstance(index, tuple):
            index = tuple(_convert_list(torch.tensor, i, []) if _lists_tensors(i) else i for i in index)
        items = list(index) if isinstance(index, tuple) else [index]
        if not any(map(_varies, items)):
            return x, index
        source = self._tape.refer(x).memory
        is_copy = any(isinstance(item, Tensor) and item.ndim for item in items)
        if may_copy and (is_copy or self._tape.copies_own or not (source.is_new or source.is_state)):
            for i in reversed([i for i, item in enumerate(items) if _varies(item)]):
                is_from_end = any(item is ... for item in items[:i])
                dim = -_count_axes(items[i:]) if is_from_end else _count_axes(items[:i])
                if isinstance(items[i], slice):
                    x = x.index_select(dim, _feed_slice(items[i], x.shape[dim]))
                    items[i] = slice(None)
                else:
                    position = _apply(lambda j, size: _wrap(operator.index(j), size), items.pop(i), x.shape[dim])
                    x = x.index_select(dim, position.feed()[None]).squeeze(dim)
            if not is_copy:
                self._tape.copied.append((source, self._tape.refer(x).memory, len(self._tape.ops)))
        return x, tuple(operator.index(item) if isinstance(item, Varying) else item for item in items)


def _varies(item: Any) -> bool:
    """Return whether an item of an index is a stand-in, or a slice between such."""
    parts = (item.start, item.stop, item.step) if isinstance(item, slice) else (item,)
    return any(isinstance(x, Varying) for x in parts) and not any(isinstance(x, Tensor) for x in parts)


def _wrap(position: int, size: int) -> int:
    return position + size if position < 0 else position


def _feed_slice(item: slice, size: int) -> Tensor:
    """Return the positions that a slice selects. Each length gets a path, as does a last batch that is smaller."""
    positions = _apply(lambda *parts: range(size)[slice(*parts)], item.start, item.stop, item.step)
    first = _apply(operator.attrgetter("start"), positions).feed()
    return first + torch.arange(int(_apply(len, positions))) * operator.index(item.step or 1)


def _count_axes(items: list[Any]) -> int:
    """Return the number of axes that these items of an index select from."""
    masks = [item.ndim - 1 for item in items if isinstance(item, Tensor) and item.dtype == torch.bool]
    return sum(item is not None and type(item) is not bool for item in items) + sum(masks)


def _lists_tensors(data: Any) -> bool:
    """Return whether these are nested lists with a tensor or a stand-in in them."""
    return isinstance(data, list | tuple) and any(isinstance(x, Tensor | Varying) or _lists_tensors(x) for x in data)


def _convert_list(convert: Callable[[Any], Tensor], data: Any, operands: list[Any]) -> Tensor:
    """Return `convert(data)` for nested lists. Torch would read the tensors in them unseen by the tape."""
    elements = {}

    def blank(item: Any, *index: int) -> Any:
        if isinstance(item, list | tuple):
            return [blank(each, *index, i) for i, each in enumerate(item)]
        if not isinstance(item, Tensor | Varying):
            return item
        elements[index] = item.feed_beside(operands) if isinstance(item, Varying) else item
        return torch.zeros_like(elements[index])

    result = convert(blank(data))
    for index, element in elements.items():
        result.detach()[index] = element.detach().reshape(())
    return result
