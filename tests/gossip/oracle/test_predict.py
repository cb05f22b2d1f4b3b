"""Networks of linear layers predict without vmap, unless the user's code has a say in their outputs."""

import pytest
import torch
from torch import nn

import gossip
from gossip.oracle.paths.closed_form import ACTIVATIONS


def compare_with_each_row(oracle, shape=(6, 4)):
    generator = torch.Generator().manual_seed(0)
    x, inputs = torch.randn(3, oracle.layout.d, generator=generator), torch.randn(shape, generator=generator)
    before = inputs.clone()
    torch.testing.assert_close(oracle.predict(x, inputs), torch.stack([oracle.outputs(row, inputs) for row in x]))
    assert torch.equal(inputs, before)


@pytest.mark.parametrize("activation", ACTIVATIONS)
def test_the_closed_form_gives_the_outputs_of_the_model(activation):
    model = nn.Sequential(nn.Flatten(), nn.Linear(4, 5), activation(), nn.Linear(5, 3, bias=False))
    oracle = gossip.Oracle(model, nn.functional.cross_entropy)
    compare_with_each_row(oracle, (6, 2, 2))
    assert "_vmapped" not in vars(oracle)


def test_predict_preserves_sequence_dimension():
    compare_with_each_row(gossip.Oracle(nn.Linear(4, 3), nn.functional.mse_loss), (6, 1, 4))


class Probabilities(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, x):
        return self.layer(x) if self.training else self.layer(x).softmax(1)


def test_predict_respects_custom_eval_mode_behaviour():
    compare_with_each_row(gossip.Oracle(Probabilities(), nn.functional.cross_entropy))


@pytest.mark.parametrize("everywhere", [False, True])
def test_a_hook_that_is_added_later_is_called(everywhere):
    oracle = gossip.Oracle(nn.Linear(4, 3), nn.functional.cross_entropy)
    register = nn.modules.module.register_module_forward_hook if everywhere else oracle.model.register_forward_hook
    with register(lambda module, inputs, outputs: outputs * 0):
        assert not oracle.predict(torch.ones(2, 15), torch.ones(6, 4)).any()
