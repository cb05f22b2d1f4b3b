"""Translates one recorded operator into the body of a `Kernel`.

An index that comes from a tensor is checked before it is used. If it is out of range, the kernel gives up, and an ordinary
round raises torch's error.
"""

import math
from collections.abc import Callable, Sequence
from functools import reduce
from string import Formatter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossip.replay.formulas import COMPARISONS, ELEMENTWISE, NORMS, REDUCTIONS
from gossip.replay.kernel import Kernel, flatten, is_contiguous, loops, name_axes, overlaps, store, type_name
from gossip.replay.limits import Declined
from gossip.replay.tape import Op, Ref

_SIMD = "omp simd"
_SIMD_SUM = "omp simd reduction(+:a)"
_SUBSTITUTES = {
    **dict.fromkeys(("median", "kthvalue"), "Use sort"),
    **dict.fromkeys(("nonzero", "masked_select"), "Use torch.where(mask, a, b)"),
    **dict.fromkeys(("linalg_solve_ex", "linalg_inv_ex"), "If the matrix is constant, invert it before the run"),
    **dict.fromkeys(("equal", "allclose"), "Compare the elements, and use all()"),
    "aminmax": "Use amin and amax, or torch.eye(classes)[labels] for one_hot",
    "tolist": "Compute with the tensor itself",
}


def translate(kernel: Kernel, op: Op) -> str:
    """Return the statements that repeat an operator."""
    if isinstance(op.out, Ref):
        if op.name in ELEMENTWISE and not op.args.get("rounding_mode") and not op.args.get("decimals"):
            return _elementwise(kernel, op.name, op.out, op.args)
        if op.args.get("rounding_mode") == "floor":
            return _elementwise(kernel, "floor_divide", op.out, op.args)
        if op.name in REDUCTIONS or op.name == "linalg_vector_norm":
            return _reduce(kernel, op)
    if op.name not in _TRANSLATORS:
        advice = f". {_SUBSTITUTES[op.name]}" if op.name in _SUBSTITUTES else ""
        raise Declined(f"the operator {op.name} has no translation{advice}")
    args = {"x" if name == "self" else name: value for name, value in op.args.items()}
    return _TRANSLATORS[op.name](kernel, op.out, **args)


def copy(kernel: Kernel, out: Ref, source: Ref) -> str:
    """Return the statements that copy a tensor."""
    return "" if out == source else _elementwise(kernel, "copy", out, {"src": source})


# -- elementwise operators, reductions and conditions ----------------------------------------------------------------


def _elementwise(kernel: Kernel, name: str, out: Ref, args: dict[str, Any]) -> str:
    if name == "clamp" and None in (args["min"], args["max"]):
        name = "clamp_min" if args["max"] is None else "clamp_max"
    formula = ELEMENTWISE[name]
    operands = {field: args[field] for _, field, _, _ in Formatter().parse(formula) if field}
    tensors = [x for x in operands.values() if isinstance(x, Ref)]
    if any(overlaps(out, x) for x in tensors):
        raise Declined(f"the operator {name} overwrites a part of its own input. Clone that input")
    with_axes = [x for x in tensors if x.shape]
    if name in COMPARISONS:
        dtype = torch.result_type(*map(_make_example, operands.values()))
    else:
        dtype = reduce(torch.promote_types, (x.dtype for x in with_axes), out.dtype)
    if all(x.shape == out.shape and is_contiguous(x) for x in (out, *with_axes)):
        out = flatten(out)
        operands = {field: flatten(x) if isinstance(x, Ref) else x for field, x in operands.items()}
    index = name_axes(out)
    values = {field: f"(({type_name(dtype)}){kernel.at(x, index)})" for field, x in operands.items()}
    return loops(index, out.shape, f"{kernel.at(out, index)} = {formula.format_map(values)};", _SIMD)


def _make_example(x: Any) -> Any:
    """Return an operand that torch promotes like x."""
    return torch.empty([1] * len(x.shape), dtype=x.dtype) if isinstance(x, Ref) else x


def _reduce(kernel: Kernel, op: Op) -> str:
    x, out = op.args["self"], op.out
    reduction = NORMS.get(op.args["ord"]) if "ord" in op.args else REDUCTIONS[op.name]
    if reduction is None or "other" in op.args or ("inf" in reduction.start and not x.dtype.is_floating_point):
        raise Declined(f"this form of the operator {op.name} has no translation")
    index = name_axes(x)
    dims = op.args.get("dim")
    dims = [dims] if isinstance(dims, int) else dims
    inner = [index[dim] for dim in dims] if dims and index else index
    inner = sorted(inner, key=index.index)
    outer = [i for i in index if i not in inner]
    size = dict(zip(index, x.shape))
    kind = type_name(out.dtype)
    step = f"{kind} v = {kernel.at(x, index)}; {reduction.step};"
    total = loops(inner, [size[i] for i in inner], step, _SIMD_SUM if "+=" in step else "")
    target = kernel.at(out, index if len(out.shape) == len(index) else outer)
    start = f"{kind} a = {reduction.start}; long n = {math.prod(size[i] for i in inner)};"
    return loops(outer, [size[i] for i in outer], f"{start} {total} {target} = {reduction.result};")


