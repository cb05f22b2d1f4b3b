"""`GossipStrategy` equals the plain loop to the last bit: training, validation, checkpoints, resume and logs."""

import pytest
import torch

import gossip
import graphs
from tests.gossip.integrations import callbacks, own_saves, saves, straggler
from tests.gossip.integrations import reference as ref
from tests.releases.checkpoints import frameworks

NAMES = [
    "released",
    "straggler",
    *saves.LIGHTNING,
    *own_saves.LIGHTNING,
    "lightning/CopiesAverage/",
    "lightning//EMAWeightAveraging",
    "lightning//BackboneFinetuning",
    *ref.CASES,
    "live",
    "two optimizers",
    "accumulated batches",
]


class Polyak(gossip.Method):
    def round(self, s, run):
        g = run.grad(s.x)
        s.x = run.mix(s.x - run.loss(s.x) / (g @ g + 1e-12) * g)


class Ahead(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x + 1))


def fitted(case, folder, resume=None, two=False):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers.logger import DummyLogger
    from lightning.pytorch.plugins import MixedPrecision

    from gossip.integrations.lightning import GossipStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.own, self.validated, self.logged = ref.Net(), {}, {}, {}
            self.automatic_optimization = not two

        def training_step(self, tokens):
            if not two:
                return self.net(tokens)
            for optimizer in self.optimizers():
                with self.toggled_optimizer(optimizer):
                    optimizer.zero_grad()
                    self.manual_backward(self.net(tokens))
                    optimizer.step()
            return None

        def on_train_batch_end(self, outputs, batch, index):
            if index % 2:
                self.own[self.global_step] = ref.flat(self)

        def validation_step(self, tokens):
            self.validated[self.global_step] = ref.flat(self)

        def configure_optimizers(self):
            if two:
                return [torch.optim.Adam(part.parameters()) for part in (self.net.norm, self.net.head)]
            if isinstance(case.algorithm, gossip.Method):
                return torch.optim.SGD(self.parameters())
            adam, scheduler = ref.optimizers(self)
            return [adam], [{"scheduler": scheduler, "interval": "step"}]

    class Logger(DummyLogger):
        def log_metrics(self, metrics, step):
            module.logged[step] = metrics

    half = MixedPrecision("16-mixed", "cpu", ref.scaler()), MixedPrecision("bf16-mixed", "cpu")
    trainer = lightning.Trainer(
        strategy=GossipStrategy(case.algorithm, graphs.path, **case.options),
        accelerator="cpu",
        devices=ref.SIZE,
        max_epochs=2,
        plugins=case.autocast and half[case.autocast == torch.bfloat16],
        callbacks=ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=False),
        logger=Logger(),
        log_every_n_steps=4,
        use_distributed_sampler=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir=folder,
        **({} if two else {"accumulate_grad_batches": 2, "gradient_clip_val": ref.CLIP}),
    )
    module = Module()
    trainer.fit(module, ref.loader(ref.own_batches().flatten(0, 1)), ref.loader(ref.TOKENS[:2]), ckpt_path=resume)
    return module


def check(name, folder):
    if name == "released":
        frameworks.check("lightning", folder)
    elif name == "straggler":
        straggler.check(straggler.in_lightning, folder)
    elif name == "accumulated batches":
        for method, problem in (Polyak(), "reads the loss"), (Ahead(), "several weights"):
            with pytest.raises(gossip.Incompatible, match=f"{problem}.* Set accumulate_grad_batches=1"):
                fitted(ref.Case(method), folder)
    elif name in saves.LIGHTNING:
        saves.LIGHTNING[name](folder)
    elif name in own_saves.LIGHTNING:
        own_saves.LIGHTNING[name](folder)
    elif name in callbacks.NAMES:
        callbacks.check(name, folder)
    else:
        compare(name, folder)


def compare(name, folder):
    case = ref.CASES.get(name, ref.Case(options={"clock": "live"} if name == "live" else {}))
    two = name == "two optimizers"
    module = fitted(case, folder, two=two)
    resumed = fitted(case, folder / "again", folder / "epoch=0.ckpt", two)
    if name not in ref.CASES:
        last, transport = max(module.own), gossip.connect()
        assert not torch.allclose(module.own[last], module.validated[last])
        for same in (module.validated[last], ref.flat(module), ref.flat(resumed)):
            ref.assert_equal(transport.gather(same), [same] * ref.SIZE)
        assert not two or torch.equal(resumed.own[last], module.own[last])
        return
    own, average, final, metrics = ref.plain(case, ref.Net())
    ref.assert_equal(module.own, own)
    ref.assert_equal(resumed.own, {step: own[step] for step in range(5, 9)})
    ref.assert_equal([module.validated[4], module.validated[8]], [average[4], average[8]])
    ref.assert_equal([ref.flat(module), ref.flat(resumed)], [final] * 2)
    ref.assert_logged(resumed.logged[7], metrics)
    ref.assert_equal(ref.flat(type(module).load_from_checkpoint(folder / "epoch=0.ckpt")), average[4])


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMES)
def test_lightning_equals_the_plain_loop(name, tmp_path_factory):
    failure = ref.failures(tmp_path_factory, check, NAMES, ref.LIGHTNING)[name]
    assert not failure, failure
