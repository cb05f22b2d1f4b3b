"""The function of `evaluate_with` gets the model that the run tests."""

import pytest
import torch

import experiments


class Caching(torch.nn.Linear):
    def train(self, mode=True):
        self.cache = None if mode else self.weight.detach().clone()
        return super().train(mode)

    def forward(self, x):
        return torch.nn.functional.linear(x, self.weight if self.training else self.cache, self.bias)


def test_layer_that_caches_in_eval_mode_has_the_trained_weights():
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).long()

    def own_loss(model, task):
        return torch.nn.functional.cross_entropy(model(x), y)

    options = {"n": 2, "rounds": 5, "folder": None, "progress": False}
    result = experiments.run(Caching(4, 2), (x, y), (x, y), evaluate_with=own_loss, **options)
    assert result["eval/average/own_loss"] == pytest.approx(result["eval/average/loss"], rel=1e-5)
