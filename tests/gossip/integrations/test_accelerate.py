"""`prepare` equals the plain loop to the last bit: training, the average, `save_state`, `load_state` and logs."""

import pytest
import torch

import gossip
import graphs
from gossip.integrations.training import Training, extra
from tests.gossip.integrations import callbacks, straggler
from tests.gossip.integrations import reference as ref
from tests.releases.checkpoints import frameworks

NAMES = [
    "released",
    "straggler",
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
    elif name in callbacks.NAMES:
        callbacks.check(name, folder)
    else:
        compare(name, folder)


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
