"""The command trains ResNet-20 with CHOCO, layer by layer, as a plain torch loop does: simulated and in two processes."""

import pytest
import torch
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from experiments import train
from experiments.data.models import resnet20
from experiments.runners.building import build
from tests.benchmarks.device import STUDY, write_cifar10
from tests.support.configs import config

N, ROUNDS, GAMMA = 4, 3, 0.04
OPTIONS = f"n={N} rounds={ROUNDS} algorithm.gamma={GAMMA} weights=metropolis scheduler=constant dtype=float64"


def sign(v):
    return v.abs().mean() * torch.where(v >= 0, 1, -1)


def top(v):
    index = v.flatten().abs().topk(max(1, round(0.01 * v.numel()))).indices
    return torch.zeros_like(v).put_(index, v.take(index))


def plain_loop(task, compress):
    """CHOCO-SGD on a ring with weights of 1/3, and the study's optimizer. The task gives the first model and the batches."""
    models, optimizers = [resnet20(3 * 32 * 32, 10).double() for _ in range(N)], []
    for model in models:
        vector_to_parameters(task.initial().clone(), model.parameters())
        norms = [p for m in model.modules() if isinstance(m, torch.nn.BatchNorm2d) for p in m.parameters()]
        others = [p for p in model.parameters() if all(p is not norm for norm in norms)]
        groups = [{"params": norms}, {"params": others, "weight_decay": 1e-4}]
        optimizers.append(torch.optim.SGD(groups, lr=0.01, momentum=0.9, nesterov=True))
    public = [[p.detach().clone() for p in model.parameters()] for model in models]
    for step in range(ROUNDS):
        for model, optimizer, images, labels in zip(models, optimizers, *task.batch(torch.arange(N), step)):
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels).backward()
            optimizer.step()
        with torch.no_grad():
            for model, copies in zip(models, public):
                for p, copy in zip(model.parameters(), copies):
                    copy += compress(p - copy)
            for i, model in enumerate(models):
                for p, left, own, right in zip(model.parameters(), public[i - 1], public[i], public[(i + 1) % N]):
                    p += GAMMA * (left + right - 2 * own) / 3
    return torch.stack([parameters_to_vector(model.parameters()).detach() for model in models])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("recipe", "compress"), [("choco_sign", sign), pytest.param("choco_topk", top, marks=pytest.mark.slow)]
)
def test_the_command_agrees_with_a_plain_loop(tmp_path, recipe, compress):
    write_cifar10(tmp_path, 10)
    words = f"{STUDY} recipe={recipe} task.path={tmp_path} {OPTIONS}".split()
    expected = plain_loop(build(config(*words)).task, compress)
    for name, launch in {"simulated": "", "processes": "launch=blocks launch.processes=2 launch.threads=1"}.items():
        (found,) = train.run(config(*words, *launch.split()), tmp_path / name, keep=1)
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)
