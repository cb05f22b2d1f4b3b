"""A class is a task if none of its members needs an instance."""

import pytest
import torch

import experiments


class Mean:
    n = 4

    @staticmethod
    def initial():
        return torch.zeros(1)

    @staticmethod
    def gradient(x, workers, step):
        return x - workers[:, None]

    @classmethod
    def evaluate(cls, x):
        return {"loss": (x - (cls.n - 1) / 2).square().sum(1)}


@pytest.mark.integration
def test_class_of_static_functions_and_class_methods_trains():
    run = experiments.run(Mean, rounds=10, folder=None, progress=False)
    assert run["eval/average/loss"] == pytest.approx((1.5 * 0.9**10) ** 2, rel=1e-4)


@pytest.mark.parametrize(
    "members", [{"initial": lambda task: 0}, {"evaluate": lambda self, x: {}}, {"n": property(lambda self: 4)}]
)
def test_class_that_needs_an_instance_is_refused(members):
    with pytest.raises(TypeError, match="Pass an instance"):
        experiments.run(type("Mine", (Mean,), members), folder=None)
