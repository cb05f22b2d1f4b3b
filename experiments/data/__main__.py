"""Shows a partition before a run: the samples of each worker, as a table and a picture, and the heterogeneity as a number.
With a tokenizer it writes the files of task=tokens instead.

gossip-sgd data task=digits n=8 partition=dirichlet partition.alpha=0.1 out=split.png save=split.json
gossip-sgd data text=books tokenizer=openai-community/gpt2 out=data/books
"""

import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from hydra.utils import instantiate
from omegaconf import OmegaConf

from experiments.config import command_line
from experiments.config.options import make_config, parse_number, split_options
from experiments.config.schema import suggest_name
from experiments.data.heterogeneity import heterogeneity
from experiments.data.lazy_partition import LazyPartition
from experiments.data.picture import draw
from experiments.data.protocols import HasPartition, Task, report_of, supports
from experiments.data.separators import find_prefix
from experiments.data.split_file import save

USAGE = """gossip-sgd data [any option of gossip-sgd train] [out=split.png] [save=split.json]

The command prints how many samples of each label each worker has, and how much the workers' gradients differ at the
initial model.

    gossip-sgd data task=csv task.path=data.csv task.target=label n=8 partition=dirichlet partition.alpha=0.1

out=split.png    Saves a figure of the split: .png, .svg or .pdf.
save=split.json  Saves the split. To train with it, give partition=file partition.path=split.json.

gossip-sgd data text=PATH | dataset=NAME tokenizer=NAME out=FOLDER

In this form, the command tokenises text for task=tokens task.path=FOLDER. It reads the input as a stream, and writes
train.bin, val.bin and tokens.json.

text=books        A text file or a folder of text files, which may be .gz, .bz2 or .xz. Each file is one document. Files named
                  val are held out for validation. If there are none, files named test are.
dataset=NAME      A data set on the Hugging Face Hub, a folder, or a file such as texts.jsonl. Each row is one document.
name=en           The configuration of the data set.
data_files=*.csv  The files of the data set, if dataset= names a format such as csv.
column=text       The column of the data set that holds the text.
tokenizer=NAME    A model on the Hub, or a folder. The tokenizer's end token is appended to each document.
begin_token=true  Also puts the tokenizer's begin token before each document. This is always done if it has no end token.
train_tokens=1e9  The maximum number of training tokens (default: all).
val_tokens=1e7    The maximum number of validation tokens (default: 1e7). They come from the validation or test split. Without
                  such a split they are the end of the training text, and by default at most a tenth of it.
"""
DEFAULTS = {"out": "", "save": ""}
OF_DATASET = ("name", "data_files", "column")
TOKENISING = dict.fromkeys(("text", "dataset", "tokenizer", "out", "train_tokens", "val_tokens", *OF_DATASET), "")
TOKENISING["begin_token"] = ""


def main(arguments: Sequence[str]) -> int:
    """Run the command; returns its exit status."""
    if {"-h", "--help"} & set(arguments):
        print(USAGE)
        return 0

    def act() -> None:
        if {"text", "dataset", "tokenizer"} & {word.partition("=")[0] for word in arguments}:
            _tokenise(*split_options(arguments, TOKENISING))
            return
        own, options = split_options(arguments, DEFAULTS)
        _show(instantiate(OmegaConf.create(dict(make_config(options))).task), own["out"], own["save"])

    return command_line.run_reporting_errors(act)


def _tokenise(own: Mapping[str, str], others: Sequence[str]) -> None:
    from experiments.data import tokenising  # here, as a report on a partition does not need it

    if others:
        raise ValueError(
            f"{others[0]} is no option for writing tokens. {suggest_name(others[0].partition('=')[0], own)}"
        )
    of_dataset = {name: own[name] for name in OF_DATASET if own[name]}
    if bool(own["text"]) == bool(own["dataset"]) or not (own["tokenizer"] and own["out"]):
        raise ValueError(
            "Writing tokens takes either text=PATH or dataset=NAME, and tokenizer=NAME out=FOLDER. Give these."
        )
    if own["text"] and of_dataset:
        raise ValueError(f"{next(iter(of_dataset))}=… with text=…. It is an option of dataset=…. Leave it out.")
    limits = {name: _count(name, own[name]) for name in ("train_tokens", "val_tokens") if own[name]}
    if (begin_token := own["begin_token"].lower()) not in ("", "true", "false"):
        raise ValueError(f"begin_token={own['begin_token']} is neither true nor false. Give one of them.")
    tokenising.refuse_occupied(own["out"])  # before the downloads
    documents = (
        tokenising.read_text(own["text"]) if own["text"] else tokenising.read_dataset(own["dataset"], **of_dataset)
    )
    tokenizer = tokenising.load_tokenizer(own["tokenizer"])
    manifest = tokenising.write_tokens(documents, tokenizer, own["out"], begin_token=begin_token == "true", **limits)
    counts = ", ".join(f"{name} has {count} tokens" for name, count in manifest["files"].items())
    print(f"{own['out']}: {counts} ({manifest['dtype']}); a vocabulary of {manifest['vocabulary']}")
    if documents.note:
        print(documents.note)
    has_end = (tokenizer.eos_token_id, tokenizer.sep_token_id) != (None, None)
    if not begin_token and has_end and (prefix := find_prefix(tokenizer)):
        print(
            f"note: the tokenizer begins a text with {tokenizer.decode(prefix)}. "
            "To begin each document in the same way, add begin_token=true."
        )


def _count(name: str, text: str) -> int:
    if (count := parse_number(name, text, "1e7")) < 2 or count % 1:
        raise ValueError(f"{name}={text} is no whole number of at least 2. It counts tokens. Give {name}=1e7, say.")
    return int(count)


def _show(task: Task, out: str, split: str) -> None:
    is_lazy = supports(task, HasPartition) and isinstance(task.partition, LazyPartition)
    if (out or split) and is_lazy:
        raise ValueError("out=… or save=… with task=tokens. Its samples are never listed. Leave it out.")
    if (out or split) and not supports(task, HasPartition):
        raise ValueError(
            "out=… or save=…, and this task has no samples to split. Choose another task, or leave it out."
        )
    if out and Path(out).suffix not in (".png", ".svg", ".pdf"):
        raise ValueError(f"out={out}: a picture ends in .png, .svg or .pdf. Rename it.")
    print(report_of(task) or "this task has no report")
    print(f"{heterogeneity(task)}{', on one batch of each worker' * is_lazy}")
    if not supports(task, HasPartition):
        return
    if out:
        draw(task.partition).savefig(out, dpi=150)
        print(f"picture: {out}")
    if split:
        save(task.partition, split)
        print(f"split: {split}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda code, _: sys.exit(128 + code))  # so that unfinished files are removed
    sys.exit(main(sys.argv[1:]))
