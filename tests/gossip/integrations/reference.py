"""The plain loop that each framework must equal: three ranks on a path, where one exchange is not the average.

Two epochs of four steps, each of two accumulated batches, with AdamW, clipping and a linear decay.
"""

import contextlib
import os
import pickle
import traceback
import warnings
from typing import Any, NamedTuple

import torch
from torch import nn

import gossip
import graphs
from tests.support import close_transports, made_once, under_torchrun

SIZE, STEPS, LR, CLIP = 3, 8, 0.01, 0.5
TOKENS = torch.randint(16, (16 * SIZE, 5), generator=torch.Generator().manual_seed(1))

# What one process imports for all ranks. Lightning itself reads the rank when it is imported, so each rank does that.
ACCELERATE = ("accelerate", "datasets")
LIGHTNING = ("torchmetrics",)
TRANSFORMERS = ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "peft")


class Case(NamedTuple):
    algorithm: gossip.Algorithm = gossip.DPSGD()
    options: dict[str, Any] = {}
    autocast: torch.dtype | None = None


CASES = {
    "dpsgd": Case(),
    "choco, overlap": Case(gossip.Choco(compressor=gossip.TopK(0.2), gamma=0.3), {"overlap": True}),
    "diloco": Case(gossip.DiLoCo(), {"local_steps": 3}),
    "bf16": Case(autocast=torch.bfloat16),
    "fp16": Case(autocast=torch.float16),
}


class Net(nn.Module):
    """Returns its loss. It has BatchNorm, dropout and tied weights."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.norm, self.head = nn.Embedding(16, 6), nn.BatchNorm1d(6), nn.Linear(6, 16)
        self.head.weight = self.table.weight
        torch.manual_seed(rank())

    def forward(self, tokens):
        hidden = nn.functional.dropout(self.norm(self.table(tokens[:, :-1].flatten())), 0.2, self.training)
        return nn.functional.cross_entropy(self.head(hidden), tokens[:, 1:].flatten())


def rank():
    return int(os.environ["RANK"])


def own_batches():
    return TOKENS.view(-1, 2, 5)[rank() :: SIZE]


def loader(samples):
    return torch.utils.data.DataLoader(
        samples, 2, generator=torch.Generator()
    )  # it draws nothing from dropout's numbers


def optimizers(model, steps=STEPS):
    adam = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=LR)
    return adam, torch.optim.lr_scheduler.LambdaLR(adam, lambda step: 1 - step / steps)


def scaler():
    """Only rank 1 overflows, in its first steps."""
    return torch.amp.GradScaler("cpu", init_scale=2.0**40 if rank() == 1 else 16.0, backoff_factor=2.0**-16)


def flat(model):
    return torch.cat([value.detach().flatten().float() for value in model.state_dict().values()])


def plain(case, model, loss=lambda model, tokens: model(tokens)):
    """The worker's own model and the average after each step, the final average, and the last metrics."""
    adam, scheduler = optimizers(model)
    optimizer = gossip.wrap(adam, case.algorithm, graphs.path(SIZE), model=model, **case.options)
    scale = scaler() if case.autocast == torch.float16 else torch.amp.GradScaler("cpu", enabled=False)
    own, average = {}, {}
    for step, batches in enumerate(2 * own_batches().split(2), 1):
        for tokens in batches:
            with torch.autocast("cpu", case.autocast) if case.autocast else contextlib.nullcontext():
                value = loss(model, tokens)
            scale.scale(value / 2).backward()
        scale.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        scale.step(optimizer)
        scale.update()
        scheduler.step()
        optimizer.zero_grad()
        own[step] = flat(model)
        with optimizer.average_model():
            average[step] = flat(model)
    assert bool(optimizer.skipped) == (case.autocast == torch.float16 and rank() == 1)
    assert rank() == 1 or not torch.allclose(own[STEPS], average[STEPS])  # the middle one hears all
    sent = sum(optimizer.transport.gather(optimizer.report()["bits"])) / 8 / SIZE
    metrics = {"gossip/bytes": sent, "gossip/consensus_distance": optimizer.consensus_distance()}
    optimizer.finish()
    with optimizer.average_model():
        return own, average, flat(model), metrics


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def assert_logged(logged, expected):
    assert {key: logged[key] for key in expected} == expected
    assert logged["gossip/seconds_waited"] >= 0


def failures(factory, check, names, imports):
    """For each name, the tracebacks of `check(name, folder)` at all ranks. One launch serves all, as imports take long."""

    def run():
        folder = factory.mktemp("framework")
        under_torchrun(SIZE, folder, _check_all, check, list(names), folder, timeout=280, imports=imports)
        found = [pickle.loads((folder / f"{r}.pickle").read_bytes()) for r in range(SIZE)]
        return {name: "".join(each.get(name, "not run after a failure\n") for each in found) for name in names}

    return made_once(factory, check.__module__, run)


def prepare_process():
    warnings.simplefilter("ignore")  # the frameworks' advice on loaders and devices
    os.environ.update(LOCAL_RANK=str(rank()), GROUP_RANK="0", TORCHELASTIC_RUN_ID="test")


def _check_all(check, names, folder):
    prepare_process()
    found = {}
    try:
        for number, name in enumerate(names):
            check(name, folder / str(number))
            found[name] = ""
            close_transports()
    except Exception:
        found[name] = traceback.format_exc()
    (folder / f"{rank()}.pickle").write_bytes(pickle.dumps(found))
