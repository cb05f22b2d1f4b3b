"""Compressors, which make the messages between workers smaller. Each compressor has its own module."""

from gossip.compress.block_topk import BlockTopK
from gossip.compress.cast import Cast
from gossip.compress.compose import Compose
from gossip.compress.compressor import Compressor
from gossip.compress.identity import Identity
from gossip.compress.linf import LInf
from gossip.compress.lowrank import LowRank
from gossip.compress.moniqua import Moniqua
from gossip.compress.natural import Natural
from gossip.compress.nearest import NearestRounding
from gossip.compress.onebit import OneBit
from gossip.compress.per_layer import PerLayer
from gossip.compress.qsgd import QSGD
from gossip.compress.randk import RandK
from gossip.compress.range_coded import RangeCoded, entropy
from gossip.compress.sign import Sign
from gossip.compress.stochastic import StochasticRounding
from gossip.compress.terngrad import TernGrad
from gossip.compress.threshold import Threshold
from gossip.compress.topk import TopK
from gossip.compress.warmup import WarmUp
from gossip.network.payload import NotFinite, Payload

__all__ = [
    "QSGD",
    "BlockTopK",
    "Cast",
    "Compose",
    "Compressor",
    "Identity",
    "LInf",
    "LowRank",
    "Moniqua",
    "Natural",
    "NearestRounding",
    "NotFinite",
    "OneBit",
    "Payload",
    "PerLayer",
    "RandK",
    "RangeCoded",
    "Sign",
    "StochasticRounding",
    "TernGrad",
    "Threshold",
    "TopK",
    "WarmUp",
    "entropy",
]
