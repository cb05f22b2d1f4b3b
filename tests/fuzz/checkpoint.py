"""Random alterations of checkpoints: each is refused by the library's own error, or says what it said before.

Half of the altered tables get a new seal, as somebody who knows the format would give them; then they may say something else,
but nothing else than a `CheckpointError` may come of them.
"""

import copy
import random
import tempfile
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import gossip
import graphs
from gossip import checkpoint
from gossip.checkpoint.schema import compute_seal
from gossip.state import tree
from tests.fuzz.folder import alter_bytes

MOMENTUM, ADAM = partial(torch.optim.SGD, lr=0.1, momentum=0.9), partial(torch.optim.Adam, lr=0.1)
ALGORITHMS = {
    "dpsgd": gossip.DPSGD(MOMENTUM),
    "choco": gossip.Choco(ADAM, gossip.TopK(0.5), 0.5),
    "diloco": gossip.DiLoCo(),
}
RING = graphs.as_schedule(graphs.ring(4))
Load = Callable[[Path], dict[str, Any]]  # loads a file and tells everything that it has brought


def fresh(name: str) -> tuple[gossip.Network, Any]:
    """A simulation at its start."""
    net = gossip.Network(RING)
    return net, ALGORITHMS[name].init(torch.zeros(4, 6), net)


def simulated(name: str, path: Path) -> Load:
    """Save a simulation; how it is loaded."""
    net, state = fresh(name)
    for _, last in gossip.lockstep(ALGORITHMS[name], lambda x, step: x - torch.arange(4.0)[:, None], net, state, 3):
        state = last
    checkpoint.write(path, checkpoint.capture_table(state, net, 3))

    def load(file: Path) -> dict[str, Any]:
        net, state = fresh(name)
        round = checkpoint.restore(checkpoint.read(file), state, net)
        return {"round": round, "leaves": tree.leaves(state), "meter": net.meter.state_dict()}

    return load


def wrapped(path: Path, transport: gossip.Transport) -> Load:
    """Save a loop of one's own; how it is loaded."""

    def started() -> tuple[nn.Module, gossip.GossipOptimizer]:
        model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
        optimizer = ADAM(model.parameters())
        return model, gossip.wrap(optimizer, gossip.SGP(), graphs.complete(1), model=model, transport=transport)

    model, optimizer = started()
    for _ in range(2):
        model(torch.randn(4, 2)).square().sum().backward()
        optimizer.step()
    gossip.save(path, optimizer, epoch=3)
    random_state = torch.get_rng_state()
    _, other = started()

    def load(file: Path) -> dict[str, Any]:
        extra = gossip.load(file, other)
        torch.set_rng_state(random_state)
        return {"extra": extra, "all": other.state_dict()}

    return load


def places(value: Any, path: tuple = ()) -> list[tuple]:
    """The paths of everything inside a table."""
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [path, *(p for k, v in list(items)[:40] for p in places(v, (*path, k)))]


def nasty(rng: random.Random, value: Any) -> Any:
    """Something else in the place of a value."""
    if isinstance(value, Tensor) and rng.random() < 0.7:
        changes = [lambda t: t[:0], lambda t: t[None], lambda t: torch.cat([t, t]), lambda t: t.to(torch.float16)]
        changes += [
            lambda t: -t - 1,
            lambda t: t.double() * float("nan"),
            lambda t: t.tolist(),
            lambda t: t.flatten()[:-1],
        ]
        try:
            return rng.choice(changes)(value.clone())
        except RuntimeError, IndexError:
            return None
    numbers = [-1, 0, 1, 2**62, 2**70, 0.5, float("nan"), float("inf"), True, None]
    return rng.choice(
        [*numbers, "", "x" * 100, b"x", [], {}, (), {"a": 1}, [1], torch.zeros(3), torch.ones(4, 6), torch.tensor(1)]
    )


def altered(rng: random.Random, table: dict[str, Any]) -> dict[str, Any]:
    """One field changed, lost, renamed or added."""
    path = rng.choice([p for p in places(table) if p and p[0] != "seal"])
    inside: Any = table
    for key in path[:-1]:
        inside = inside[key]
    key = path[-1]
    kind = rng.choice(("value", "value", "remove", "add")) if isinstance(inside, dict) else "value"
    if kind == "value":
        inside[key] = nasty(rng, inside[key])
    elif kind == "remove":
        del inside[key]
    else:
        inside[rng.choice(("x", "momentum_buffer", "hat", "opt.exp_avg", 7))] = nasty(rng, inside[key])
    return table


def trial(rng: random.Random, source: Path, file: Path, load: Load, truth: dict[str, str]) -> str | None:
    """What broke, or None."""
    signed = False
    if rng.random() < 0.2:
        file.write_bytes(alter_bytes(rng, source.read_bytes()))
    else:
        table = altered(rng, copy.deepcopy(torch.load(source, weights_only=True)))
        signed = rng.random() < 0.5
        if signed:
            table["seal"] = compute_seal({k: v for k, v in table.items() if k != "seal"})
        torch.save(table, file)
    try:
        found = compute_seal(load(file))
    except gossip.CheckpointError:
        return None
    except Exception as error:
        return f"{type(error).__name__}: {error!s:.300}"
    return None if signed or found == truth else "an altered checkpoint was accepted and says something else"


def fuzz(trials: int, seed: int) -> list[str]:
    """Sentences about the trials that broke; the trial of a number is the same in every run with this seed."""
    broken = []
    torch.manual_seed(seed)
    with tempfile.TemporaryDirectory(prefix="fuzz-") as home, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        transport = gossip.connect(0, 1, f"file://{home}/store")
        sources = {name: Path(home, f"{name}.pt") for name in (*ALGORITHMS, "wrapped")}
        loads = {name: simulated(name, sources[name]) for name in ALGORITHMS} | {
            "wrapped": wrapped(sources["wrapped"], transport)
        }
        truths = {name: compute_seal(load(sources[name])) for name, load in loads.items()}
        for number in range(trials):
            rng = random.Random(f"{seed}-{number}")
            name = rng.choice(list(sources))
            wrong = trial(rng, sources[name], Path(home, "altered.pt"), loads[name], truths[name])
            if wrong is not None:
                broken.append(f"trial {number} ({name}): {wrong}")
        gossip.disconnect()
    return broken
