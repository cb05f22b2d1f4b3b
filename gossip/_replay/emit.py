"""Translates a tape into a C++ function that repeats the round. Floats are arguments, so a sweep compiles only once."""

import math
from collections.abc import Sequence
from functools import reduce
from pathlib import Path
from string import Formatter
from typing import Any

import torch
from torch import Tensor

from gossip._replay.tape import Memory, Op, Ref, Refused, Tape

_TYPES = {torch.float32: "float", torch.float64: "double", torch.int64: "long", torch.int32: "int", torch.bool: "bool"}
_TYPES |= {torch.int16: "short", torch.int8: "signed char", torch.uint8: "unsigned char"}
_MATH = "sqrt", "exp", "log", "log1p", "expm1", "cos", "sin", "tanh", "floor", "ceil"
_COMPARISONS = {"lt": "<", "le": "<=", "gt": ">", "ge": ">=", "eq": "==", "ne": "!="}
_BINARY = {"mul": "*", "div": "/", "bitwise_and": "&", "bitwise_or": "|", "bitwise_xor": "^", "rshift": ">>"}
_POINTWISE = {
    **{name: f"{name}_({{self}})" for name in (*_MATH, "abs")},
    **{name: f"{{self}} {sign} {{other}}" for name, sign in (_BINARY | _COMPARISONS).items()},
    **dict.fromkeys(("clone", "to_copy"), "{self}"),
    **dict.fromkeys(("zero", "zeros", "zeros_like", "new_zeros"), "0"),
    **dict.fromkeys(("ones", "ones_like", "new_ones"), "1"),
    **dict.fromkeys(("full", "full_like", "new_full"), "{fill_value}"),
    "add": "fma_({alpha}, {other}, {self})",
    "sub": "fma_(-{alpha}, {other}, {self})",
    "rsub": "fma_(-{alpha}, {self}, {other})",
    "addcmul": "{self} + {value} * {tensor1} * {tensor2}",
    "addcdiv": "{self} + {value} * {tensor1} / {tensor2}",
    "lerp": "abs_({weight}) < 0.5 ? fma_({weight}, {end} - {self}, {self}) : fma_({weight} - 1, {end} - {self}, {end})",
    "remainder": "mod_({self}, {other})",
    "finish": "finish_({z})",
    "neg": "-{self}",
    "logical_not": "!{self}",
    "relu": "{self} < 0 ? 0 : {self}",
    "reciprocal": "1 / {self}",
    "rsqrt": "1 / sqrt_({self})",
    "pow": "{exponent} == 2 ? {self} * {self} : pow_({self}, {exponent})",
    "sign": "({self} > 0) - ({self} < 0)",
    "sigmoid": "1 / (1 + exp_(-{self}))",
    "softplus": "{self} * {beta} > {threshold} ? {self} : log1p_(exp_({self} * {beta})) / {beta}",
    "maximum": "max_({self}, {other})",
    "minimum": "min_({self}, {other})",
    "clamp": "min_(max_({self}, {min}), {max})",
    "clamp_min": "max_({self}, {min})",
    "clamp_max": "min_({self}, {max})",
    "where": "{condition} ? {self} : {other}",
    "masked_fill": "{mask} ? {value} : {self}",
    "copy": "{src}",
    "fill": "{value}",
}
# The start, the step and the result, for a total `a` and an element `v` of `n`.
_REDUCTIONS = {
    "sum": ("0", "a += v", "a"),
    "mean": ("0", "a += v", "a / n"),
    "amax": ("-__builtin_inf()", "a = max_(a, v)", "a"),
    "amin": ("__builtin_inf()", "a = min_(a, v)", "a"),
    "all": ("1", "a &= v", "a"),
    "any": ("0", "a |= v", "a"),
    "norm1": ("0", "a += abs_(v)", "a"),
    "norm2": ("0", "a += v * v", "sqrt_(a)"),
    "norminf": ("0", "a = max_(a, abs_(v))", "a"),
}
_RUNTIME = Path(__file__).with_name("runtime.cpp")
_COMPARED_BYTES = 1 << 19  # a larger constant, such as a data set, is identified by its address


