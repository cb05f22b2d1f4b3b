"""A training script for each framework, which always resumes. `preemptions.py` starts it with torchrun and sends the signals.

Its arguments are the framework, the method, the run's folder and its number of steps. Each rank logs its batches in that folder.
"""

import os
import signal
import sys
import time
import warnings
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import gossip
import graphs
from gossip.membership import sigterm
from tests.support import until

SIZE = 4
SLOW_RANK = 2
SLOW_SECONDS = 0.02  # for each batch
ACCUMULATION = 2
EPOCH_STEPS = 7
METHODS = {
    "local": (gossip.DPSGD(), {"local_steps": 5}),
    "choco": (gossip.Choco(compressor=gossip.TopK(0.3), gamma=0.4), {}),
    "adpsgd": (gossip.ADPSGD(), {}),
}
SAMPLES = torch.randn(EPOCH_STEPS * ACCUMULATION * SIZE, 6, generator=torch.Generator().manual_seed(0))


def get_rank():
    return int(os.environ["RANK"])


class Model(torch.nn.Module):
    """Its entry `counts[r]` falls by the same amount in each batch of rank r, so that the average shows a lost step."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(6))
        self.counts = torch.nn.Parameter(torch.zeros(SIZE))

    def make_optimizer(self):
        groups = [{"params": [self.weight], "momentum": 0.9}, {"params": [self.counts], "lr": SIZE * ACCUMULATION}]
        return torch.optim.SGD(groups, lr=1e-3)

    def forward(self, x):
        if self.training:
            with Path(f"batches-{get_rank()}").open("a") as file:
                file.write(".")
        if get_rank() == SLOW_RANK:
            time.sleep(SLOW_SECONDS)
        return {"loss": (self.weight - x).square().mean() + self.counts[get_rank()]}


def in_trainer(model, algorithm, options, steps):
    from transformers import TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    from gossip.integrations.transformers import GossipTrainer

    args = TrainingArguments(
        ".",
        use_cpu=True,
        max_steps=steps,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=ACCUMULATION,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        enable_jit_checkpoint=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = GossipTrainer(
        model,
        args,
        train_dataset=[{"x": x} for x in SAMPLES],
        optimizers=(model.make_optimizer(), None),
        algorithm=algorithm,
        graph=graphs.ring,
        options=options,
    )
    return trainer.train(get_last_checkpoint(".")).global_step == steps


def in_accelerate(model, algorithm, options, steps):
    from accelerate import Accelerator

    from gossip.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    model, optimizer = prepare(accelerator, model, model.make_optimizer(), algorithm, graphs.ring, **options)
    if saved := sorted(Path().glob("state-*")):
        accelerator.load_state(saved[-1])
    batches = SAMPLES[get_rank() :: SIZE].split(ACCUMULATION)
    while optimizer.mean_steps < steps:
        for _ in optimizer.until(min(steps, optimizer.mean_steps + EPOCH_STEPS)):
            for x in batches[optimizer.optimizer.steps % EPOCH_STEPS]:
                with accelerator.accumulate(model):
                    accelerator.backward(model(x)["loss"])
                    optimizer.step()
                    optimizer.zero_grad()
                if optimizer.preempted():
                    accelerator.save_state(f"state-{optimizer.mean_steps:05}")
        with optimizer.average_model():
            accelerator.gather(model.weight.detach())
    optimizer.finish()
    return True


def in_lightning(model, algorithm, options, steps, has_slurm=False):
    import lightning
    from lightning.pytorch.callbacks import OnExceptionCheckpoint
    from lightning.pytorch.plugins.environments import SLURMEnvironment

    from gossip.integrations.lightning import GossipStrategy

    class Module(lightning.LightningModule):
        def training_step(self, batch, index):
            # The index chooses the sample, as Lightning restarts a plain loader when it resumes.
            return self.model(SAMPLES[index * SIZE + get_rank()])

        def validation_step(self, batch):
            self.log("loss", self.model(batch)["loss"], sync_dist=True)

        def configure_optimizers(self):
            return model.make_optimizer()

    module = Module()
    module.model = model
    trainer = lightning.Trainer(
        strategy=GossipStrategy(algorithm, graphs.ring, **options),
        accelerator="cpu",
        devices=SIZE,
        max_epochs=steps // EPOCH_STEPS,
        accumulate_grad_batches=ACCUMULATION,
        plugins=[SLURMEnvironment()] if has_slurm else [],
        callbacks=[] if has_slurm else [OnExceptionCheckpoint(".")],
        enable_checkpointing=not has_slurm,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(SAMPLES), DataLoader(SAMPLES[: 3 * SIZE]))
    return True


def in_slurm(*args):
    """Run Lightning with Slurm's variables. The only `scontrol` on the path is the mock in the run's folder."""
    os.environ.update(PATH=str(Path.cwd()), SLURM_JOB_ID="1", SLURM_JOB_NAME="job", SLURM_NODELIST="127.0.0.1")
    os.environ.update(SLURM_NTASKS=str(SIZE), SLURM_NTASKS_PER_NODE=str(SIZE), SLURM_NODEID="0")
    os.environ.update(SLURM_PROCID=str(get_rank()), SLURM_LOCALID=str(get_rank()))
    return in_lightning(*args, has_slurm=True)


FRAMEWORKS = {"trainer": in_trainer, "accelerate": in_accelerate, "lightning": in_lightning, "slurm": in_slurm}


def main(framework, method, folder, steps):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A forked rank has inherited torchrun's handler.
    warnings.simplefilter("ignore")
    sigterm.CHECK_EVERY = 0.15  # so that a short run has room for many signals
    os.chdir(folder)
    Path(f"pid-{get_rank()}").write_text(str(os.getpid()))
    # A connection makes torchrun's store take the lock of libc's resolver. A rank that is forked meanwhile would never get it.
    until(lambda: all(Path(f"pid-{rank}").exists() for rank in range(SIZE)))
    model = Model()
    ending = "returned"
    try:
        if FRAMEWORKS[framework](model, *METHODS[method], int(steps)):
            torch.save(model.state_dict(), f"final-{get_rank()}")
        gossip.disconnect()
    except SystemExit as error:
        ending = f"{type(error).__name__}({error.code})"
    Path(f"ending-{get_rank()}").write_text(ending)
    if not Path(f"final-{get_rank()}").exists():
        sys.exit(1)  # A forked rank that succeeds waits for torchrun, which no longer listens.


if __name__ == "__main__":
    main(*sys.argv[1:])
