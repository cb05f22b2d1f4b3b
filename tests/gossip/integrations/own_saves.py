"""A script's own code that writes a checkpoint sees the average, and leaves the training and its resumes as they were."""

import contextlib
import copy
from functools import partial

import torch
from torch import nn

import gossip
import graphs
from gossip.integrations.derived import tensors_in
from tests.gossip.integrations import reference as ref
from tests.gossip.integrations.callbacks import (
    DATA,
    STEPS,
    CopiesAverage,
    Net,
    PointsAtAverage,
    flat,
    lightning_module,
    sgd,
)

CHOCO = gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.3)
SAMPLES = [{"x": x, "labels": 0} for x in DATA]


class Script:
    """Notes each worker's weights after each step, and what its saving code sees."""

    def __init__(self, habit=CopiesAverage):
        self.habit = habit(Net())
        self.model = self.habit.model
        self.seen = []

    def after_step(self):
        self.habit.after_step()
        self.last_ema = [each.clone() for each in self.habit.ema]

    def look(self):
        self.seen.append((len(self.habit.steps), flat(self.model)))

    def look_at_state(self, optimizer):
        """The optimizer's state has the worker's own weights, and the model then has the average again."""
        state = optimizer.state_dict()
        self.look()
        own = self.habit.steps[-1][0]
        assert any((tensor == own).any() for tensor in tensors_in(state).values())

    @contextlib.contextmanager
    def moving_average(self):
        self.habit.swap_in()
        yield
        self.habit.after_validation()


def mean(own):
    return sum(gossip.connect().gather(own)) / ref.SIZE


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


def check_script(train, folder, algorithm, first_checkpoint, habit=CopiesAverage, **options):
    """Run the script beside a plain one, and resume it. Return it."""
    plain, script, resumed = Script(), Script(habit), Script(habit)
    train(plain, folder / "plain", algorithm, is_plain=True, **options)
    train(script, folder / "own", algorithm, **options)
    train(resumed, folder / "resumed", algorithm, resume=folder / "own" / first_checkpoint, **options)
    steps = script.habit.steps
    averages = [mean(own) for own in steps]
    assert ref.rank() or not torch.allclose(steps[STEPS - 1], averages[STEPS - 1])
    assert ref.rank() or {step for step, _ in script.seen} >= {STEPS, 2 * STEPS}
    for step, seen in script.seen:
        assert_close(seen, averages[step - 1])
    ref.assert_equal([steps, flat(script.model)], [plain.habit.steps, flat(plain.model)])
    ref.assert_equal([resumed.habit.steps, flat(resumed.model)], [steps[STEPS:], flat(script.model)])
    return script


def find_mean_moving_average(script):
    """Return the workers' mean of the moving average after the last step."""
    named = dict(zip(dict(script.model.named_parameters()), script.last_ema))
    return mean(nn.utils.parameters_to_vector(named[name] for name in sorted(named)))


# -- Lightning -------------------------------------------------------------------------------------------------------