class Program:
    """The source of `bool one_round(char** memories, double* numbers, long t, bool with_losses)`, for row t of the tables.

    If Python would have taken another branch, or raised an error, the function restores the state and returns false.

    Args:
        state: the tensors of the state before and after the round. They differ if the algorithm has replaced one.

    Attributes:
        temporary: the memories that the function writes, besides the state.
        summary: all that defines the function's results, to compare two recordings.
    """

    def __init__(self, tape: Tape, state: Sequence[tuple[Ref, Ref]], losses: Ref) -> None:
        self.memories: list[Memory] = []
        self.numbers: list[float] = []
        self.losses = losses
        held = list(dict.fromkeys(before.memory for before, _ in state))
        self.varying = _find_varying(tape, set(held))
        ops = [op for op in tape.ops if self.varying.intersection(op.reads + op.writes)]
        always = _find_live(ops, {ref.memory for pair in state for ref in pair})
        conditions, body = [], []
        for i in sorted(always | _find_live(ops, {losses.memory})):
            code = f"{'' if i in always else 'if (with_losses) '}{{ {self._translate(ops[i])} }}"
            if ops[i].name == "local_scalar_dense" and ops[i].reads[0].table:  # it can be tested before any work
                conditions.append(code.replace("goto undo", "return false"))
            else:
                body.append(code)
        moved = [(before, after, self._like(after)) for before, after in state if before != after]
        body += [self._copy(spare, after) for _, after, spare in moved]
        body += [self._copy(before, spare) for before, _, spare in moved]
        saved = [(self._name(m), self._add(m.bytes.clone()), len(m.bytes)) for m in held]
        self._name(losses.memory)
        lines = [
            *(["#include <algorithm>"] if any("std::" in line for line in body) else []),
            _RUNTIME.read_text(encoding="utf-8"),
            'extern "C" bool one_round(char** p, const double* c, long t, bool with_losses) {',
            *(f"char* m{i} = p[{i}] + t * {len(m.bytes) if m.table else 0};" for i, m in enumerate(self.memories)),
            *(f"const double c{i} = c[{i}];" for i in range(len(self.numbers))),
            *conditions,
            *(f"__builtin_memcpy({copy}, {name}, {size});" for name, copy, size in saved),
            *body,
            "return true;\nundo:",
            *(f"__builtin_memcpy({name}, {copy}, {size});" for name, copy, size in saved),
            "return false;\n}\n",
        ]
        self.source = "\n".join(lines)
        self.temporary = {m for m in self.varying if m not in held and not m.table}
        constants = [m.bytes for m in self.memories if m not in self.varying]
        constants += [
            m.bytes for m in tape.memories.values() if m in self.temporary and not m.is_new
        ]  # or a hidden state
        contents = [x.data_ptr() if len(x) > _COMPARED_BYTES else x.numpy().tobytes() for x in constants]
        self.summary = self.source, repr(self.numbers), contents

    def _name(self, memory: Memory) -> str:
        if memory not in self.memories:
            self.memories.append(memory)
        return f"m{self.memories.index(memory)}"

    def _add(self, constant: Tensor, is_scratch: bool = True) -> str:
        memory = Memory(constant.contiguous().view(-1).view(torch.uint8), is_new=True)
        if is_scratch:
            self.varying.add(memory)
        return self._name(memory)

    def _like(self, ref: Ref) -> Ref:
        spare = torch.empty(ref.shape, dtype=ref.dtype)
        self._add(spare)
        return Ref(self.memories[-1], 0, ref.shape, spare.stride(), ref.dtype)

    def _at(self, x: Any, index: Sequence[str]) -> str:
        """Return the expression of a number, or of the element of a tensor at an index, with broadcasting."""
        if isinstance(x, float):
            self.numbers.append(x)
            return f"c{len(self.numbers) - 1}"
        if isinstance(x, int):
            return f"(long){x % 2**64}UL"
        if not isinstance(x, Ref) or x.dtype not in _TYPES:
            raise Refused(f"an operand is of the type {getattr(x, 'dtype', type(x).__name__)}")
        terms = [f"{i} * {stride}" for i, size, stride in zip(index[::-1], x.shape[::-1], x.strides[::-1]) if size > 1]
        return f"(({_TYPES[x.dtype]}*){self._name(x.memory)})[{' + '.join([str(x.offset), *terms])}]"

    def _copy(self, out: Ref, source: Ref) -> str:
        return self._pointwise(Op("copy", {"src": source}, out, [], []))

    def _translate(self, op: Op) -> str:
        if op.name in ("empty", "empty_like", "new_empty", "empty_strided"):
            return ""
        if isinstance(op.out, Ref) and op.name in _POINTWISE and not op.args.get("rounding_mode"):
            return self._pointwise(op)
        if isinstance(op.out, Ref) and (op.name in _REDUCTIONS or op.name in ("linalg_vector_norm", "max", "min")):
            return self._reduce(op)
        if not hasattr(self, f"emit_{op.name}"):
            raise Refused(f"the operator {op.name} has no translation")
        args = {key.replace("self", "x"): value for key, value in op.args.items()}
        return getattr(self, f"emit_{op.name}")(op.out, **args)

    def _pointwise(self, op: Op) -> str:
        template, out = _POINTWISE[op.name], op.out
        if op.name == "clamp":
            template = _POINTWISE[
                "clamp_min" if op.args["max"] is None else "clamp_max" if op.args["min"] is None else "clamp"
            ]
        operands = {name: op.args[name] for _, name, _, _ in Formatter().parse(template) if name}
        refs = [x for x in (out, *operands.values()) if isinstance(x, Ref) and x.shape]
        dtype = reduce(torch.promote_types, (x.dtype for x in refs), out.dtype)
        if op.name in _COMPARISONS:
            pair = (
                torch.empty([1] * len(x.shape), dtype=x.dtype) if isinstance(x, Ref) else x for x in operands.values()
            )
            dtype = torch.result_type(*pair)
        if refs and all(x.shape == out.shape and _is_dense(x) for x in refs):  # one loop is faster than a nest
            flat = {x: x._replace(shape=(math.prod(x.shape),), strides=(1,)) for x in refs}
            out, operands = flat[out], {name: flat.get(x, x) for name, x in operands.items()}
        index = _index(out)
        values = {name: f"(({_TYPES[dtype]}){self._at(x, index)})" for name, x in operands.items()}
        return _loops(index, out.shape, f"{self._at(out, index)} = {template.format_map(values)};", "omp simd")

    def _reduce(self, op: Op) -> str:
        x, out = op.args["self"], op.out
        name = {"linalg_vector_norm": f"norm{op.args.get('ord', 0):g}", "max": "amax", "min": "amin"}.get(
            op.name, op.name
        )
        if name not in _REDUCTIONS or "other" in op.args or (name[:2] == "am" and not x.dtype.is_floating_point):
            raise Refused(f"the reduction {name} has no translation")
        start, step, result = _REDUCTIONS[name]
        index, dims = _index(x), op.args.get("dim")
        dims = {dim % max(1, len(index)) for dim in ([dims] if isinstance(dims, int) else dims or range(len(index)))}
        inner, outer = ([k for k in range(len(index)) if (k in dims) == is_inner] for is_inner in (True, False))
        kept = [index[k] for k in outer]
        kind, sizes = _TYPES[out.dtype], [x.shape[k] for k in inner]
        pragma = "omp simd reduction(+:a)" if "+=" in step else ""
        total = _loops([index[k] for k in inner], sizes, f"{{ {kind} v = {self._at(x, index)}; {step}; }}", pragma)
        target = self._at(out, index if len(out.shape) == len(index) else kept)
        body = f"{{ {kind} a = {start}; long n = {math.prod(sizes)}; {total} {target} = {result}; }}"
        return _loops(kept, [x.shape[k] for k in outer], body)

    def emit_refuse_in(self, out: None, values: Ref) -> str:
        x = values._replace(shape=(math.prod(values.shape),), strides=(1,)) if _is_dense(values) else values
        value = self._at(x, _index(x))
        return f"int a = 0; {_loops(_index(x), x.shape, f'a |= {value} - {value} != 0;')} if (a) goto undo;"

    def emit_local_scalar_dense(self, out: Any, x: Ref) -> str:
        if x.dtype.is_floating_point or abs(out) > 2**53:
            raise Refused(
                "it reads a number from a tensor, as .item() and float() do. Comparisons of tensors are served"
            )
        return f"if ({self._at(x, ['0'] * len(x.shape))} != {self._at(float(out), ())}) goto undo;"

    def emit_largest(self, out: list[Ref], x: Ref, k: int) -> str:
        index, values = out
        select = f"long a[{k}]; select_<{k}>({x.shape[1]}, [&](long j) {{ return abs_({self._at(x, 'ij')}); }}, a);"
        rank = f"long r = 0; for (long e = 0; e < {k}; e++) r += a[e] < j;"  # the indices ascend
        store = f"{self._at(index, 'ir')} = j; {self._at(values, 'ir')} = {self._at(x, 'ij')};"
        return _loops("i", x.shape[:1], f"{{ {select} for (long j : a) {{ {rank} {store} }} }}")

    def emit_topk(self, out: list[Ref], x: Ref, k: int, dim: int, largest: bool, sorted: bool, **_: Any) -> str:
        """Select by the same calls as torch, so that ties are broken alike."""
        i, d, pair = _swap(_index(x), dim), x.shape[dim], f"std::pair<{_TYPES[x.dtype]}, long>"
        a, b = ("a.first", "b.first") if largest else ("b.first", "a.first")
        code = f"{pair} q[{d}]; {_loops('k', [d], f'q[k] = {{{self._at(x, i)}, k}};')} "
        code += f"auto f = [](auto& a, auto& b) {{ return ({a} != {a} && {b} == {b}) || {a} > {b}; }}; "
        if 64 * k <= d:
            code += f"std::partial_sort(q, q + {k}, q + {d}, f);"
        else:
            code += f"std::nth_element(q, q + {k - 1}, q + {d}, f);" + sorted * f" std::sort(q, q + {k - 1}, f);"
        code += _loops("k", [k], f"{self._at(out[0], i)} = q[k].first, {self._at(out[1], i)} = q[k].second;")
        others = [(name, size) for name, size in zip(i, x.shape) if name != "k"]
        return _loops([name for name, _ in others], [size for _, size in others], f"{{ {code} }}")

    def _multiply(self, out: Ref, left: Any, right: Ref, finish: str = "a[j]") -> str:
        """Return the code of out[…, i, j] = finish(Σ_k left[…, i, k] right[…, k, j]). It skips the zeros of a constant matrix."""
        batch, d, kind = ["b"] * (len(out.shape) - 2), out.shape[-1], _TYPES[out.dtype]
        if isinstance(left, Ref) and left.memory not in self.varying and not batch:
            left = _read(left)
        if isinstance(left, Tensor):
            csr = left.to_dense()
            rows, columns = csr.nonzero().T
            parts = torch.searchsorted(rows.contiguous(), torch.arange(len(csr) + 1)), columns, csr[rows, columns]
            first, column, weight = (self._add(torch.cat((part, part.new_zeros(1))), False) for part in parts)
            terms = f"for (long e = ((long*){first})[i]; e < ((long*){first})[i + 1]; e++) {{ long k = ((long*){column})[e];"
            factor = f"(({kind}*){weight})[e]"
        else:
            terms, factor = f"for (long k = 0; k < {right.shape[-2]}; k++) {{", self._at(left, [*batch, "i", "k"])
        add = _loops("j", [d], f"a[j] = fma_(w, {self._at(right, [*batch, 'k', 'j'])}, a[j]);", "omp simd")
        store = _loops("j", [d], f"{self._at(out, [*batch, 'i', 'j'])} = {finish};", "omp simd")
        body = f"{{ {kind} a[{d}] = {{}}; {terms} {kind} w = {factor}; {add} }} {store} }}"
        return _loops([*batch, "i"], out.shape[:-1], body)

    def emit_mm(self, out: Ref, x: Ref, mat2: Ref, **_: Any) -> str:
        return self._multiply(out, x, mat2)

    emit_bmm = emit_mm

    def emit_addmm(self, out: Ref, x: Ref, mat1: Any, mat2: Ref, beta: float, alpha: float, **_: Any) -> str:
        scale, old = (f"({_TYPES[out.dtype]}){self._at(number, ())}" for number in (alpha, beta))
        return self._multiply(out, mat1, mat2, f"fma_({scale}, a[j], {old} * {self._at(x, 'ij') if beta else 0})")

    def emit_embedding_bag_forward_only(self, out: list[Ref], weight: Ref, mode: int, **args: Any) -> str:
        refs = args["indices"], args["offsets"], args["per_sample_weights"]
        if (
            mode
            or args["include_last_offset"]
            or args["padding_idx"] >= 0
            or any(not r or r.memory in self.varying for r in refs)
        ):
            raise Refused("embedding_bag is translated only as a constant mixing matrix")
        columns, first, values = map(_read, refs)
        rows = torch.searchsorted(first, torch.arange(len(columns)), right=True) - 1
        matrix = values.new_zeros(len(first), weight.shape[0]).index_put_((rows, columns), values, True)
        return self._multiply(out[0], matrix, weight)

    def _indexed(self, shape: Sequence[int], lookup: str, size: int, statement: str) -> str:
        body = f"{{ long k = {lookup}; if (k < 0 || k >= {size}) goto undo; {statement} }}"
        return _loops([f"i{k}" for k in range(len(shape))], shape, body)

    def emit_gather(self, out: Ref, x: Ref, dim: int, index: Ref, **_: Any) -> str:
        i = _index(out)
        lookup = self._at(index, i if len(index.shape) == len(i) else [i[dim]])
        return self._indexed(out.shape, lookup, x.shape[dim], f"{self._at(out, i)} = {self._at(x, _swap(i, dim))};")

    emit_index_select = emit_gather

    def emit_index(self, out: Ref, x: Ref, indices: list[Any], **_: Any) -> str:
        if len(indices) != 1 or indices[0].dtype != torch.int64:
            raise Refused("it indexes by a mask or by several tensors, unlike torch.where and gather")
        i, count = _index(out), len(indices[0].shape)
        copy = _loops(
            i[count:], out.shape[count:], f"{self._at(out, i)} = {self._at(x, ['k', *i[count:]])};", "omp simd"
        )
        return self._indexed(indices[0].shape, self._at(indices[0], i[:count]), x.shape[0], copy)

    def emit_take(self, out: Ref, x: Ref, index: Ref) -> str:
        return self.emit_index(out, x, [index] if len(x.shape) == 1 else [])

    def emit_scatter_add(self, out: Ref, **args: Any) -> str:
        return self.emit_scatter(out, **args, reduce="add")

    def emit_scatter(self, out: Ref, x: Ref, dim: int, index: Ref, reduce: str | None = None, **args: Any) -> str:
        i, assign = _index(index), {None: "=", "add": "+="}[reduce]
        statement = f"{self._at(out, _swap(i, dim))} {assign} {self._at(args.get('src', args.get('value')), i)};"
        return ("" if out == x else self._copy(out, x)) + self._indexed(
            index.shape, self._at(index, i), x.shape[dim], statement
        )

    def emit_index_add(self, out: Ref, x: Ref, dim: int, index: Ref, source: Ref, alpha: float, **_: Any) -> str:
        i = _index(source)
        statement = (
            f"{self._at(out, _swap(i, dim))} += ({_TYPES[out.dtype]}){self._at(alpha, ())} * {self._at(source, i)};"
        )
        add = self._indexed(source.shape, self._at(index, [i[dim]]), x.shape[dim], statement)
        return ("" if out == x else self._copy(out, x)) + add

    def emit_index_copy(self, out: Ref, x: Ref, dim: int, index: Ref, source: Ref, **_: Any) -> str:
        i = _index(source)
        copy = self._indexed(
            source.shape,
            self._at(index, [i[dim]]),
            x.shape[dim],
            f"{self._at(out, _swap(i, dim))} = {self._at(source, i)};",
        )
        return ("" if out == x else self._copy(out, x)) + copy

    def emit_index_put(self, out: Ref, x: Ref, indices: list[Any], values: Ref, accumulate: bool, **_: Any) -> str:
        (index,) = indices
        if (
            accumulate
            or index.dtype != torch.int64
            or (*index.shape, *x.shape[1:]) != values.shape
            or len(index.shape) != 1
        ):
            raise Refused("only whole rows can be assigned by an index")
        return self.emit_index_copy(out, x, 0, index, values)

    def emit_cat(self, out: Ref, tensors: list[Ref], dim: int, **_: Any) -> str:
        code, offset = "", out.offset
        for part in filter(lambda part: math.prod(part.shape), tensors):
            code += self._copy(out._replace(offset=offset, shape=part.shape), part)
            offset += part.shape[dim] * out.strides[dim]
        return code


