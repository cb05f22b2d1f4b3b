"""One differential test of Lightning, the Trainer and Accelerate with callbacks, stock ones and those that people write.

On the complete graph, D-PSGD with SGD equals the framework under DDP. On a path, all workers validate and end with the same
weights, the average, and a validation leaves the training as it would be without it.
"""

import copy
from typing import Any, NamedTuple

import torch
from torch import nn

import gossip
import graphs
from tests.gossip.integrations import reference as ref

EPOCHS, STEPS = 3, 2  # of each epoch
DATA = torch.randn(ref.SIZE * STEPS * 2, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.head = nn.Linear(3, 3).double(), nn.Linear(3, 3).double()
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        self.validated = []

    def forward(self, x, labels=None):
        if not self.training:
            self.validated.append(flat(self))
        hidden = self.backbone(x).tanh()
        return {"loss": (self.head(hidden) - x.flip(1) - 0.5 * self.teacher(hidden)).square().mean()}


def flat(model):
    return nn.utils.parameters_to_vector(p for _, p in sorted(model.named_parameters())).detach().clone()


def sgd(model):
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1, momentum=0.5)


class Habit:
    """A hand-written callback, in terms that each framework has. It notes the worker's model after each step."""

    lasting = False  # whether a validation is meant to change the training

    def __init__(self, model):
        self.model, self.steps, self.shown = model, [], []
        self.params = list(model.parameters())
        self.ema = [p.detach().clone() for p in self.params]

    def after_step(self):
        self.steps.append(flat(self.model))
        for average, p in zip(self.ema, self.params):
            average.lerp_(p.detach(), 0.3)

    def before_validation(self):
        self.swap_in()
        self.shown.append(flat(self.model))

    def swap_in(self): ...
    def after_validation(self): ...
    def at_end(self): ...


class CopiesAverage(Habit):
    def swap_in(self):
        self.own = copy.deepcopy(self.model.state_dict())
        self.at_end()

    def after_validation(self):
        self.model.load_state_dict(self.own)

    def at_end(self):
        for average, p in zip(self.ema, self.params):
            p.data.copy_(average)


class PointsAtAverage(Habit):
    def swap_in(self):
        for i, p in enumerate(self.params):
            p.data, self.ema[i] = self.ema[i], p.data

    after_validation = at_end = swap_in


class UpdatesTeacher(Habit):
    def after_step(self):
        for teacher, student in zip(self.model.teacher.parameters(), self.model.head.parameters()):
            teacher.data.lerp_(student.data, 0.5)
        super().after_step()


class ClipsWeights(Habit):
    def after_step(self):
        self.model.head.weight.data.clamp_(-0.3, 0.3)
        super().after_step()


class RollsBack(Habit):
    """Returns to the weights of the first validation after the second."""

    lasting, best = True, None

    def after_validation(self):
        if len(self.steps) == STEPS:
            self.best = copy.deepcopy(self.model.state_dict())
        elif len(self.steps) == 2 * STEPS:
            self.model.load_state_dict(self.best)


class Freezes(Habit):
    def after_step(self):
        super().after_step()
        self.model.backbone.requires_grad_(not STEPS <= len(self.steps) < 2 * STEPS)


HABITS = {
    kind.__name__: kind for kind in (CopiesAverage, PointsAtAverage, UpdatesTeacher, ClipsWeights, RollsBack, Freezes)
}


class Run(NamedTuple):
    habit: Habit
    folder: Any
    gossip: tuple | None  # the algorithm, the graph and the options; None for DDP
    validates: bool = True
    variant: str = ""  # the hooks that the habit uses, or a stock callback
    resume: Any = None


def lightning_module(run):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net() if run is None else run.habit.model

        backbone = property(lambda self: self.net.backbone)

        def training_step(self, x):
            return self.net(x)["loss"]

        def validation_step(self, x):
            self.log("loss", self.net(x)["loss"], sync_dist=True)

        def configure_optimizers(self):
            return sgd(self)

    return Module