def fit(script, folder, algorithm, is_plain=False, resume=None, saves="by epoch", swaps=False, ema=False):
    import lightning
    from lightning.pytorch import callbacks as stock

    from gossip.integrations.lightning import GossipStrategy

    class Steps(lightning.Callback):
        def on_train_batch_end(self, *_):
            script.after_step()

    class Module(lightning_module(script)):
        def on_save_checkpoint(self, checkpoint):
            if not (is_plain or swaps):
                script.look()
                if saves == "by epoch":
                    with self.trainer.optimizers[0].average_model():  # what a script did to get the average
                        script.look()

    class Looks(lightning.Callback):
        def on_save_checkpoint(self, *_):
            if not swaps:
                script.look()

    class Saves(stock.ModelCheckpoint):
        def _save_checkpoint(self, trainer, filepath):
            script.look()
            if trainer.is_global_zero and saves == "by step":
                script.look_at_state(trainer.optimizers[0])
                assert copy.deepcopy(self).on_train_epoch_end.__self__ is not self
            super()._save_checkpoint(trainer, filepath)
            if swaps:
                with script.moving_average():
                    super()._save_checkpoint(trainer, str(folder / "ema.ckpt"))
            script.look()

        def on_train_epoch_end(self, trainer, pl_module):
            super().on_train_epoch_end(trainer, pl_module)
            if trainer.is_global_zero:
                script.look()

    when = {
        "by epoch": {},
        "by step": {"every_n_train_steps": STEPS},
        "after validation": {"save_on_train_epoch_end": False},
    }
    saver = (stock.ModelCheckpoint if is_plain else Saves)(folder, "{step}", save_top_k=-1, **when[saves])
    lightning.Trainer(
        strategy=GossipStrategy(algorithm, graphs.path),
        accelerator="cpu",
        devices=ref.SIZE,
        max_epochs=2,
        callbacks=[
            Steps(),
            saver,
            *([] if is_plain else [Looks()]),
            *([stock.EMAWeightAveraging(decay=0.8)] if ema else []),
        ],
        num_sanity_val_steps=0,
        logger=False,
        use_distributed_sampler=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(
        Module(),
        ref.loader(DATA.view(-1, 2, 3)[ref.rank() :: ref.SIZE].flatten(0, 1)),
        ref.loader(DATA[:2]),
        ckpt_path=resume,
    )
    assert "on_train_epoch_end" not in vars(saver)


def check_lightning(folder, algorithm, habit=CopiesAverage, **options):
    script = check_script(fit, folder, algorithm, f"step={STEPS}.ckpt", habit, **options)
    if options.get("swaps"):
        stored = lightning_module(None).load_from_checkpoint(folder / "own" / "ema.ckpt")
        assert_close(flat(stored.net), find_mean_moving_average(script))


def check_hook_of_two_optimizers(folder):
    """Their averages share the buffers. A hook that needs the worker's own weights must leave the training as it was."""
    import lightning

    from gossip.integrations.lightning import GossipStrategy

    class Module(lightning.LightningModule):
        def __init__(self, hook):
            super().__init__()
            torch.manual_seed(0)
            self.net = nn.Sequential(nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)), nn.Linear(4, 1)).to(DATA)
            self.automatic_optimization = False
            self.hook = hook

        def configure_optimizers(self):
            return [torch.optim.SGD(part.parameters(), 0.1) for part in self.net]

        def training_step(self, x, _):
            self.zero_grad()
            self.manual_backward(self.net(x).square().mean())
            for optimizer in self.optimizers():
                optimizer.step()

        def on_save_checkpoint(self, checkpoint):
            self.hook(self, *self.trainer.optimizers)

    def measure(module, optimizer, _):
        average = copy.deepcopy(module.net.state_dict())
        assert optimizer.consensus_distance() > 0
        assert_close(module.net.state_dict(), average)

    def save(_, first, second):
        gossip.save(folder / "first.pt", first)
        gossip.save(folder / "second.pt", second)

    def save_second(_, first, second):
        gossip.save(folder / "alone.pt", second)

    def save_swapped(module, first, second):
        average = copy.deepcopy(module.net.state_dict())
        for p in module.net.parameters():
            p.data.mul_(0.5)
        swapped = copy.deepcopy(module.net.state_dict())
        gossip.save(folder / "swapped.pt", second)
        assert_close(module.net.state_dict(), swapped)
        module.net.load_state_dict(average)

    def fit_with(hook):
        module = Module(hook)
        lightning.Trainer(
            strategy=GossipStrategy(gossip.DPSGD(), graphs.path),
            accelerator="cpu",
            devices=ref.SIZE,
            max_epochs=2,
            callbacks=[lightning.pytorch.callbacks.ModelCheckpoint(folder / hook.__name__)],
            logger=False,
            use_distributed_sampler=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        ).fit(module, ref.loader(DATA.view(-1, 2, 3)[ref.rank() :: ref.SIZE].flatten(0, 1)))
        return module.net.state_dict()

    def rest(*_): ...

    plain = fit_with(rest)
    for hook in (save, save_second, save_swapped, measure):
        assert_close(fit_with(hook), plain)
    if ref.rank() == 0:
        files = [gossip.checkpoint.read(folder / f"{name}.pt") for name in ("second", "alone", "swapped")]
        states = [(file["leaves"]["x"], [worker["buffers"] for worker in file["workers"]]) for file in files]
        assert_close(states[1:], [states[0]] * 2)
        own_means = [buffers[0] for buffers in states[0][1]]
        assert not torch.equal(*own_means[:2])


