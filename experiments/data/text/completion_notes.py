"""Tells the user what a completion task trains on, and which parts of the data it leaves out."""

import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from experiments.data.sampling.batches import BLANK
from experiments.data.text.completions import Columns, Encoded, Fault
from experiments.data.text.encoding import decode
from gossip.utils.caveat import Caveat

SHOWN = 5  # the number of categories that a warning names


def describe_sample(encoded: Encoded, tokenizer: Any) -> str:
    """Return a line with the first two responses of the first row, and their prompts. The trained tokens are marked."""
    inputs = encoded.inputs[0].numpy()
    targets = encoded.targets[0].numpy()
    spans = np.flatnonzero(np.diff(targets != BLANK, prepend=False, append=False)).reshape(-1, 2)
    text = ""
    done = 0
    for start, stop in spans[:2]:
        prompt = decode(tokenizer, inputs[done : start + 1])
        response = decode(tokenizer, targets[start:stop])
        text += f"{_shorten(prompt)}⟦{_shorten(response)}⟧"
        is_end_read = stop < len(inputs) and inputs[stop] == targets[stop - 1]
        done = stop + 1 if is_end_read else stop
    return f"sample, with the ⟦trained part⟧: {text}{' …' if len(spans) > 2 else ''}"


def describe_unused(names: Sequence[str], texts: Sequence[str], pair: Columns) -> str:
    """Return a note on the columns `names` that the model does not read, of which `texts` hold strings."""
    note = f"note: columns that are not used: {', '.join(names)}."
    if texts and pair.prompt:
        prompt = ",".join([*pair.prompt, texts[0]])
        note += f" To add a text to the prompt, set task.kind=completion 'task.input=[{prompt}]'."
    if len(texts) < len(names) or not pair.prompt:
        note += " For others," if texts and pair.prompt else " To use them,"
        note += " write them into the messages of a chat, or format the data yourself for GossipTrainer."
    return note


def warn_of_faults(source: str, parts: Sequence[Encoded]) -> None:
    """Warn once for each way in which the tokens differ from the chats, with the number of rows and an example."""
    total = sum(len(part.rows) for part in parts)
    for fault in Fault:
        if found := [part.faults[fault] for part in parts if fault in part.faults]:
            count = sum(each.rows for each in found)
            warnings.warn(
                Caveat(
                    f"{source}: in {count} of {total} rows, {fault.value}. For example, expected "
                    f"'{_shorten(found[0].expected)}' in '{_shorten(found[0].decoded)}'. Set task.tokenizer to a tokenizer "
                    "with another chat template, or format the rows yourself as the texts prompt and completion.",
                    "some rows train on the wrong tokens",
                ),
                stacklevel=2,
            )


def describe_lost_categories(columns: Mapping[str, np.ndarray], train: Encoded, context: int) -> str:
    """Return a message on the values of these columns that lose most of their rows to the context length, or ""."""
    losses = []
    needed = 0
    for name, column in columns.items():
        values = list(map(str, column))
        kept = Counter(values[row] for row in train.rows)
        dropped = Counter(values[row] for row in train.too_long)
        lost = sorted((value for value in dropped if dropped[value] > kept[value]), key=kept.__getitem__)
        losses += [f"{name} {_shorten(value)} ({dropped[value]} of {dropped[value] + kept[value]})" for value in lost]
        for row, length in train.too_long.items():
            if dropped[values[row]] > kept[values[row]]:
                needed = max(needed, length)
    if not losses:
        return ""
    more = f" and {len(losses) - SHOWN} more" if len(losses) > SHOWN else ""
    return (
        f"task.context={context} drops all or most training rows of {', '.join(losses[:SHOWN])}{more}, because their "
        f"prompts fill the context. Set task.context={needed} to keep them."
    )


def _shorten(text: str) -> str:
    """Return a text as one short line, with escapes for control characters."""
    if len(text) > 160:
        text = f"{text[:60]} … {text[-90:]}"
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)
