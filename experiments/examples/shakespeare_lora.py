"""Compares DDP with three gossip methods in the Trainer, on distilgpt2 with LoRA and Shakespeare's plays split by role.

    torchrun --nproc-per-node 4 -m experiments.examples.shakespeare_lora runs/lora --steps 48

Each worker has two of the eight longest roles, and a step of AdamW reads one passage of 64 tokens. LoRA has rank 8. The loss is
that of the averaged model on 32 held-out passages of all roles, in nats per token. Bytes and seconds leave out evaluation and
logging.

It needs `pip install '.[transformers]'` and `make data`. Each method leaves a record for `gossip-sgd compare runs/lora`.
"""

import argparse
import random
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Any

import peft
import torch
import transformers

import gossip
import graphs
from experiments.data.tasks import shakespeare
from experiments.record import metrics, writing
from gossip.integrations.transformers import GossipTrainer

MODEL = "distilbert/distilgpt2"
LENGTH = 64  # tokens per passage
HELD_OUT = 32  # evaluation passages of all workers together
EVERY = 12  # steps between evaluations, and DiLoCo's local steps
METHODS: dict[str, Any] = {
    "DDP": transformers.Trainer,
    "one-peer D-PSGD": partial(GossipTrainer, algorithm=gossip.DPSGD(), graph=graphs.one_peer_exponential),
    "CHOCO, sign": partial(
        GossipTrainer, algorithm=gossip.Choco(compressor=gossip.Sign(), gamma=0.45), graph=graphs.ring
    ),
    "DiLoCo": partial(GossipTrainer, algorithm=gossip.DiLoCo(), graph=graphs.complete, options={"local_steps": EVERY}),
}
Samples = list[dict[str, list[int]]]


def passages(workers: int, steps: int) -> tuple[Samples, Samples]:
    """Return training and held-out passages of the longest roles, with two roles per worker.

    The training passages are interleaved, because the Trainer distributes them to the workers in turn.
    """
    speeches = defaultdict(list)
    for file in sorted(shakespeare.folder().rglob("*.md")):
        for role, speech in shakespeare.speeches(file.read_text(encoding="utf-8")):
            speeches[file, role].append(speech)
    roles = sorted(("\n\n".join(parts) for parts in speeches.values()), key=lambda text: -len(text))[: 2 * workers]
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(MODEL)
    held = -(-HELD_OUT // workers)
    shards = []
    for worker in range(workers):
        tokens = tokenizer("\n\n".join(roles[worker::workers]), verbose=False).input_ids
        chunks = [tokens[start : start + LENGTH] for start in range(0, len(tokens) - LENGTH, LENGTH)]
        random.Random(worker).shuffle(chunks)
        # The first token is never predicted. With a label there, the Trainer would divide GPT-2's loss by one token too many.
        shards.append([{"input_ids": ids, "labels": [-100, *ids[1:]]} for ids in chunks])
    train = [shard[held + step % (len(shard) - held)] for step in range(steps) for shard in shards]
    return train, [sample for shard in shards for sample in shard[:held]]


class Curve(transformers.TrainerCallback):
    """Records the held-out loss against the payload sent and the training time. DDP's payload is that of a ring all-reduce."""

    def __init__(self) -> None:
        self.rows: list[dict[str, float]] = []
        self.seconds = self.begun = self.sent = 0.0

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.begun = time.perf_counter()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.seconds += time.perf_counter() - self.begun

    def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        logs = kwargs["logs"]
        n = args.world_size
        if "loss" in logs:
            size = sum(p.nbytes for p in kwargs["model"].parameters() if p.requires_grad)
            self.sent = logs.get("gossip/bytes", state.global_step * size * 2 * (n - 1) / n)
        if "eval_loss" in logs:
            axes = metrics.make_axes(state.global_step, 8 * self.sent, self.seconds)
            self.rows.append(axes | {"eval/average/loss": logs["eval_loss"]})


def train(method: str, folder: Path, steps: int) -> None:
    """Train with one of `METHODS`. Rank 0 writes the run's record."""
    args = transformers.TrainingArguments(
        str(folder),
        use_cpu=not torch.accelerator.is_available(),
        max_steps=steps,
        learning_rate=3e-3,
        per_device_train_batch_size=1,
        train_sampling_strategy="sequential",
        eval_strategy="steps",
        eval_on_start=True,
        logging_steps=EVERY,
        save_strategy="no",
        ddp_find_unused_parameters=False,
        report_to="none",
    )
    transformers.set_seed(args.seed)
    lora = peft.LoraConfig(r=8, task_type="CAUSAL_LM", fan_in_fan_out=True)
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(MODEL), lora)
    # All ranks have built the same model, so its 328 MB of frozen weights need not cross the links.
    frozen = [name for name, p in model.named_parameters() if not p.requires_grad]
    vars(model)["_ddp_params_and_buffers_to_ignore"] = frozen
    samples, held_out = passages(args.world_size, steps)
    curve = Curve()
    METHODS[method](model, args, train_dataset=samples, eval_dataset=held_out, callbacks=[curve]).train()
    if args.process_index == 0:
        header = writing.make_header({"algorithm": method, "n": args.world_size, "seed": args.seed})
        with writing.Writer(folder, header, steps) as writer:
            for row in curve.rows:
                writer.log(row)


def main() -> None:
    """Run all methods."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--steps", type=int, default=48)
    options = parser.parse_args()
    for number in range(len(METHODS)):
        writing.refuse_former(options.folder / str(number))
    for number, method in enumerate(METHODS):
        train(method, options.folder / str(number), options.steps)
    gossip.disconnect()


if __name__ == "__main__":
    main()