def _require_finite(kernel: Kernel, out: None, values: Ref) -> str:
    x = flatten(values) if is_contiguous(values) else values
    index = name_axes(x)
    value = kernel.at(x, index)
    return f"int a = 0; {loops(index, x.shape, f'a |= {value} - {value} != 0;')} if (a) return false;"


def _require_value(kernel: Kernel, out: Any, x: Ref) -> str:
    """Translate `item`: Python has seen this value, so the path holds only while it stays the same."""
    if x.dtype.is_floating_point or abs(out) > 2**53:
        raise Declined(
            "a round needs a changing number as a Python float. Keep it a tensor, without .item() or float()"
        )
    return f"if ({kernel.at(x)} != {kernel.at(float(out))}) return false;"


# -- selection -------------------------------------------------------------------------------------------------------


def _largest(kernel: Kernel, out: list[Ref], x: Ref, k: int) -> str:
    """Translate `gossip.compress.topk.largest`."""
    index, values = out
    heap = kernel.declare_array("heap", type_name(x.dtype), int(k))
    magnitude = f"[&](long j) {{ return abs_({kernel.at(x, 'ij')}); }}"
    keep = f"[&](long r, long j) {{ {kernel.at(index, 'ir')} = j; {kernel.at(values, 'ir')} = {kernel.at(x, 'ij')}; }}"
    select = f"if (!select_({x.shape[1]}, {int(k)}, heap, {magnitude}, {keep})) return false;"
    return heap + loops("i", x.shape[:1], select)


def _topk(kernel: Kernel, out: list[Ref], x: Ref, k: int, dim: int, largest: bool, sorted: bool, **args: Any) -> str:
    """Select by the same calls as torch, so that ties are broken alike."""
    index = _replace_axis(name_axes(x), dim)
    d = x.shape[dim]
    if not k:
        return ""
    a, b = ("a.first", "b.first") if largest else ("b.first", "a.first")
    start = kernel.declare_array("q", f"std::pair<{type_name(x.dtype)}, long>", d)
    start += f"auto precedes = [](auto& a, auto& b) {{ return ({a} != {a} && {b} == {b}) || {a} > {b}; }};"
    body = loops("k", [d], f"q[k] = {{{kernel.at(x, index)}, k}};")
    if sort := args.get("sort"):
        body += f"std::{sort}(q, q + {d}, precedes);"
    elif 64 * k <= d:
        body += f"std::partial_sort(q, q + {k}, q + {d}, precedes);"
    else:
        body += f"std::nth_element(q, q + {k - 1}, q + {d}, precedes);"
        body += f"std::sort(q, q + {k - 1}, precedes);" if sorted else ""
    body += loops("k", [k], f"{kernel.at(out[0], index)} = q[k].first; {kernel.at(out[1], index)} = q[k].second;")
    others = {i: size for i, size in zip(index, x.shape) if i != "k"}
    return start + loops(list(others), list(others.values()), body)


def _sort(
    kernel: Kernel, out: list[Ref], x: Ref, dim: int, descending: bool, stable: bool | None = None, **_: Any
) -> str:
    return _topk(kernel, out, x, x.shape[dim], dim, descending, sorted=True, sort="stable_sort" if stable else "sort")


# -- products of matrices --------------------------------------------------------------------------------------------


def _multiply(kernel: Kernel, out: Ref, left: Ref | Tensor, right: Ref, result: str = "sums[j]") -> str:
    """Return the code of sums[j] = Σ_k left[…, i, k] right[…, k, j], and out[…, i, j] = `result`.

    It skips the zeros of a constant matrix on the left, such as a mixing matrix.
    """
    if out.memory is right.memory or (isinstance(left, Ref) and out.memory is left.memory):
        raise Declined("a product of matrices overwrites one of its factors")
    batch = ["b"] * (len(out.shape) - 2)
    width = out.shape[-1]
    kind = type_name(out.dtype)
    other = kernel.at(right, [*batch, "k", "j"])
    add_row = loops("j", [width], f"sums[j] = fma_(w, {other}, sums[j]);", _SIMD)
    if isinstance(left, Tensor) or (kernel.is_constant(left) and not batch):
        first, column, weight = _store_by_row(left if isinstance(left, Tensor) else left.read())
        entries = f"for (long e = {kernel.at(first, 'i')}; e < {kernel.at(first, ['(i + 1)'])}; e++)"
        sums = f"{entries} {{ long k = {kernel.at(column, 'e')}; {kind} w = {kernel.at(weight, 'e')}; {add_row} }}"
    elif width == 1:  # a dot product, whose only loop worth vectorizing is that over k
        dot = loops("k", left.shape[-1:], f"a += {kernel.at(left, [*batch, 'i', 'k'])} * {other};", _SIMD_SUM)
        sums = f"{kind} a = 0; {dot} sums[0] = a;"
    else:
        sums = loops("k", left.shape[-1:], f"{kind} w = {kernel.at(left, [*batch, 'i', 'k'])}; {add_row}")
    clear = loops("j", [width], "sums[j] = 0;")
    write = loops("j", [width], f"{kernel.at(out, [*batch, 'i', 'j'])} = {result};", _SIMD)
    return kernel.declare_array("sums", kind, width) + loops([*batch, "i"], out.shape[:-1], clear + sums + write)


