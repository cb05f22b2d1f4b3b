"""The one reader of delimited text: tables, edge lists, matrices, links, traces and ratings.

`decoding` turns bytes into text, `layout` finds separator and header, `notation` reads numbers, and `sheet` joins them.
"""

from graphs.delimited.decoding import decode
from graphs.delimited.layout import fold
from graphs.delimited.sheet import Sheet, read, reports

__all__ = ["Sheet", "decode", "fold", "read", "reports"]