def _read(constant: Ref) -> Tensor:
    return constant.read(constant.memory.bytes)


def _find_varying(tape: Tape, state: set[Memory]) -> set[Memory]:
    """Return the memories that are no constants. A constant is never written, or only once and from constants."""
    varying = state | {m for m in tape.memories.values() if m.table or m.writes > m.is_new}
    for op in tape.ops:
        if varying.intersection(op.reads):
            varying.update(op.writes)
    return varying


def _find_live(ops: list[Op], wanted: set[Memory]) -> set[int]:
    live = set()
    for i, op in reversed(list(enumerate(ops))):
        if op.is_needed or wanted.intersection(op.writes):
            live.add(i)
            wanted = wanted.union(op.reads)
    return live


def _index(x: Ref) -> list[str]:
    return [f"i{k}" for k in range(len(x.shape))]


def _swap(index: list[str], dim: int) -> list[str]:
    return ["k" if k == dim % len(index) else name for k, name in enumerate(index)]


def _is_dense(x: Ref) -> bool:
    return all(
        size == 1 or stride == math.prod(x.shape[k + 1 :]) for k, (size, stride) in enumerate(zip(x.shape, x.strides))
    )


def _loops(index: Sequence[str], shape: Sequence[int], body: str, pragma: str = "") -> str:
    heads = [f"for (long {i} = 0; {i} < {size}; {i}++) " for i, size in zip(index, shape)]
    if heads and pragma:
        heads[-1] = f'_Pragma("{pragma}") {heads[-1]}'
    return f"{{ {''.join(heads)}{body} }}"
