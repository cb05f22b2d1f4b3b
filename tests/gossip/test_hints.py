"""Unknown keywords and attributes of algorithms, compressors and `simulate` name the right ones."""

import copy
import inspect
import pickle
from dataclasses import dataclass

import pytest
import torch

import gossip
import graphs

COMPRESSORS = [cls for cls in map(vars(gossip.compress).get, gossip.compress.__all__) if hasattr(cls, "__match_args__")]


@pytest.mark.parametrize(
    ("cls", "keyword", "way"),
    [
        (gossip.DPSGD, "lr", "It takes optimizer, gossip_steps.*optimizer=functools.partial"),
        (gossip.DPSGD, "momentum", "optimizer=functools.partial"),
        (gossip.QGDSGDm, "momentum", r"It takes optimizer, beta, [\w, ]+\.$"),
        (gossip.DPSGD, "topology", "gossip.simulate"),
        (gossip.DPSGD, "compressor", "gossip.Choco"),
        (gossip.Choco, "compression", "compressor=gossip.TopK"),
        (gossip.TopK, "k", "It takes ratio, indices, chunk.*ratio=k / d"),
        (gossip.QSGD, "bits", "levels=2"),
        (gossip.Identity, "size", "no arguments"),
    ],
)
def test_unknown_keyword_lists_the_right_ones(cls, keyword, way):
    with pytest.raises(TypeError, match=f"{cls.__name__}.. got an unexpected keyword argument '{keyword}'.*{way}"):
        cls(**{keyword: 1})


@pytest.mark.parametrize("cls", COMPRESSORS)
def test_every_compressor_explains_its_use_and_keeps_its_signature(cls):
    with pytest.raises(AttributeError, match=r"no attribute 'compress'.*compressor\(x\).*payload.dense"):
        _ = cls.__new__(cls).compress
    with pytest.raises(TypeError, match="It takes"):
        cls(unknown=1)
    assert tuple(inspect.signature(cls).parameters)[: len(cls.__match_args__)] == cls.__match_args__


@dataclass(frozen=True)
class Counted(gossip.TopK):
    k: int = 1


class WithRate(gossip.DPSGD):
    def __init__(self, **options):
        super().__init__()
        self.lr = options["lr"]


class Registered:
    def __new__(cls, bucket=None):
        made = super().__new__(cls)
        vars(made)["registered"] = bucket
        return made


class RegisteredSign(gossip.Sign, Registered):
    pass


def test_subclasses_keep_their_keywords():
    for made in (Counted(k=3), WithRate(lr=0.5), RegisteredSign(bucket=8)):
        assert made
        assert vars(copy.deepcopy(made)).keys() == vars(pickle.loads(pickle.dumps(made))).keys() == vars(made).keys()
    assert (Counted(k=3).k, WithRate(lr=0.5).lr, RegisteredSign(bucket=8).registered) == (3, 0.5, 8)


def test_simulate_checks_its_signature_at_the_call():
    with pytest.raises(TypeError, match=r"'lr'. It takes task, algorithm.*optimizer=.*Call simulate\(task"):
        gossip.simulate(torch.neg, gossip.DPSGD(), graphs.ring(4), 1, lr=0.1)
    with pytest.raises(TypeError, match=r"missing 1 required.*Call simulate\(task"):
        gossip.simulate(gossip.DPSGD(), graphs.ring(4), rounds=1)
