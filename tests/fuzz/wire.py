"""Random alterations of what travels: values between processes are refused or plain, and no altered header is accepted."""

import random

import torch

from gossip.network.message import Packet
from gossip.network.serialization import decode, encode

VALUE = {
    "leaves": {"x": torch.arange(6.0).view(2, 3), "hat": torch.ones(3, dtype=torch.bfloat16)},
    "in_flight": None,
    "steps": [3, (1, 2.5, b"raw"), {True, "no"}],
    7: torch.int32,
}
PLAIN = (type(None), bool, int, float, str, bytes, torch.dtype, torch.Tensor, list, tuple, set, dict)


def altered(rng: random.Random, data: bytearray) -> bytearray:
    """The bytes with a few of them flipped, cut, doubled, moved or made large."""
    for _ in range(rng.choice((1, 1, 2, 8))):
        at = rng.randrange(len(data) + 1)
        match rng.randrange(5):
            case 0 if at < len(data):
                data[at] ^= 1 << rng.randrange(8)
            case 1:
                del data[at : at + rng.randrange(1, 40)]
            case 2:
                data[at:at] = data[max(0, at - rng.randrange(1, 40)) : at]
            case 3 if at < len(data):
                data[at] = rng.choice(b'[]{}",0123456789eE-\xff\x00')
            case _:
                data[:8] = rng.choice((0, 1, len(data), 1 << 50, (1 << 63) - 1, (1 << 64) - 1)).to_bytes(8, "little")
        data = data or bytearray(1)
    return data


def trial(rng: random.Random) -> str | None:
    """A sentence on what broke, or None."""
    data = altered(rng, encode(VALUE))
    try:
        kept = [decode(data)]
    except ValueError:
        kept = []
    while kept:
        value = kept.pop()
        if type(value) not in PLAIN and type(value).__name__ != "OrderedDict":
            return f"a {type(value).__name__} came out"
        if isinstance(value, dict):
            kept += [*value, *value.values()]
        elif isinstance(value, list | tuple | set):
            kept += value
    packet = Packet(((torch.float32, (3,)),), rows=2)
    packet.write_header(3, 1, 2)
    header = packet.header.numpy()
    before = header.tobytes()
    header[:] = torch.frombuffer(altered(rng, bytearray(before)).ljust(32, b"\0")[:32], dtype=torch.uint8).numpy()
    try:
        packet.check_header(3, 1, 2)
    except RuntimeError:
        return None
    return None if header.tobytes() == before else "an altered header was accepted"


def fuzz(trials: int, seed: int) -> list[str]:
    """Sentences about the trials that broke; the trial of a number is the same in every run with this seed."""
    broken = []
    for number in range(trials):
        try:
            wrong = trial(random.Random(f"{seed}-{number}"))
        except Exception as error:
            wrong = f"{type(error).__name__}: {error}"
        if wrong is not None:
            broken.append(f"trial {number}: {wrong}")
    return broken
