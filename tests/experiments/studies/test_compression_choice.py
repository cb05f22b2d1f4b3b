"""The study of compressors, on a few random images."""

import torch

import gossip
from experiments.studies import compression_choice as study


def test_convolution_matches_torch_conv2d():
    layer, x = study.Convolution(3, 5, 4), torch.randn(2, 14, 14, 3)
    kernel = layer.weight.view(5, 4, 4, 3).permute(0, 3, 1, 2)
    expected = torch.conv2d(x.permute(0, 3, 1, 2), kernel, layer.bias, stride=2).permute(0, 2, 3, 1)
    torch.testing.assert_close(layer(x), expected)


def test_every_model_trains_and_its_bits_are_counted(monkeypatch):
    y = torch.arange(1200) % 10
    x = torch.randn(10, 196)[y]
    monkeypatch.setattr(study, "images", lambda: [(x, y), (x[:50], y[:50])])
    monkeypatch.setattr(study, "task_of", study.task_of.__wrapped__)
    monkeypatch.setattr(study, "HELD_OUT", 100)
    monkeypatch.setattr(study, "STEPS", 20)
    for model in study.MODELS:
        found = study.train(study.Case(model, "Adam", "even"), study.Setting(gossip.Sign(bucket=256)), 0.05, 0)
        assert found["accuracy"] > 50
        assert 1.125 <= found["bits"] < 1.13


def test_tuning_and_reporting_use_different_seeds(monkeypatch):
    good, lucky = (study.Setting(gossip.Sign(), gamma) for gamma in (0.5, 0.8))
    tuning, reported = {study.EXACT: 80, good: 79, lucky: 70}, {study.EXACT: 80, good: 78, lucky: 90}

    def result(case, setting, lr, seed):
        return {"accuracy": (tuning if seed == study.TUNING else reported)[setting], "bits": 1}

    monkeypatch.setattr(study, "result", result)
    monkeypatch.setattr(study, "tune_lr", lambda model, optimizer: 0.1)
    assert study.choose([lucky, good]) == good
    assert "| MLP, Adam, skewed | 80.0 | -2.0 |" in study.table({"D-PSGD": study.EXACT, "signs": good})