def _store_by_row(matrix: Tensor) -> tuple[Ref, Ref, Ref]:
    """Store a matrix as in CSR: where each row begins, and the columns and values of the entries."""
    entries = matrix.detach().to_sparse_coo().coalesce()
    rows, columns = entries.indices()
    first = torch.searchsorted(rows.contiguous(), torch.arange(len(matrix) + 1))
    # The padding makes the source the same for matrices with fewer than two entries.
    padded = (torch.cat((part, part.new_zeros(2))) for part in (columns, entries.values()))
    return store(first), store(next(padded)), store(next(padded))


def _mm(kernel: Kernel, out: Ref, x: Ref | Tensor, mat2: Ref, **_: Any) -> str:
    if isinstance(x, Ref) and len(x.shape) == 3 and out.shape[-1] == 1 and x.strides[-2] == 1 < x.strides[-1]:
        # Autograd multiplies Aᵀ by a column. The transposed product reads A in the order of its memory.
        return _multiply(kernel, _transpose(out), _transpose(mat2), _transpose(x))
    return _multiply(kernel, out, x, mat2)


def _transpose(x: Ref) -> Ref:
    return x._replace(shape=(*x.shape[:-2], *x.shape[:-3:-1]), strides=(*x.strides[:-2], *x.strides[:-3:-1]))


def _addmm(kernel: Kernel, out: Ref, x: Ref, mat1: Ref | Tensor, mat2: Ref, beta: float, alpha: float, **_: Any) -> str:
    kind = type_name(out.dtype)
    former = f"({kind}){kernel.at(beta)} * {kernel.at(x, 'ij')}" if beta else f"({kind})0"
    return _multiply(kernel, out, mat1, mat2, f"fma_(({kind}){kernel.at(alpha)}, sums[j], {former})")


def _embedding_bag(kernel: Kernel, out: list[Ref], weight: Ref, mode: int, **args: Any) -> str:
    """Translate the form in which `Block` multiplies by a sparse mixing matrix."""
    parts = args["indices"], args["offsets"], args["per_sample_weights"]
    has_options = mode or args["include_last_offset"] or args["padding_idx"] >= 0
    if has_options or not all(part and kernel.is_constant(part) for part in parts):
        raise Declined("this form of the operator embedding_bag has no translation")
    columns, first, values = (part.read() for part in parts)
    rows = torch.searchsorted(first, torch.arange(len(columns)), right=True) - 1
    shape = len(first), weight.shape[0]
    matrix = torch.sparse_coo_tensor(torch.stack((rows, columns)), values, shape, check_invariants=True)
    return _multiply(kernel, out[0], matrix, weight)


# -- indexing --------------------------------------------------------------------------------------------------------


def _replace_axis(index: list[str], dim: int) -> list[str]:
    """Return the index with the variable k at one axis."""
    return ["k" if i == index[dim] else i for i in index]


def _for_each_index(index: Sequence[str], shape: Sequence[int], lookup: str, size: int, statement: str) -> str:
    """Return loops that run a statement with k = `lookup`, which must lie below `size`."""
    return loops(index, shape, f"long k = {lookup}; if (k < 0 || k >= {size}) return false; {statement}")


def _gather(kernel: Kernel, out: Ref, x: Ref, dim: int, index: Ref, **_: Any) -> str:
    """Translate `gather`, and `index_select`, whose index has one axis."""
    i = name_axes(out)
    lookup = kernel.at(index, i if len(index.shape) == len(i) else [i[dim]])
    statement = f"{kernel.at(out, i)} = {kernel.at(x, _replace_axis(i, dim))};"
    return _for_each_index(i, out.shape, lookup, x.shape[dim], statement)


