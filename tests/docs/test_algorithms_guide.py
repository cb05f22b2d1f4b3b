"""The guide of algorithms: the message sizes in its table follow the formulas."""

import math
from dataclasses import fields

import pytest

import gossip
from gossip import attacks
from tests.docs.tables_algorithms import ALGORITHMS, D, N, message
from tests.support.placed import needed


def test_message_sizes_match_formulas():
    """Of float32, uncompressed: models and single numbers as the formulas say; one model for all that are not named here."""
    ring, gather, half = 2 * (N - 1) / N, N - 1, math.isqrt(D)
    sparse = gossip.TopK(1 / 32, chunk=4096).kept(D)
    numbers = {
        **dict.fromkeys(("AllReduce", "CompressedAllReduce", "DiLoCo", "SlowMo"), ring * D),  # a ring all-reduce
        **dict.fromkeys(("BEER", "DAMSGrad", "DIGing", "GradientTracking", "KGT", "MomentumTracking"), 2 * D),
        **dict.fromkeys(("CompressedPushSum", "RelaySGD", "SGP"), D + 1),  # and a weight, or a count
        "PushDIGing": 2 * D + 1,
        "PushPull": 2 * D,
        "SparseLoCo": gather * D,  # to each of the others
        "SPICE": (32 * sparse + 8 * math.ceil(1.5 * sparse)) / 32,  # 12 bits for each index, in whole bytes
        "DeMo": gather * -(-D // 64) * 64,  # in whole chunks
        "MoniquaSGD": (8 * D + 32 + 64) / 32,  # 8 bits a number, the unit in float32 and the check in float64
        "PowerGossip": half + D % half,  # X p for X folded into a square, and the rest of the row
        "PowerSGD": ring * (4 * (half + D // half) + D % half),  # both factors of rank 4, and the rest of the row
    }
    for cls in ALGORITHMS:
        plain = {"compressor": gossip.Identity()} if "compressor" in {f.name for f in fields(cls)} else {}
        assert message(cls(**needed(cls), **plain)) == 32 * numbers.get(cls.__name__, D), cls.__name__


def test_algorithms_and_attacks_reject_nan_options():
    for cls in (*ALGORITHMS, *attacks.Attack.__subclasses__()):
        for field in fields(cls):
            if "float" in str(field.type):
                with pytest.raises((ValueError, TypeError)):  # TypeError: others have no default
                    cls(**{field.name: math.nan})
