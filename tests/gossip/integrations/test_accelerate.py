"""`prepare` equals the plain loop to the last bit: training, the average, `save_state`, `load_state` and logs."""

import time

import pytest
import torch

import gossip
import graphs
from gossip.integrations.training import Training, extra
from tests.gossip.integrations import callbacks, saves, straggler
from tests.gossip.integrations import reference as ref
from tests.releases.checkpoints import frameworks

NAMES = [
    "released",
    "straggler",
    *saves.ACCELERATE,
    "one loop",
    "accelerate/UpdatesTeacher/",
    *ref.CASES,
]  # the last ones set a precision for the process


def trained(case, folder, resume):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState
    from accelerate.tracking import GeneralTracker

    from gossip.integrations.accelerate import prepare

    class Tracker(GeneralTracker):
        name, requires_logging_directory, tracker = "test", False, None

        def log(self, values, step):
            logged[step] = values

    AcceleratorState._reset_state()  # it keeps one precision for a process
    precision = {None: "no", torch.bfloat16: "bf16", torch.float16: "fp16"}[case.autocast]
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, mixed_precision=precision, log_with=Tracker())
    if precision == "fp16":  # Accelerate turns it on for GPUs only
        accelerator.native_amp, accelerator.scaler = True, ref.scaler()
    accelerator.init_trackers("test")
    model, own, logged = ref.Net(), {}, {}
    adam, scheduler = ref.optimizers(model, ref.STEPS * ref.SIZE)  # Accelerate steps it once for each process
    model, optimizer, loader, scheduler = prepare(
        accelerator,
        model,
        adam,
        case.algorithm,
        graphs.path,
        ref.loader(ref.TOKENS),
        scheduler,
        log_every=4,
        **case.options,
    )
    if resume:
        (folder / "empty").mkdir(exist_ok=True)
        with pytest.raises(FileNotFoundError):
            accelerator.load_state(folder / "empty")
        assert optimizer.state_dict()["worker"] == ref.rank()
        accelerator.load_state(folder)
    for epoch in range(resume, 2):
        for tokens in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(tokens))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), ref.CLIP)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                own[optimizer.optimizer.steps] = ref.flat(model)
        if not epoch:
            accelerator.save_state(folder)
    with optimizer.average_model():
        average = ref.flat(model)
    optimizer.finish()
    return (own, average, ref.flat(model)), logged


def check(name, folder):
    if name == "released":
        frameworks.check("accelerate", folder)
    elif name == "straggler":
        straggler.check(straggler.in_accelerate, folder)
    elif name == "one loop":
        for algorithm in (gossip.DPSGD(), gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5), gossip.ADPSGD()):
            check_one_loop(algorithm, folder / type(algorithm).__name__)
    elif name in saves.ACCELERATE:
        saves.ACCELERATE[name](folder)
    elif name in callbacks.NAMES:
        callbacks.check(name, folder)
    else:
        compare(name, folder)


def check_one_loop(algorithm, folder):
    """A step of rank r adds its learning rate to entry r of the mean model. Rank 0 is slow."""
    from accelerate import Accelerator
    from safetensors.torch import load_file

    from gossip.integrations.accelerate import prepare

    accelerator, model, rates, seen = Accelerator(cpu=True), torch.nn.Linear(1, ref.SIZE), [], []
    torch.nn.init.zeros_(model.bias)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    others = torch.utils.data.DataLoader(range(900)), torch.optim.lr_scheduler.LambdaLR(sgd, lambda k: 1 / (1 + k))
    model, optimizer, loader, scheduler = prepare(accelerator, model, sgd, algorithm, graphs.path, *others, log_every=2)
    scheduler = optimizer.follow(scheduler)

    def step():
        time.sleep(0.002 if ref.rank() else 0.01)
        rates.append(sgd.param_groups[0]["lr"])
        optimizer.zero_grad()
        accelerator.backward(-ref.SIZE * model.bias[ref.rank()])
        optimizer.step()
        scheduler.step()

    for epoch in (1, 2):
        for batch in optimizer.until(6 * epoch, loader):
            seen.append(int(batch))
            step()
        with optimizer.join():
            for _ in range(0 if ref.rank() else 3):
                step()
        with optimizer.average_model():
            expected = pytest.approx(optimizer.optimizer.transport.gather(sum(rates)), abs=1e-4)
            assert model.bias.tolist() == expected
            scheduler.step()
            assert scheduler.get_last_lr() == [1 / (1 + ref.SIZE * optimizer.mean_steps)]
        accelerator.save_state(folder)
        assert load_file(folder / "model.safetensors")["bias"].tolist() == expected
        assert gossip.export(folder / "gossip.pt")["bias"].tolist() == expected
    optimizer.finish()
    assert model.bias.tolist() == expected
    assert seen == list(range(ref.rank(), 900, ref.SIZE))[: len(seen)]


def compare(name, folder):
    from safetensors.torch import load_file

    case = ref.CASES[name]
    (whole, _), (resumed, logged) = trained(case, folder, 0), trained(case, folder, 1)
    own, average, final, metrics = ref.plain(case, model := ref.Net())
    ref.assert_equal(whole, (own, average[8], final))
    ref.assert_equal(resumed, ({step: own[step] for step in range(5, 9)}, average[8], final))
    if ref.rank() == 0:
        ref.assert_logged(logged[8], metrics)
    model.load_state_dict(load_file(folder / "model.safetensors"), strict=False)  # tied weights are stored once
    ref.assert_equal(ref.flat(model), average[4])


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMES)
def test_accelerate_equals_the_plain_loop(name, tmp_path_factory):
    failure = ref.failures(tmp_path_factory, check, NAMES, ref.ACCELERATE)[name]
    assert not failure, failure


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, r"started 3 processes.*cpu=True"),
        ({"on_loss": "continue"}, "on_loss='continue' cannot be used in a framework"),
    ],
)
def test_process_count_mismatch_and_on_loss_continue_raise(options, message, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "3")
    model = torch.nn.Linear(1, 1)
    with pytest.raises(ValueError, match=message):
        Training(torch.optim.SGD(model.parameters()), gossip.DPSGD(), graphs.ring, model, 1, options)


def test_missing_framework_error_names_the_pip_extra():
    with pytest.raises(ModuleNotFoundError, match=r"pip install '.\[lightning\]'"), extra("lightning"):
        __import__("no_such_framework")