def _for_each_selected(kernel: Kernel, x: Ref, indices: list[Ref | None], other: Ref, statement: str) -> str:
    """Return loops that run a statement on each element {0} of x[indices], with the matching element {1} of `other`."""
    given = {dim: index for dim, index in enumerate(indices) if index is not None}
    if any(index.dtype not in (torch.int64, torch.int32) for index in given.values()):
        raise Declined("a round indexes by a mask. Use torch.where or masked_fill")
    # The axes of the indices come first, unless the indices are neighbors.
    first = min(given) if max(given) - min(given) < len(given) else 0
    shape = [size for dim, size in enumerate(x.shape) if dim not in given]
    shape[first:first] = picked = np.broadcast_shapes(*(index.shape for index in given.values()))
    end = first + len(picked)
    i = [f"i{axis}" for axis in range(len(shape))]
    others = iter(i[:first] + i[end:])
    element = kernel.at(x, [f"k{dim}" if dim in given else next(others) for dim in range(len(x.shape))])
    body = "".join(
        f"long k{dim} = {kernel.at(index, i[first:end])}; if (k{dim} < 0 || k{dim} >= {x.shape[dim]}) return false;"
        for dim, index in given.items()
    )
    body += loops(i[end:], shape[end:], statement.format(element, kernel.at(other, i)), _SIMD)
    return loops(i[:end], shape[:end], body)


def _index(kernel: Kernel, out: Ref, x: Ref, indices: list[Ref | None], **_: Any) -> str:
    return _for_each_selected(kernel, x, indices, out, "{1} = {0};")


def _take(kernel: Kernel, out: Ref, x: Ref, index: Ref) -> str:
    if not is_contiguous(x):
        raise Declined("this form of the operator take has no translation")
    return _index(kernel, out, flatten(x), [index])


def _scatter(kernel: Kernel, out: Ref, x: Ref, dim: int, index: Ref, reduce: str | None = None, **args: Any) -> str:
    i = name_axes(index)
    assign = {None: "=", "add": "+=", "multiply": "*="}[reduce]
    value = kernel.at(args["src"] if "src" in args else args["value"], i)
    statement = f"{kernel.at(out, _replace_axis(i, dim))} {assign} {value};"
    return copy(kernel, out, x) + _for_each_index(i, index.shape, kernel.at(index, i), x.shape[dim], statement)


def _scatter_add(kernel: Kernel, out: Ref, **args: Any) -> str:
    return _scatter(kernel, out, reduce="add", **args)


def _index_copy(kernel: Kernel, out: Ref, x: Ref, dim: int, index: Ref, source: Ref, alpha: float | None = None) -> str:
    """Translate `index_copy`, and `index_add`, which has an `alpha`."""
    if len(source.shape) != len(out.shape) or source.memory is out.memory:
        raise Declined("this form of assigning by an index has no translation")
    i = name_axes(source)
    assign = "=" if alpha is None else f"+= ({type_name(out.dtype)}){kernel.at(alpha)} *"
    statement = f"{kernel.at(out, _replace_axis(i, dim))} {assign} {kernel.at(source, i)};"
    return copy(kernel, out, x) + _for_each_index(i, source.shape, kernel.at(index, [i[dim]]), x.shape[dim], statement)


def _index_put(
    kernel: Kernel, out: Ref, x: Ref, indices: list[Ref | None], values: Ref, accumulate: bool, **_: Any
) -> str:
    if any(each is not None and each.memory is out.memory for each in (values, *indices)):
        raise Declined("this form of assigning by an index has no translation")
    statement = "{0} += {1};" if accumulate else "{0} = {1};"
    return copy(kernel, out, x) + _for_each_selected(kernel, out, indices, values, statement)


def _cat(kernel: Kernel, out: Ref, tensors: list[Ref], dim: int) -> str:
    code = ""
    offset = out.offset
    for part in tensors:
        if math.prod(part.shape):
            code += copy(kernel, out._replace(offset=offset, shape=part.shape), part)
            offset += part.shape[dim] * out.strides[dim]
    return code


def _allocate(kernel: Kernel, out: Ref, **_: Any) -> str:
    """Do nothing, as the program keeps the memory of every tensor."""
    return ""


_TRANSLATORS: dict[str, Callable[..., str]] = {
    **dict.fromkeys(("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"), _allocate),
    "refuse_in": _require_finite,
    "local_scalar_dense": _require_value,
    "largest": _largest,
    "topk": _topk,
    "sort": _sort,
    "mm": _mm,
    "bmm": _mm,
    "addmm": _addmm,
    "embedding_bag_forward_only": _embedding_bag,
    "gather": _gather,
    "index_select": _gather,
    **dict.fromkeys(("index", "unsafe_index"), _index),
    "take": _take,
    "scatter": _scatter,
    "scatter_add": _scatter_add,
    "index_copy": _index_copy,
    "index_add": _index_copy,
    **dict.fromkeys(("index_put", "index_put_impl"), _index_put),
    "cat": _cat,
}
