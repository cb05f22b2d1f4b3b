"""Saves that meet a script's own hooks, ranks at different places, or the remains of a failed save. All ranks run each check."""

import logging
import signal
import time
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader

import gossip
import graphs
from gossip.membership.sigterm import SignalPoll
from gossip.network.transports.transport import OutOfStep
from tests.gossip.integrations import reference as ref
from tests.support import until

LOCAL = {"local_steps": 100}


class Drift(torch.nn.Module):
    """A step adds the rank to the weight, and so 1 to the average of three ranks."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.sgd = torch.optim.SGD(self.parameters(), lr=1.0)

    def forward(self, x=None):
        return {"loss": -ref.rank() * self.weight.sum()}


def take_step(model, optimizer):
    model()["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()


def check_own_hooks(folder, hooks_first):
    from accelerate import Accelerator

    from gossip.integrations.accelerate import prepare

    def write(models, weights, path):
        assert optimizer.metrics()["gossip/consensus_distance"] > 0
        saved.extend([models[0].weight.item(), weights.pop()["weight"].item()])

    def read(models, path):
        models.pop().load_state_dict({"weight": torch.tensor(saved[:1])})

    def register():
        accelerator.register_save_state_pre_hook(write)
        accelerator.register_load_state_pre_hook(read)

    accelerator = Accelerator(cpu=True)
    model = Drift()
    saved = []
    if hooks_first:
        register()
    _, optimizer = prepare(accelerator, model, model.sgd, gossip.DPSGD(), graphs.path, **LOCAL)
    if not hooks_first:
        register()
    take_step(model, optimizer)
    accelerator.save_state(folder)
    assert (saved, model.weight.item()) == ([1, 1], ref.rank())
    with accelerator.register_save_state_pre_hook(lambda *_: 1 / 0), pytest.raises(ZeroDivisionError):
        accelerator.save_state(folder)
    take_step(model, optimizer)
    assert model.weight.item() == 2 * ref.rank()
    accelerator.wait_for_everyone()
    accelerator.load_state(folder)
    assert model.weight.item() == ref.rank()

    if ref.rank() == 0:
        take_step(model, optimizer)
    with pytest.raises(ValueError, match=r"taken \[2, 1, 1\] steps"):
        accelerator.save_state(folder / "apart")
    assert not (folder / "apart").exists()


def check_calls_in_hook(folder, algorithm):
    from accelerate import Accelerator

    from gossip.integrations.accelerate import prepare

    def hook(*_):
        shown = model.weight.item()
        if ref.rank() == 0:
            with optimizer.average_model(), pytest.raises(RuntimeError, match="inside average_model"):
                gossip.save(folder / "own.pt", optimizer.optimizer)
        for each in (optimizer, optimizer.optimizer):
            model.weight.data.fill_(10 + ref.rank())
            with each.average_model():
                assert model.weight.item() == 11
            assert model.weight.item() == 10 + ref.rank()
        gossip.save(folder / "swapped.pt", optimizer.optimizer)
        assert model.weight.item() == 10 + ref.rank()
        model.load_state_dict({"weight": torch.tensor([shown + ref.rank()])})  # Rank 0's values are the average's.
        with optimizer.average_model():
            assert model.weight.item() == shown + 1
        model.weight.data.fill_(shown)
        gossip.save(folder / "own.pt", optimizer.optimizer)

    accelerator = Accelerator(cpu=True)
    model = Drift()
    _, optimizer = prepare(accelerator, model, model.sgd, algorithm, graphs.path, **LOCAL)
    accelerator.register_save_state_pre_hook(hook)
    for step in range(2):
        accelerator.save_state(folder)
        assert model.weight.item() == step * ref.rank()
        take_step(model, optimizer)
    for name in ("own.pt", "swapped.pt"):
        gossip.load(folder / name, optimizer.optimizer)
        assert model.weight.item() == ref.rank()
        take_step(model, optimizer)
    optimizer.finish()


def check_hook_before_first_step(folder):
    from accelerate import Accelerator

    from gossip.integrations.accelerate import prepare

    def train(has_hook):
        def hook(*_):
            model.load_state_dict({"weight": torch.full((1, 4), 10.0 + ref.rank())})
            with optimizer.average_model():
                assert model.weight.tolist() == [[11] * 4]

        accelerator = Accelerator(cpu=True)
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1, bias=False)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        choco = gossip.Choco(compressor=gossip.TopK(ratio=0.5), gamma=0.5)
        _, optimizer = prepare(accelerator, model, sgd, choco, graphs.path)
        if has_hook:
            accelerator.register_save_state_pre_hook(hook)
        accelerator.save_state(folder)
        for _ in range(2):
            model(torch.arange(4.0) * ref.rank()).backward()
            optimizer.step()
        weights = model.weight.tolist()
        optimizer.finish()
        return weights

    assert train(has_hook=True) == train(has_hook=False)


def check_live_save_in_loop(folder):
    from accelerate import Accelerator

    from gossip.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True)
    model = Drift()
    _, optimizer = prepare(accelerator, model, model.sgd, gossip.ADPSGD(), graphs.path)
    loop = optimizer.until(5)
    next(loop)
    take_step(model, optimizer)
    accelerator.save_state(folder / "all")
    if ref.rank() == 0:
        with pytest.raises(OutOfStep, match="Save between shorter loops"):
            accelerator.save_state(folder / "alone")
        assert [each.name for each in folder.iterdir()] == ["all"]
    else:
        loop.close()
        with pytest.raises(OutOfStep, match="rank 0 is at a save_state"), optimizer.average_model():
            pass
    loop.close()
    optimizer.finish()


def check_incomplete_folder(folder):
    from transformers import TrainingArguments

    from gossip.integrations.transformers import GossipTrainer

    def train(steps, resume):
        plain = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "report_to": "none", "disable_tqdm": True}
        args = TrainingArguments(folder, use_cpu=True, max_steps=steps, enable_jit_checkpoint=True, **plain)
        model = Drift()
        calls = []
        model.register_forward_hook(lambda *_: calls.append(None))
        method = {"algorithm": gossip.DPSGD(), "graph": graphs.path, "optimizers": (model.sgd, None)}
        GossipTrainer(model, args, train_dataset=[{"x": 0}] * 99, **method).train(resume_from_checkpoint=resume)
        assert (len(calls), model.weight.item()) == (1, pytest.approx(steps))

    handler = signal.getsignal(signal.SIGTERM)
    train(1, None)
    (folder / "checkpoint-10").mkdir(exist_ok=True)
    train(2, True)
    (folder / "checkpoint-10" / "trainer_state.json").write_text("{")
    train(3, str(folder / "checkpoint-10"))
    assert signal.getsignal(signal.SIGTERM) == handler


def check_sigterm_with_saves_by_epoch(folder):
    from transformers import TrainerCallback, TrainingArguments

    from gossip.integrations.transformers import GossipTrainer

    class Noisy(Drift):
        def forward(self, labels):
            return {"loss": super().forward()["loss"] * torch.rand(())}

    def train(name, stop=None, resume=None):
        class Preempt(TrainerCallback):
            def on_step_begin(self, args, state, control, **kwargs):
                if state.global_step + 1 == stop and ref.rank() == 1:
                    signal.raise_signal(signal.SIGTERM)

        options = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
        options |= {"report_to": "none", "disable_tqdm": True, "enable_jit_checkpoint": True}
        args = TrainingArguments(folder / name, use_cpu=True, num_train_epochs=2, **options)
        model = Noisy()
        data = [{"labels": 0}] * 3 * 8 * ref.SIZE
        method = {"algorithm": gossip.DPSGD(), "graph": graphs.path, "optimizers": (model.sgd, None)}
        trainer = GossipTrainer(model, args, train_dataset=data, eval_dataset=data, callbacks=[Preempt], **method)
        with mock.patch.object(trainer, "save_model", wraps=trainer.save_model) as save:
            trainer.train(resume)
        losses = {row["step"]: row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row}
        return save.call_count, losses, model.weight.item()

    unbroken = train("unbroken")
    with mock.patch("gossip.membership.sigterm.CHECK_EVERY", 0):
        assert train("within", stop=2)[:2] == (1, {})
        assert list(train("at the end", stop=3)[1]) == [3]
    for name in ("within", "at the end"):
        assert train(name, resume=True)[1:] == unbroken[1:], name


def fit(folder, callbacks=(), path=None, batches=3, **options):
    """Train for two epochs, and return the trainer and the final weight."""
    import lightning

    from gossip.integrations.lightning import GossipStrategy

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model()

        def validation_step(self, batch):
            pass

        def configure_optimizers(self):
            return self.model.sgd

    module = Module()
    module.model = Drift()
    trainer = lightning.Trainer(
        strategy=GossipStrategy(gossip.DPSGD(), graphs.path, **LOCAL),
        accelerator="cpu",
        devices=ref.SIZE,
        max_epochs=2,
        num_sanity_val_steps=0,
        default_root_dir=folder,
        callbacks=list(callbacks),
        **options,
        **dict.fromkeys(["logger", "enable_progress_bar", "enable_model_summary"], False),
    )
    trainer.fit(module, DataLoader(range(batches * ref.SIZE)), DataLoader(range(3 * ref.SIZE)), ckpt_path=path)
    return trainer, module.model.weight.item()


def check_finished_fit(folder):
    trainer, weight = fit(folder)
    trainer, restarted = fit(folder, path=trainer.checkpoint_callback.best_model_path)
    assert weight == restarted == 6

    drafts = []
    with mock.patch("os.fsync", side_effect=lambda _: drafts.extend(each.name for each in folder.glob("*.part"))):
        trainer.save_checkpoint(folder / "hpc_ckpt_1.ckpt")
    assert (folder / "hpc_ckpt_1.ckpt").exists()
    assert ref.rank() or (drafts and "hpc_ckpt_" not in "".join(drafts))

    for _ in range(1 + ref.rank()):
        take_step(trainer.lightning_module.model, trainer.optimizers[0])
    with pytest.raises(ValueError, match=r"taken \[7, 8, 9\] steps"):
        trainer.save_checkpoint(folder / "apart.ckpt")


def check_sigterm_at_one_rank(folder):
    from lightning.pytorch.callbacks import LambdaCallback, OnExceptionCheckpoint

    def send(*_):
        if ref.rank() == 1:
            signal.raise_signal(signal.SIGTERM)

    handler = signal.getsignal(signal.SIGTERM)
    for hook, step in {"on_before_backward": 1, "on_validation_start": 3, "on_validation_end": 3}.items():
        saver = OnExceptionCheckpoint(folder / hook)
        with mock.patch("gossip.integrations._saving.FAILURE_PATIENCE", 0), pytest.raises(SystemExit):
            fit(folder / hook, [LambdaCallback(**{hook: send}), saver])
        assert torch.load(saver.ckpt_path)["global_step"] == step
        assert fit(folder / hook, path=saver.ckpt_path)[1] == 6, hook
    assert signal.getsignal(signal.SIGTERM) == handler


def check_errors(folder):
    from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, OnExceptionCheckpoint

    def fail(trainer, *_):
        if trainer.global_step == 1:
            until(lambda: ref.rank() == 0 or mark.exists())
            raise ValueError("a damaged sample")

    handler = signal.getsignal(signal.SIGTERM)
    failing = LambdaCallback(on_before_backward=fail)
    folder.mkdir(exist_ok=True)
    for number, saver in enumerate([OnExceptionCheckpoint(folder), ModelCheckpoint(folder, save_on_exception=True)]):
        mark = folder / f"rank 0 has left fit {number}"
        with mock.patch("gossip.integrations._saving.FAILURE_PATIENCE", 0), pytest.raises(ValueError, match="damaged"):
            fit(folder, [failing, saver])
        mark.touch()
        assert not list(folder.glob("*.ckpt"))
        signal.signal(signal.SIGTERM, handler)

    mark = folder / "rank 0 has logged its error"
    saver = OnExceptionCheckpoint(folder)
    with (
        mock.patch("gossip.integrations._saving.FAILURE_PATIENCE", 1),
        mock.patch.object(logging.getLogger("gossip"), "error", side_effect=lambda *_, **__: mark.touch()) as log,
        pytest.raises(ValueError, match="damaged") as raised,
    ):
        fit(folder, [failing, saver])
    assert log.call_args.kwargs["exc_info"] is raised.value
    assert torch.load(saver.ckpt_path)["state_dict"]["model.weight"] == 1


def check_default_action_stays(folder):
    from lightning.pytorch.callbacks import LambdaCallback

    handlers = set()
    callback = LambdaCallback(
        on_train_start=lambda *_: signal.signal(signal.SIGTERM, signal.SIG_DFL),
        on_before_backward=lambda *_: handlers.add(signal.getsignal(signal.SIGTERM)),
    )
    fit(folder, [callback])
    assert handlers == {signal.SIG_DFL}


def check_uneven_data(folder):
    with mock.patch("gossip.membership.sigterm.CHECK_EVERY", 0):
        _, weight = fit(folder, batches=3 + ref.rank(), max_steps=3, limit_val_batches=0)
    assert weight == 3


def check_polls_are_rare(folder):
    with (
        mock.patch("gossip.membership.sigterm.time", mock.Mock(time, monotonic=lambda: 0.0)),
        mock.patch.object(SignalPoll, "count", autospec=True, side_effect=SignalPoll.count) as count,
    ):
        fit(folder, batches=30)
    assert 0 < count.call_count < 20


ACCELERATE = {
    "hooks before prepare": lambda folder: check_own_hooks(folder, hooks_first=True),
    "hooks after prepare": lambda folder: check_own_hooks(folder, hooks_first=False),
    "calls in a hook": lambda folder: check_calls_in_hook(folder, gossip.DPSGD()),
    "calls in a live hook": lambda folder: check_calls_in_hook(folder, gossip.ADPSGD()),
    "hook before the first step": check_hook_before_first_step,
    "live save in the loop": check_live_save_in_loop,
}
TRAINER = {
    "incomplete folder": check_incomplete_folder,
    "SIGTERM with saves by epoch": check_sigterm_with_saves_by_epoch,
}
LIGHTNING = {
    "finished fit": check_finished_fit,
    "SIGTERM at one rank": check_sigterm_at_one_rank,
    "errors at one rank and at all": check_errors,
    "default action stays": check_default_action_stays,
    "max_steps ends uneven data": check_uneven_data,
    "polls are rare": check_polls_are_rare,
}
