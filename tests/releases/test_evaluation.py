"""Models that an earlier release has evaluated."""

import pytest
import torch
from torch import nn

import experiments


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = nn.GRU(4, 64, batch_first=True)
        self.layers = nn.Sequential(*(layer for _ in range(6) for layer in (nn.Linear(64, 64), nn.ReLU())))
        self.head = nn.Linear(64, 2)
        self.register_buffer("start", torch.zeros(1, 128, 64))

    def forward(self, x):
        return self.head(self.layers(self.rnn(x, self.start[:, : len(x)])[0]).mean(1))


@pytest.mark.integration
def test_model_with_room_for_128_samples_is_evaluated():
    x, y = torch.randn(300, 64, 4), torch.arange(300) % 2
    result = experiments.run(Recurrent(), (x, y), (x, y), n=2, rounds=1, folder=None, progress=False)
    loss = nn.functional.cross_entropy(torch.cat([result.model(part) for part in x.split(100)]), y)
    assert result["eval/average/loss"] == pytest.approx(loss.item(), rel=1e-5)