def check_second_fit(folder):
    import lightning
    from lightning.pytorch.loggers.logger import DummyLogger

    from gossip.integrations.lightning import GossipStrategy

    steps = []

    class Logger(DummyLogger):
        def log_metrics(self, metrics, step):
            steps.extend([step] if "gossip/bytes" in metrics else [])

    trainer = lightning.Trainer(
        strategy=GossipStrategy(gossip.DPSGD(), graphs.path),
        accelerator="cpu",
        devices=ref.SIZE,
        logger=Logger(),
        log_every_n_steps=1,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = lightning_module(None)()
    for trainer.fit_loop.max_epochs in (1, 2):
        trainer.fit(module, ref.loader(DATA))
    assert steps == list(range(2 * STEPS))


# -- the Trainer -----------------------------------------------------------------------------------------------------


def make_arguments(folder, **more):
    import transformers

    options = {"num_train_epochs": 2, "per_device_train_batch_size": 2, "learning_rate": 0.1, "save_steps": STEPS}
    return transformers.TrainingArguments(folder, use_cpu=True, disable_tqdm=True, report_to="none", **options | more)


def train(script, folder, algorithm, is_plain=False, resume=None):
    import transformers

    from gossip.integrations.transformers import GossipTrainer

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            script.after_step()

    class Looks(transformers.TrainerCallback):
        def on_save(self, *_, **__):
            script.look_at_state(trainer.optimizer)
            trainer.save_model(folder / "by rank 0")

    class Saves(GossipTrainer):
        def save_model(self, output_dir=None, _internal_call=False):
            script.look()
            super().save_model(output_dir, _internal_call)
            if _internal_call:
                with script.moving_average():
                    super().save_model(folder / "ema")

        def _save_checkpoint(self, *args, **kwargs):
            if self.args.should_save:
                script.look_at_state(self.optimizer)
            super()._save_checkpoint(*args, **kwargs)
            script.look()

    trainer = (GossipTrainer if is_plain else Saves)(
        script.model,
        make_arguments(folder),
        train_dataset=SAMPLES,
        optimizers=(sgd(script.model), None),
        callbacks=[Steps(), *([] if is_plain or ref.rank() else [Looks()])],
        algorithm=algorithm,
        graph=graphs.path,
    )
    trainer.train(resume and str(resume))


def check_trainer(folder, algorithm, habit):
    from safetensors.torch import load_file

    script = check_script(train, folder, algorithm, f"checkpoint-{STEPS}", habit)
    stored = Net()
    stored.load_state_dict(load_file(folder / "own" / "ema" / "model.safetensors"))
    assert_close(flat(stored), find_mean_moving_average(script))


def check_later_trainers(folder):
    """The arguments are the user's again after each call, a second call gossips, and a plain Trainer has DDP."""
    import transformers

    from gossip.integrations.transformers import GossipTrainer

    class Own(GossipTrainer):
        def create_optimizer(self, *_):
            if self.optimizer is None:
                self.optimizer = sgd(self.model)
            return self.optimizer

        def compute_loss(self, *args, **kwargs):
            assert not self.args.average_tokens_across_devices
            return super().compute_loss(*args, **kwargs)

    args = make_arguments(folder, save_strategy="no", average_tokens_across_devices=True, logging_steps=1)
    options = {"train_dataset": SAMPLES, "eval_dataset": SAMPLES, "algorithm": gossip.DPSGD(), "graph": graphs.path}
    model, expected = Net(), Net()
    trainer = Own(model, args, **options)
    stock = GossipTrainer(expected, args, optimizers=(sgd(expected), None), **options)
    for call in ("train", "evaluate", "train"):
        for each in (trainer, stock):
            getattr(each, call)()
            assert each.args is args
            assert args.average_tokens_across_devices
            assert not isinstance(each.model_wrapped, nn.parallel.DistributedDataParallel)
        ref.assert_equal(flat(model), flat(expected))
    assert trainer.state.log_history[0]["gossip/consensus_distance"] > 0
    transformers.Trainer(model, args, train_dataset=SAMPLES).train()
    assert not torch.equal(flat(model), flat(expected))
    ref.assert_equal(gossip.connect().gather(flat(model)), [flat(model)] * ref.SIZE)


def check_export_in_half_precision(folder):
    """A cast to 16 bits and back must not make the worker go on from the average."""
    import transformers

    from gossip.integrations.transformers import GossipTrainer

    def train_with(dtype):
        class Exports(transformers.TrainerCallback):
            def on_save(self, *_, model, **__):
                model.to(dtype).to(DATA.dtype)

        model = Net().bfloat16().to(DATA.dtype)  # so that the casts leave the frozen weights as they are
        options = {"train_dataset": SAMPLES, "algorithm": gossip.DPSGD(), "graph": graphs.path}
        args = make_arguments(folder / str(dtype))
        GossipTrainer(model, args, optimizers=(sgd(model), None), callbacks=[Exports()], **options).train()
        return nn.utils.parameters_to_vector(model.parameters())

    plain = train_with(DATA.dtype)
    for dtype in (torch.half, torch.bfloat16):
        assert_close(train_with(dtype), plain)


def check_averaged_tokens(folder):
    """With labels of different lengths, only `average_tokens` makes an all-reduce equal to the default Trainer's DDP."""
    import transformers

    from gossip.integrations.transformers import GossipTrainer

    labels = [torch.cat([torch.full((1 + k % 3,), -100), tokens[1 + k % 3 :]]) for k, tokens in enumerate(ref.TOKENS)]
    samples = [{"input_ids": tokens, "labels": each} for tokens, each in zip(ref.TOKENS, labels)]

    def train_with(kind, **options):
        torch.manual_seed(0)
        sizes = {"vocab_size": 16, "n_positions": 5, "n_embd": 8, "n_layer": 1, "n_head": 2}
        config = transformers.GPT2Config(**sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
        model = transformers.GPT2LMHeadModel(config)
        args = make_arguments(folder, save_strategy="no", max_grad_norm=0, optim="sgd", num_train_epochs=1)
        kind(model, args, train_dataset=samples, **options).train()
        return nn.utils.parameters_to_vector(model.parameters())

    ddp = train_with(transformers.Trainer)
    for average_tokens in (False, True):
        options = {"algorithm": gossip.AllReduce(), "graph": graphs.complete, "average_tokens": average_tokens}
        assert torch.allclose(train_with(GossipTrainer, **options), ddp, rtol=0, atol=1e-6) == average_tokens


LIGHTNING = {
    "own saves by epoch, with a moving average": partial(check_lightning, algorithm=gossip.DPSGD(), ema=True),
    "own saves by step": partial(check_lightning, algorithm=CHOCO, saves="by step"),
    "own saves after validation": partial(check_lightning, algorithm=CHOCO, saves="after validation"),
    "a save of copied weights": partial(check_lightning, algorithm=CHOCO, swaps=True),
    "a save of swapped weights": partial(check_lightning, algorithm=CHOCO, habit=PointsAtAverage, swaps=True),
    "a hook of two optimizers": check_hook_of_two_optimizers,
    "a second fit": check_second_fit,
}
TRAINER = {
    "own saves": partial(check_trainer, algorithm=gossip.DPSGD(), habit=CopiesAverage),
    "own saves of swapped weights": partial(check_trainer, algorithm=CHOCO, habit=PointsAtAverage),
    "later trainers": check_later_trainers,
    "an export in half precision": check_export_in_half_precision,
    "averaged tokens": check_averaged_tokens,
}
