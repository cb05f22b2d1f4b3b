"""One epoch of study=choco_cifar10 with recipe=choco_sign as a plain script: `python plain_cifar10.py FOLDER [OPTION …]`.

It trains the same workers, tests the first model and then all nine, and saves a checkpoint. Its data are in memory and are
augmented a batch at a time. `tuned` adds what makes a CPU faster: the channels-last format, and test batches that fit its cache.
`compile` compiles the training passes, and `bf16` runs all passes in mixed precision.
"""

import copy
import json
import sys
import time

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F

WORKERS, BATCH, GAMMA = 8, 128, 0.45


def convolution(before, after, size=3, stride=1):
    return nn.Sequential(nn.Conv2d(before, after, size, stride, size // 2, bias=False), nn.BatchNorm2d(after))


class Block(nn.Module):
    def __init__(self, before, after):
        super().__init__()
        self.first, self.second = convolution(before, after, stride=after // before), convolution(after, after)
        self.shortcut = nn.Identity() if before == after else convolution(before, after, 1, 2)

    def forward(self, x):
        return self.second(self.first(x).relu_()).add_(self.shortcut(x)).relu_()


def read(folder, names):
    rows = torch.from_numpy(np.concatenate([np.fromfile(f"{folder}/{name}.bin", np.uint8) for name in names]))
    return rows.view(-1, 3073)[:, 1:].unflatten(1, (3, 32, 32)), rows[::3073].long()


def augment(images):
    crops = F.pad(images, (4, 4, 4, 4)).unfold(2, 32, 1).unfold(3, 32, 1)
    top, left = torch.randint(9, (2, len(images)))
    images = crops[torch.arange(len(images)), :, top, left]
    return torch.where(torch.rand(len(images), 1, 1, 1) < 0.5, images.flip(3), images)


@torch.no_grad()
def evaluate(model, images, labels, batch):
    model.eval()
    scores = torch.cat([model(part) for part in images.split(batch)])
    model.train()
    return float(F.cross_entropy(scores, labels)), float(scores.argmax(1).eq(labels).float().mean())


@torch.no_grad()
def gossip(models, public):
    for copies, *parameters in zip(public, *(model.parameters() for model in models)):
        for p, hat in zip(parameters, copies):
            difference = p - hat
            hat += difference.sign() * difference.abs().mean()
        for p, pull in zip(parameters, (copies.roll(1, 0) + copies.roll(-1, 0) - 2 * copies) / 3):
            p.add_(pull, alpha=GAMMA)


class Network(nn.Sequential):
    is_mixed = False

    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16, enabled=self.is_mixed):
            return super().forward(x).float()


def main(folder, *options):
    tuned = "tuned" in options
    Network.is_mixed = "bf16" in options
    images, labels = read(folder, [f"data_batch_{k}" for k in range(1, 6)])
    tested, truth = read(folder, ["test_batch"])
    test = (tested - 120.0) / 64, truth, 32 if tuned else BATCH
    widths = [16] * 4 + [32] * 3 + [64] * 3
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    average = Network(convolution(3, 16), nn.ReLU(True), *map(Block, widths, widths[1:]), *head)
    if tuned:
        average.to(memory_format=torch.channels_last)
    models = [copy.deepcopy(average) for _ in range(WORKERS)]
    optimizers = [torch.optim.SGD(m.parameters(), 0.1, 0.9, weight_decay=1e-4, nesterov=True) for m in models]
    trained_models = [torch.compile(model, dynamic=False) for model in models] if "compile" in options else models
    public = [torch.stack([p.detach()] * WORKERS) for p in average.parameters()]
    results = [evaluate(average, *test)]
    began = time.process_time()
    order = torch.randperm(len(images))
    for drawn in torch.cat((order, order[: -len(order) % (WORKERS * BATCH)])).split(WORKERS * BATCH):  # full batches
        for model, optimizer, index in zip(trained_models, optimizers, drawn.chunk(WORKERS)):
            optimizer.zero_grad()
            F.cross_entropy(model((augment(images[index]) - 120.0) / 64), labels[index]).backward()
            optimizer.step()
        gossip(models, public)
    trained = time.process_time()
    states = [model.state_dict() for model in models]
    average.load_state_dict({name: sum(state[name] for state in states) / WORKERS for name in states[0]})
    results += [evaluate(model, *test) for model in (*models, average)]
    print(json.dumps({"phase": "training", "seconds": trained - began}))
    print(json.dumps({"phase": "evaluation", "seconds": time.process_time() - trained}))
    torch.save([states, [optimizer.state_dict() for optimizer in optimizers], public, results], f"{folder}/state.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
