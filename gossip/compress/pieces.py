"""Restricts a per-layer compressor to a part of a row, such as a fragment or a segment of an all-reduce."""

from dataclasses import replace
from typing import Any

from gossip.compress.identity import Identity
from gossip.compress.per_layer import Layered

Layer = tuple[Any, int]  # a compressor, and the number of elements that it compresses


class Pieces(Layered):
    """Compresses consecutive pieces of a row, each by its own compressor."""

    def __init__(self, pieces: list[Layer]) -> None:
        self._pieces = pieces

    def layers(self, d: int) -> list[Layer]:
        """Return the compressor and the size of each piece."""
        return self._pieces


def split_layers(compressor: Any, d: int, fragments: int, fragment: int) -> list[Layer]:
    """Return the compressor and the size of each layer's part within one fragment of a row of d elements.

    The row is cut into `fragments` pieces as by `tensor_split`, and `fragment` is the index of a piece.

    >>> import gossip
    >>> layered = gossip.PerLayer(gossip.Sign(), layout=[(2, 3), (3,)])
    >>> [[size for _, size in split_layers(layered, 9, 2, fragment)] for fragment in (0, 1)]
    [[5], [1, 3]]
    """
    length, remainder = divmod(d, fragments)
    start = fragment * length + min(fragment, remainder)
    stop = (fragment + 1) * length + min(fragment + 1, remainder)
    layers = compressor.layers(d) if isinstance(compressor, Layered) else [(compressor, d)]
    parts = []
    offset = 0
    for layer_compressor, size in layers:
        overlap = min(stop, offset + size) - max(start, offset)
        if overlap > 0:
            parts.append((layer_compressor, overlap))
        offset += size
    return parts or [(Identity(), 0)]


def slice_layer(layer: Layer, n: int) -> Layer:
    """Return the compressor and the size, rounded up, for one of n equal slices of a layer. A matrix is cut between its rows.

    >>> import gossip
    >>> slice_layer((gossip.LowRank(1, shape=(10, 4)), 40), 3)
    (LowRank(rank=1, shape=(4, 4)), 16)
    """
    compressor, size = layer
    if not (hasattr(compressor, "shaped") and getattr(compressor, "shape", None)):
        return compressor, -(-size // n)
    width = compressor.shape[1]
    height = -(-size // (n * width))
    return compressor.shaped(height, width), height * width


def restrict(compressor: Any, d: int, fragments: int, fragment: int) -> Any:
    """Return the compressor for one fragment of a row of d elements.

    A part of a matrix that does not consist of whole matrix rows gets `shape=None`, which reshapes it to a nearly square matrix.
    """
    if fragments == 1:
        return compressor
    pieces = []
    for layer_compressor, size in split_layers(compressor, d, fragments, fragment):
        sliced, padded_size = slice_layer((layer_compressor, size), 1)
        if padded_size != size:
            sliced = replace(layer_compressor, shape=None)
        pieces.append((sliced, size))
    return join(pieces)


def join(pieces: list[Layer]) -> Any:
    """Return one compressor that applies each piece's compressor to its columns."""
    return pieces[0][0] if len(pieces) == 1 else Pieces(pieces)
