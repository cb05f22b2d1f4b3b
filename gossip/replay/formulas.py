"""The elementwise operators and the reductions as C++ expressions. Functions that end in _ are defined in runtime.cpp."""

import math
from typing import NamedTuple

COMPARISONS = {"lt": "<", "le": "<=", "gt": ">", "ge": ">=", "eq": "==", "ne": "!="}
_BINARY = {"mul": "*", "div": "/", "bitwise_and": "&", "bitwise_or": "|", "bitwise_xor": "^", "rshift": ">>"}
_FUNCTIONS = "abs", "sqrt", "exp", "log", "log1p", "expm1", "cos", "sin", "tanh", "floor", "ceil"
_FUNCTIONS += "round", "trunc", "log2", "erf"

# The fields are the names of the arguments in torch's schemas.
ELEMENTWISE = {
    **{name: f"{name}_({{self}})" for name in _FUNCTIONS},
    **{name: f"{{self}} {symbol} {{other}}" for name, symbol in (_BINARY | COMPARISONS).items()},
    **dict.fromkeys(("clone", "to_copy"), "{self}"),
    **dict.fromkeys(("zero", "zeros", "zeros_like", "new_zeros"), "0"),
    **dict.fromkeys(("ones", "ones_like", "new_ones"), "1"),
    **dict.fromkeys(("full", "full_like", "new_full"), "{fill_value}"),
    "copy": "{src}",
    "fill": "{value}",
    "add": "fma_({alpha}, {other}, {self})",
    "sub": "fma_(-{alpha}, {other}, {self})",
    "rsub": "fma_(-{alpha}, {self}, {other})",
    "addcmul": "{self} + {value} * {tensor1} * {tensor2}",
    "addcdiv": "{self} + {value} * {tensor1} / {tensor2}",
    "lerp": "abs_({weight}) < 0.5 ? fma_({weight}, {end} - {self}, {self}) : fma_({weight} - 1, {end} - {self}, {end})",
    "remainder": "mod_({self}, {other})",
    "neg": "-{self}",
    "logical_not": "!{self}",
    "bitwise_not": "not_({self})",
    "floor_divide": "quotient_({self}, {other})",
    "relu": "{self} < 0 ? 0 : {self}",
    "reciprocal": "1 / {self}",
    "rsqrt": "1 / sqrt_({self})",
    "pow": "{exponent} == 2 ? {self} * {self} : {exponent} == 1 ? {self} : pow_({self}, {exponent})",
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
    "finish": "finish_({z})",  # the hash of gossip.rng
}


class Reduction(NamedTuple):
    """How a total `a` starts, takes in an element `v`, and becomes the result for `n` elements."""

    start: str
    step: str
    result: str = "a"


_LARGEST = Reduction("-__builtin_inf()", "a = max_(a, v)")
_SMALLEST = Reduction("__builtin_inf()", "a = min_(a, v)")
REDUCTIONS = {
    "sum": Reduction("0", "a += v"),
    "mean": Reduction("0", "a += v", "a / n"),
    "prod": Reduction("1", "a *= v"),
    "all": Reduction("1", "a &= v != 0"),
    "any": Reduction("0", "a |= v != 0"),
    **dict.fromkeys(("max", "amax"), _LARGEST),
    **dict.fromkeys(("min", "amin"), _SMALLEST),
}
NORMS = {
    1: Reduction("0", "a += abs_(v)"),
    2: Reduction("0", "a += v * v", "sqrt_(a)"),
    math.inf: Reduction("0", "a = max_(a, abs_(v))"),
}
