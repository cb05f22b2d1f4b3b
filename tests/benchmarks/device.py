"""Kernels, host waits and copied bytes on the emulated accelerator: of a wrapped step, and of a simulated round."""

import importlib.util
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from torch import nn

import gossip
import graphs
from experiments import train
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.runners.building import build
from tests.support import emulator, values
from tests.support.accelerator import launch_on_accelerator
from tests.support.configs import config

from .harness import Row, at_most
from .transformer import block_shapes

PARAMETERS = 11_000_000  # a ResNet-18
COMPRESSORS = {"sign": gossip.Sign(), "top-k": gossip.TopK(0.01), "QSGD": gossip.QSGD(), "cast": gossip.Cast()}
COMPRESSORS |= {"signs in blocks": gossip.Sign(bucket=256), "2 bits": gossip.NearestRounding()}
METHODS = {"D-PSGD": gossip.DPSGD()} | {
    f"CHOCO, {name}": gossip.Choco(compressor=compressor, gamma=0.1) for name, compressor in COMPRESSORS.items()
}

# name → (algorithm, local steps); the second step of each is counted
AVERAGES = {
    "AllReduce": (gossip.AllReduce(), 1),
    "AllReduce by doubling": (gossip.AllReduce(by="doubling"), 1),
    "PowerSGD": (gossip.PowerSGD(), 1),
    "2-bit DiLoCo": (gossip.DiLoCo(compressor=gossip.NearestRounding()), 1),
    "DiLoCo, local step": (gossip.DiLoCo(), 500),
}

STUDY = (
    "study=choco_cifar10 batch=2 epochs=null warmup_epochs=0 optimizer.lr=0.01 evaluate_workers=false batchnorm=pool "
    "evaluate_every_epochs=1000 checkpoint_every=0 track=off progress=false"
)
# name → (options, most kernels, most host waits) of a round of ResNet-20
ROUNDS = {
    "D-PSGD, 16 workers": ("n=16", 554, 0),
    "bf16, 16 workers": ("n=16 precision=bf16", 900, 0),
    "bf16, 64 workers": ("n=64 precision=bf16", 900, 0),
    "CHOCO, signs, 16 workers": ("n=16 recipe=choco_sign", 700, 1),
    "CHOCO, top-k, 16 workers": ("n=16 recipe=choco_topk algorithm.gamma=0.04", 1000, 1),
}


def write_cifar10(folder: Path, per_batch: int) -> None:
    """Random images in the files of CIFAR-10."""
    generator = np.random.default_rng(0)
    for name, count in [("test_batch", 10)] + [(f"data_batch_{k}", per_batch) for k in range(1, 6)]:
        images = generator.integers(0, 256, (count, 3073), dtype=np.uint8)
        images[:, 0] = np.arange(count) % 10
        images.tofile(folder / f"{name}.bin")


def count_round(rank: int, size: int, store: str, kind: str, folder: Path, options: str) -> dict[str, int]:
    """The counts of one round of the command: those of three rounds less those of two. A first run fills the caches."""
    write_cifar10(folder, 120)
    totals = []
    for rounds in (1, 2, 3):
        words = f"{STUDY} task.path={folder} device={kind} {options} rounds={rounds}".split()
        with emulator.counting() as counts:
            train.run(config(*words), folder / str(rounds), 1)
        totals.append(counts)
    return {key: totals[2][key] - totals[1][key] for key in ("kernels", "waits")}


def make_conv_net(dropout: float) -> nn.Module:
    """Four convolutions with BatchNorm, and a classifier with two layers of dropout, as in VGG."""
    layers: list[nn.Module] = []
    for before, after in ((3, 4), (4, 4), (4, 8), (8, 8)):
        layers += [nn.Conv2d(before, after, 3, padding=1), nn.BatchNorm2d(after), nn.ReLU(), nn.MaxPool2d(2)]
    classifier = [nn.Dropout(dropout), nn.Linear(8, 16), nn.ReLU(), nn.Dropout(dropout), nn.Linear(16, 10)]
    return nn.Sequential(*layers, nn.Flatten(), *classifier)


def make_image_task(dropout: float, kind: str, folder: Path) -> Supervised:
    samples = torch.randn(64, 3, 16, 16), torch.arange(64) % 10
    return Supervised(make_conv_net(dropout), samples, samples, iid, n=16, batch=2, device=kind)


def make_instruction_task(dropout: float, kind: str, folder: Path) -> Supervised:
    """Instructions of unequal lengths for a Llama of two layers, with the default adapters."""
    examples = [{"prompt": f"{i} times a: ", "completion": "a" * (i % 7 + 1)} for i in range(64)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(example) + "\n" for example in examples))
    options = (
        f"task=hf task.path=json task.data_files={folder / 'rows.jsonl'} task.kind=completion task/model=llama "
        f"task.model.layers=2 task.model.width=16 task.lora={{r:2,lora_dropout:{dropout}}} partition=iid n=16 batch=2"
    )
    return build(config(*options.split(), f"device={kind}")).task


DROPOUT_TASKS = {"conv net with dropout": make_image_task, "instruction tuning, LoRA dropout": make_instruction_task}


def count_dropout(rank: int, size: int, store: str, kind: str, folder: Path, name: str) -> list[int]:
    """The kernels of the gradients of 16 workers, without and with dropout."""
    os.environ["HF_DATASETS_CACHE"] = str(folder / "cache")
    kernels = []
    for dropout in (0.0, 0.1):
        task = DROPOUT_TASKS[name](dropout, kind, folder)
        x = task.initial().repeat(16, 1)
        task.gradient(x, torch.arange(16), 0)
        with emulator.counting() as counts:
            task.gradient(x, torch.arange(16), 1)
        kernels.append(counts["kernels"])
    return kernels


