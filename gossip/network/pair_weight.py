"""The weight w with which two workers mix under every asynchronous clock, as in AD-PSGD.

    x_i ← x_i + w (x_j − x_i),    x_j ← x_j + w (x_i − x_j)

Code that relies on w = ½, such as a fast path or an exact rate, must compare `PAIR_WEIGHT` with it, and decline otherwise.
"""

PAIR_WEIGHT = 0.5
