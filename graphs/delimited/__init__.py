"""The shared reader of delimited text: tables, edge lists, matrices, links, traces and ratings.

`decoding` turns bytes into text, `layout` finds separator and header, `records` and `ragged` split lines into cells, `notation`
and `units` read numbers, `sheet` holds the columns, and `reading` joins these steps.

A file is read as a *table*, which has a header and may contain free text, or as a *list*, such as an edge list, in which #
starts a comment. A *word* is a cell that is neither a number nor a missing value.
"""

from graphs.delimited.decoding import decode
from graphs.delimited.layout import fold
from graphs.delimited.reading import read
from graphs.delimited.sheet import Sheet, add_report, reports

__all__ = ["Sheet", "add_report", "decode", "fold", "read", "reports"]