def count_waits(rank: int, size: int, store: str, kind: str) -> dict[str, int]:
    """How often the host waits in a step of each method that averages over all workers."""
    transport, found = gossip.connect(rank, size, store, "nccl"), {}
    for name, (algorithm, local_steps) in AVERAGES.items():
        x = torch.nn.Parameter(torch.zeros(512, 512, device=kind))
        sgd = torch.optim.SGD([x], lr=0.1)
        optimizer = gossip.wrap(sgd, algorithm, graphs.complete(size), transport=transport, local_steps=local_steps)
        x.grad = torch.randn(x.shape, generator=torch.Generator().manual_seed(rank)).to(kind)
        optimizer.step()
        with emulator.counting() as counts:
            optimizer.step()
        found[name] = counts["waits"] + counts["transfers"]
    gossip.disconnect()
    return found


def count_steps(rank: int, size: int, store: str, kind: str, backend: str, d: int) -> dict[str, dict[str, int]]:
    """The emulator's counts for the second step of each method, and the bytes of the payloads that it has `received`."""
    transport, found = gossip.connect(rank, size, store, backend), {}
    gradient = torch.randn(d, generator=torch.Generator().manual_seed(rank)).to(kind)
    for name, algorithm in METHODS.items():
        x = torch.nn.Parameter(torch.zeros(d, device=kind))
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), algorithm, graphs.ring(size), transport=transport)
        x.grad = gradient
        optimizer.step()
        with emulator.counting() as counts:
            optimizer.step()
        found[name] = counts | {"received": optimizer.report()["bits"] // 8 // 2}  # as much as it has sent
    gossip.disconnect()
    return found


def count_powersgd(rank: int, size: int, store: str, kind: str, width: int) -> int:
    """The kernels that PowerSGD adds to a step on the 148 tensors of GPT-2, whose sides are scaled from 768 to `width`."""
    transport = gossip.connect(rank, size, store, "nccl")
    embeddings = [(50257 * width // 768, width), (1024 * width // 768, width)]
    shapes = [*embeddings, *block_shapes(width) * 12, (width,), (width,)]
    parameters = [torch.nn.Parameter(torch.zeros(shape, device=kind)) for shape in shapes]
    for p in parameters:
        p.grad = torch.randn(p.shape).to(kind)
    sgd = torch.optim.SGD(parameters, lr=0.1)
    with emulator.counting() as plain:
        sgd.step()
    optimizer = gossip.wrap(sgd, gossip.PowerSGD(rank=4), graphs.complete(size), transport=transport)
    optimizer.step()
    with emulator.counting() as counts:
        optimizer.step()
    gossip.disconnect()
    return counts["kernels"] - plain["kernels"]


def counted_powersgd(width: int = 24) -> int:
    """The count of rank 0 among two. It does not depend on the width."""
    with tempfile.TemporaryDirectory() as folder:
        return values(launch_on_accelerator(count_powersgd, 2, Path(folder), width, devices=2))[0]


def counted(backend: str, d: int = PARAMETERS) -> dict[str, dict[str, int]]:
    """The counts of rank 0."""
    with tempfile.TemporaryDirectory() as folder:
        return values(launch_on_accelerator(count_steps, 3, Path(folder), backend, d))[0]


def rows() -> Iterator[Row]:
    """The part of the table about accelerators."""
    for name, (options, kernels, waits) in ROUNDS.items():
        with tempfile.TemporaryDirectory() as folder:
            counts = values(launch_on_accelerator(count_round, 1, Path(folder), Path(folder), options))[0]
        yield at_most(f"ResNet-20, {name}: kernels", "a round", counts["kernels"], kernels)
        yield at_most(f"ResNet-20, {name}: host waits", "a round", counts["waits"], waits)
    for name, make_task in DROPOUT_TASKS.items():
        if make_task is make_instruction_task and not all(map(importlib.util.find_spec, ("datasets", "peft"))):
            continue
        with tempfile.TemporaryDirectory() as folder:
            plain, dropped = values(launch_on_accelerator(count_dropout, 1, Path(folder), Path(folder), name))[0]
        yield at_most(f"{name}, 16 workers: kernels", "no dropout", dropped / plain, 1.5, f"{dropped} against {plain}")
    for name, counts in counted("nccl").items():
        yield at_most(f"{name}, 11 M parameters, NCCL: kernels", "a step", counts["kernels"], 150)
        detail = f"{counts['transfers']} of them for the arrival of messages"
        waits = counts["waits"] + counts["transfers"]
        yield at_most(f"{name}, 11 M parameters, NCCL: host waits", "a step", waits, 1, detail)
    for name, counts in counted("gloo").items():
        detail = f"{counts['uploaded'] / 1e6:.2f} MB, {counts['kernels']} kernels, {counts['waits']} host waits"
        ratio = counts["uploaded"] / counts["received"]
        yield at_most(f"{name}, 11 M parameters, gloo: uploads", "received payloads", ratio, 1.1, detail)
    yield at_most("PowerSGD, GPT-2's 148 tensors, NCCL: added kernels", "a step", counted_powersgd(), 300)
    with tempfile.TemporaryDirectory() as folder:
        waits = values(launch_on_accelerator(count_waits, 8, Path(folder), devices=8))[0]
    detail = ", ".join(f"{name}: {count}" for name, count in waits.items())
    yield at_most("DiLoCo, 8 ranks, NCCL: host waits", "a local step", waits["DiLoCo, local step"], 0, detail)