def under_lightning(run):
    import lightning
    from lightning.pytorch import callbacks as stock
    from lightning.pytorch.strategies import DDPStrategy

    from gossip.integrations.lightning import GossipStrategy

    class ThawingDDP(DDPStrategy):
        def configure_ddp(self):  # DDP never averages the gradients of what is frozen now
            backbone, trained = run.habit.model.backbone, run.habit.model.backbone.weight.requires_grad
            backbone.requires_grad_(True)
            super().configure_ddp()
            backbone.requires_grad_(trained)

    habit, scope = run.habit, "validation_epoch" if run.variant == "epoch hooks" else "validation"
    hooks = {
        "on_train_batch_end": lambda *_: habit.after_step(),
        f"on_{scope}_start": lambda *_: habit.before_validation(),
        f"on_{scope}_end": lambda *_: habit.after_validation(),
        "on_train_end": lambda *_: habit.at_end(),
    }
    made = {
        "EMAWeightAveraging": lambda: stock.EMAWeightAveraging(decay=0.8),
        "StochasticWeightAveraging": lambda: stock.StochasticWeightAveraging(0.05, swa_epoch_start=1),
        "BackboneFinetuning": lambda: stock.BackboneFinetuning(unfreeze_backbone_at_epoch=1),
        # Under DDP, the lottery ticket's stored weights become the parameter's memory, and are trained by mistake.
        "ModelPruning": lambda: stock.ModelPruning(
            "l1_unstructured", [(habit.model.head, "weight")], amount=0.2, use_lottery_ticket_hypothesis=False
        ),
        "EarlyStopping": lambda: stock.EarlyStopping("loss", min_delta=9, patience=1, strict=False),
    }
    callbacks = [
        type("Own", (lightning.Callback,), hooks)(),
        stock.ModelCheckpoint(run.folder, "{epoch}", save_top_k=-1),
    ]
    lightning.Trainer(
        strategy=GossipStrategy(*run.gossip[:2], **run.gossip[2])
        if run.gossip
        else ThawingDDP(find_unused_parameters=True),
        accelerator="cpu",
        devices=ref.SIZE,
        max_epochs=EPOCHS,
        callbacks=callbacks + ([made[run.variant]()] if run.variant in made else []),
        limit_val_batches=int(run.validates),
        num_sanity_val_steps=0,
        logger=False,
        use_distributed_sampler=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(
        lightning_module(run)(),
        ref.loader(DATA.view(-1, 2, 3)[ref.rank() :: ref.SIZE].flatten(0, 1)),
        ref.loader(DATA[:2]),
        ckpt_path=run.resume,
    )


def under_trainer(run):
    import transformers

    from gossip.integrations.transformers import GossipTrainer

    class Own(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            habit.after_step()
            if control.should_evaluate:
                habit.before_validation()

        def on_evaluate(self, *_, **__):
            habit.after_validation()

        def on_train_end(self, *_, **__):
            habit.at_end()

    habit, stops = run.habit, run.variant == "EarlyStopping" and run.validates
    args = transformers.TrainingArguments(
        run.folder,
        use_cpu=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=2,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        eval_strategy="steps" if run.validates else "no",
        eval_steps=STEPS,
        save_steps=STEPS,
        ddp_find_unused_parameters=True,
        disable_tqdm=True,
        report_to="none",
        **({"load_best_model_at_end": True, "metric_for_best_model": "loss"} if stops else {}),
    )
    samples = [{"x": x, "labels": 0} for x in DATA]
    options = dict(zip(("algorithm", "graph", "options"), run.gossip or ()))
    (GossipTrainer if run.gossip else transformers.Trainer)(
        habit.model,
        args,
        train_dataset=samples,
        eval_dataset=samples[: ref.SIZE],
        optimizers=(sgd(habit.model), None),
        callbacks=[Own(), *([transformers.EarlyStoppingCallback(1, 9)] if stops else [])],
        **options,
    ).train(run.resume and str(run.resume))


def under_accelerate(run):
    from accelerate import Accelerator

    from gossip.integrations.accelerate import prepare

    from accelerate.utils import DistributedDataParallelKwargs  # isort: skip

    accelerator = Accelerator(cpu=True, kwargs_handlers=[DistributedDataParallelKwargs(find_unused_parameters=True)])
    habit, parts = run.habit, (run.habit.model, sgd(run.habit.model))
    if run.gossip:
        model, optimizer, loader = prepare(accelerator, *parts, *run.gossip[:2], ref.loader(DATA), **run.gossip[2])
    else:
        model, optimizer, loader = accelerator.prepare(*parts, ref.loader(DATA))
    if run.resume:
        accelerator.load_state(run.resume)
    for epoch in range(bool(run.resume), EPOCHS):
        for x in loader:
            optimizer.zero_grad()
            accelerator.backward(model.train()(x)["loss"])
            optimizer.step()
            habit.after_step()
        if run.validates:
            habit.before_validation()
            with torch.no_grad(), optimizer.average_model() if run.gossip else torch.no_grad():
                habit.model.eval()(DATA[:2])
            habit.after_validation()
        accelerator.save_state(run.folder / f"epoch-{epoch}")
    if run.gossip:
        optimizer.finish()
    habit.at_end()
    if run.gossip:
        optimizer.finish()


FRAMEWORKS = {  # → how it trains, and its checkpoint after the first epoch
    "lightning": (under_lightning, "epoch=0.ckpt"),
    "trainer": (under_trainer, f"checkpoint-{STEPS}"),
    "accelerate": (under_accelerate, "epoch-0"),
}
STOCK = ["EMAWeightAveraging", "StochasticWeightAveraging", "BackboneFinetuning", "ModelPruning", "EarlyStopping"]
NAMES = [
    *(f"{framework}/{habit}/" for framework in FRAMEWORKS for habit in HABITS),
    *(f"lightning/{habit}/epoch hooks" for habit in ("CopiesAverage", "PointsAtAverage", "RollsBack")),
    *(f"lightning//{callback}" for callback in STOCK),
    "trainer//EarlyStopping",
]


def check(name, folder):
    """`name` is framework/habit/variant."""
    framework, kind, variant = name.split("/")
    train, first_checkpoint = FRAMEWORKS[framework]

    def trained(label, gossip, validates=True, resume=None):
        habit = HABITS.get(kind, Habit)(Net())
        train(Run(habit, folder / label, gossip, validates, variant, resume))
        return habit

    def assert_close(found, expected):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)

    ddp, complete = trained("ddp", None), trained("complete", (gossip.DPSGD(), graphs.complete, {}))
    assert len(ddp.model.validated) == EPOCHS - (variant == "EarlyStopping")
    assert_close(*([run.steps, run.model.validated, flat(run.model)] for run in (complete, ddp)))

    transport = gossip.connect()
    for label, algorithm, options in (("dpsgd", gossip.DPSGD(), {}), ("diloco", gossip.DiLoCo(), {"local_steps": 4})):
        method = algorithm, graphs.path, options
        run = trained(label, method)
        assert not torch.equal(*transport.gather(run.steps[0])[::2])
        for same in (*run.model.validated, flat(run.model)):
            ref.assert_equal(transport.gather(same), [same] * ref.SIZE)
        if variant != "EMAWeightAveraging":
            assert_close(run.model.validated, [sum(transport.gather(own)) / ref.SIZE for own in run.shown])
        # torch prunes by the weights of the last forward pass, which may be that of a validation
        if not run.lasting and variant not in ("EarlyStopping", "ModelPruning"):
            without = trained("without", method, validates=False)
            ref.assert_equal(run.steps, without.steps)
            assert_close(flat(run.model), flat(without.model))
        if kind == "UpdatesTeacher" or variant in ("EMAWeightAveraging", "BackboneFinetuning"):
            resumed = trained("resumed", method, resume=folder / label / first_checkpoint)
            ref.assert_equal([resumed.steps, flat(resumed.model)], [run.steps[STEPS:], flat(run.model)])
        if variant == "EMAWeightAveraging":
            stored = lightning_module(None).load_from_checkpoint(folder / label / f"epoch={EPOCHS - 1}.ckpt")
            assert_close([flat(stored.net), run.model.validated[-1]], [flat(run.model)] * 2)
