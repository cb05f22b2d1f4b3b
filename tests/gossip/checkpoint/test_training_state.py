"""A checkpoint covers the whole training state: several optimizers, weights that other code changes, and further modules."""

import copy
import gc
import time
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import gossip
import graphs
from experiments import export as export_command
from gossip.checkpoint.average import average_modules
from gossip.integrations.dcp import GossipState
from gossip.wrapping.model.changes import compute_checksum
from tests.support import launch, values
from tests.support.wrapped_threads import wrapped_in_threads

INPUTS = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
ALGORITHMS = {
    "dpsgd": gossip.DPSGD(),
    "choco": gossip.Choco(compressor=gossip.Sign(bucket=16), gamma=0.3),
    "adpsgd": gossip.ADPSGD(),
}


@pytest.fixture(params=ALGORITHMS)
def wrap(tmp_path, request):
    algorithm = ALGORITHMS[request.param]
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())

    def wrap(optimizer, model, **options):
        return gossip.wrap(optimizer, algorithm, graphs.complete(1), model=model, transport=transport, **options)

    yield wrap
    gossip.disconnect()


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))


def train(model, *optimizers, steps=3):
    for _ in range(steps):
        model.zero_grad()
        (model(INPUTS) - 1).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()


def weights_of(module):
    return copy.deepcopy(dict(module.state_dict()))


def assert_equal(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


# -- parameters that other code changes ------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64, torch.int8, torch.complex64])
def test_a_checksum_sees_any_single_change_and_any_reordering(dtype):
    x = (torch.arange(300_001) % 100 + 1).to(dtype)
    others = [x.flip(0), -x, x.roll(1)]
    for position in (0, 262_144, 300_000):
        others.append(x.clone())
        others[-1][position] += 1
    assert compute_checksum(x) == compute_checksum(x.clone())
    assert len({compute_checksum(each) for each in (x, *others)}) == 1 + len(others)
    assert compute_checksum(x[:0]) != compute_checksum(x[0])


def change_through_data(model):
    for teacher, student in zip(model["teacher"].parameters(), model["student"].parameters()):
        teacher.data.lerp_(student.data, 0.1)


def assign_data(model):
    model["teacher"][0].weight.data = model["student"][0].weight.data.clone()


def replace_module(model):
    model["teacher"] = copy.deepcopy(model["student"]).requires_grad_(False)


def step_plain_optimizer(model):
    train(model["teacher"].requires_grad_(True), SGD(model["teacher"].parameters(), lr=0.1))


@pytest.mark.parametrize("change", [change_through_data, assign_data, replace_module, step_plain_optimizer])
def test_a_teacher_is_saved_and_a_frozen_base_is_not(wrap, path, caplog, change):
    def start():
        parts = {"student": network(), "teacher": network().requires_grad_(False), "base": nn.Linear(300, 300)}
        model = nn.ModuleDict(parts)
        model["base"].requires_grad_(False)
        trained = model if change is change_through_data else model["student"]
        return model, wrap(SGD(trained.parameters(), lr=0.1), model)

    model, optimizer = start()
    train(model["student"], optimizer)
    change(model)
    expected = weights_of(model)
    for _ in range(2):  # the resumed run saves it again, although it has not changed it
        gossip.save(path, optimizer)
        model, optimizer = start()
        assert_equal(dict(gossip.export(path, model=model)), expected)
        gossip.load(path, optimizer)
        assert_equal(weights_of(model), expected)
    assert path.stat().st_size < model["base"].weight.nbytes / 4
    assert not caplog.text
    assert expected.keys() - gossip.export(path).keys() >= {"base.weight", "base.bias"}
    assert_equal(gossip.export(path)["teacher.0.weight"], expected["teacher.0.weight"])


def test_frozen_weights_are_not_copied_and_are_saved_only_if_changed(wrap):
    gc.collect()  # the models of the previous cases
    model = nn.Sequential(nn.Linear(311, 313).requires_grad_(False), nn.Linear(313, 1))
    optimizer = wrap(SGD(model[1].parameters()), model)
    model[0] = nn.Sequential(model[0])
    assert optimizer.worker_state().changed_parameters == {}
    tensors = [each for each in gc.get_objects() if type(each) in (torch.Tensor, nn.Parameter)]
    assert len({each.data_ptr() for each in tensors if each.numel() == 311 * 313}) == 1
    model[0][0].weight.data[-1, -1] += 1e-6
    assert list(optimizer.worker_state().changed_parameters) == ["0.0.weight"]


@pytest.mark.parametrize("lost", ["1.running_mean", "0.weight"])
def test_a_checkpoint_that_would_lack_part_of_the_model_is_refused(wrap, path, lost):
    model = network()
    optimizer = wrap(SGD(model.parameters() if "running" in lost else model[1:].parameters()), None)
    for call in (
        lambda: gossip.load(path, optimizer, optional=True),
        lambda: next(optimizer.epochs(range(2), 1, checkpoint=path)),
        lambda: GossipState(optimizer),
        optimizer.preempted,
    ):
        with pytest.raises(ValueError, match=f"would lack .*{lost[2:]}. Pass model= to wrap"):
            call()
    assert not path.exists()


def test_a_save_needs_no_keyword_if_an_extra_holds_the_model(wrap, path):
    model, resumed = network(), network(1)
    optimizer = wrap(SGD(model[1:].parameters()), None)
    train(model, optimizer)
    gossip.save(path, optimizer, weights=model.state_dict())
    resumed.load_state_dict(gossip.load(path, wrap(SGD(resumed[1:].parameters()), None))["weights"])
    assert_equal(weights_of(resumed), weights_of(model))
    model[1].running_mean[0] = torch.nan
    copies = {name: each.clone() for name, each in model.state_dict().items()}
    gossip.save(path, optimizer, small=model[1].running_var.to(torch.float8_e4m3fn), state={"model": copies})
    with pytest.raises(ValueError, match="Pass model= to wrap"):
        gossip.save(path, optimizer, weights=network(1).state_dict())


def test_a_model_that_its_optimizer_holds_whole_needs_no_keyword(wrap, path, caplog):
    model = nn.Linear(4, 3)
    gossip.save(path, wrap(SGD(model.named_parameters()), None))
    assert_equal(gossip.export(path), weights_of(model))
    assert not caplog.text


@pytest.mark.parametrize("version", [19, 20])
def test_a_refused_save_keeps_the_training_and_is_exported_only_on_request(wrap, path, caplog, version):
    model, resumed = network(), network(1)
    optimizer = wrap(SGD(model.named_parameters()), None)
    train(model, optimizer)
    with pytest.raises(ValueError, match="would lack .*running_mean. Pass model= to wrap. The rest .* is saved"):
        gossip.save(path, optimizer)
    table = gossip.checkpoint.read(path)
    table["workers"][0]["gossip_version"] = version
    gossip.checkpoint.write(path, table | {"version": version})
    with pytest.raises(gossip.CheckpointError, match="does not hold the buffers 1.running_mean.*strict=False"):
        gossip.export(path, model=resumed)
    assert_equal(dict(gossip.export(path, model=model, strict=False)), weights_of(model))
    gossip.load(path, wrap(SGD(resumed.parameters()), resumed))
    assert_equal(resumed[0].weight, model[0].weight)
    assert "its buffers are lost" in caplog.text


@pytest.mark.parametrize("freeze", [False, True])
def test_an_export_warns_of_parameters_that_were_trained_before_wrap(wrap, path, caplog, freeze):
    model = network()
    train(model, SGD(model.parameters(), lr=0.1))
    model[0].requires_grad_(not freeze)
    gossip.save(path, wrap(SGD(model[1:].parameters()), model))
    gossip.export(path, model=copy.deepcopy(model).double())
    assert not caplog.text
    gossip.export(path, model=network())
    assert "does not hold 0.weight" in caplog.text


def test_a_checkpoint_of_version_5_loads_and_its_export_warns_of_the_other_optimizer(wrap, path, caplog):
    model = network()
    first, second = two_optimizers(wrap, model)
    train(model, first, second)
    gossip.save(path, first)
    table = gossip.checkpoint.read(path)
    (worker,) = table["workers"]
    del worker["changed_parameters"], worker["registered_modules"], worker["layout"]["changed"]
    worker |= {"gossip_version": 5, "frozen": {}}
    gossip.checkpoint.write(path, table | {"version": 5})
    assert gossip.checkpoint.read(path)["migrated_from"] == 5
    resumed = network(1)
    gossip.load(path, two_optimizers(wrap, resumed)[0])
    assert_equal(resumed[0].weight, model[0].weight)
    gossip.export(path, model=network())
    assert "does not hold 0.bias, 1.weight, 1.bias, 3.weight and 1 more" in caplog.text


# -- several optimizers ----------------------------------------------------------------------------------------------


def two_optimizers(wrap, model):
    matrix, *others = model.parameters()
    return [wrap(SGD([matrix], lr=0.1, momentum=0.9), model), wrap(AdamW(others, lr=0.01), model)]


@pytest.mark.parametrize("options", [{}, {"sharded": True}, {"sharded": True, "background": True}])
def test_two_optimizers_share_a_file_and_load_in_any_order(wrap, path, caplog, options):
    model = network()
    optimizers = two_optimizers(wrap, model)
    train(model, *optimizers)
    gossip.save(path, optimizers, epoch=3, **options)
    gossip.checkpoint.wait()
    assert_equal(gossip.export(path), weights_of(model))
    (worker,) = gossip.checkpoint.read(path)["workers"]
    assert worker["changed_parameters"] == worker["other_optimizers"][0]["workers"][0]["changed_parameters"] == {}
    train(model, *optimizers)

    resumed = network(1)
    optimizers = two_optimizers(wrap, resumed)
    assert gossip.load(path, optimizers[::-1]) == {"epoch": 3}
    train(resumed, *optimizers)
    assert_equal(weights_of(resumed), weights_of(model))
    assert not caplog.text


def test_load_changes_nothing_if_any_optimizer_mismatches(wrap, path):
    gossip.save(path, two_optimizers(wrap, network()))
    model = network(1)
    model[3] = nn.Linear(8, 5)
    optimizers, before = two_optimizers(wrap, model), weights_of(model)
    with pytest.raises(gossip.CheckpointError, match="does not fit"):
        gossip.load(path, optimizers)
    with pytest.raises(gossip.CheckpointError, match="is 2 in the checkpoint and 1 here"):
        gossip.load(path, optimizers[0])
    for wrong in ([], [optimizers[0]] * 2):
        with pytest.raises(ValueError, match="each only once"):
            gossip.save(path, wrong)
    with pytest.raises(TypeError, match="got a SGD"):
        gossip.save(path, [optimizers[0], SGD(network().parameters())])
    assert_equal(weights_of(model), before)


def test_per_optimizer_checkpoints_are_complete_and_keep_newer_weights(wrap, tmp_path, caplog):
    model = network()
    first, second = two_optimizers(wrap, model)
    train(model, first, second)
    gossip.save(tmp_path / "a.pt", first)
    assert_equal(gossip.export(tmp_path / "a.pt"), weights_of(model))
    train(model, second)
    gossip.save(tmp_path / "b.pt", second)
    resumed = network(1)
    for name, optimizer in zip("ba", two_optimizers(wrap, resumed)[::-1]):
        gossip.load(tmp_path / f"{name}.pt", optimizer)
    assert_equal(list(resumed.parameters()), list(model.parameters()))
    assert not caplog.text
    gossip.save(tmp_path / "a.pt", second)
    assert "held another optimizer of this model" in caplog.text


def test_the_models_of_a_gan_are_exported_by_position(wrap, path):
    models = [network(0), network(1)]
    gossip.save(path, [wrap(SGD(model.parameters()), model) for model in models])
    for position, model in enumerate(models):
        assert_equal(gossip.export(path, module=position), weights_of(model))
    with pytest.raises(ValueError, match="module=0 or module=1"):
        gossip.export(path)
    with pytest.raises(ValueError, match="from 0 to 1, got 2"):
        gossip.export(path, module=2)


@pytest.mark.parametrize("knows_its_layer", [False, True])
def test_an_optimizer_of_a_submodule_is_exported_with_the_whole_model(wrap, path, caplog, knows_its_layer):
    model = network()
    norm = wrap(SGD(model[1].parameters(), lr=0.1), model[1] if knows_its_layer else None)
    rest = wrap(SGD(model[::3].parameters(), lr=0.1), model)
    train(model, norm, rest)
    gossip.save(path, [norm, rest])
    assert_equal(gossip.export(path), weights_of(model))
    assert not caplog.text


# -- registered modules ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("registers_first", [False, True])
def test_checkpoint_restores_registered_module_but_not_scheduler(wrap, path, registers_first):
    def register(optimizer, ema):
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5)
        optimizer.register_state(ema=ema, scheduler=scheduler)
        return scheduler

    model, ema = network(), network(1)
    optimizer = wrap(SGD(model.parameters()), model)
    register(optimizer, ema).last_epoch = 7
    gossip.save(path, optimizer)

    model, resumed = network(), network(2)
    optimizer = wrap(SGD(model.parameters()), model)
    if not registers_first:
        gossip.load(path, optimizer)
    scheduler = register(optimizer, resumed)
    if registers_first:
        gossip.load(path, optimizer)
    assert_equal(weights_of(resumed), weights_of(ema))
    assert scheduler.last_epoch == 0
    assert export_command.main([str(path), "module=ema", f"out={path.with_name('ema.pt')}"]) == 0
    assert_equal(torch.load(path.with_name("ema.pt")), weights_of(ema))
    with pytest.raises(ValueError, match=r"whose modules are \['ema'\]"):
        gossip.export(path, module="scheduler")


def test_modules_that_are_missing_or_do_not_fit_are_reported(wrap, path, caplog):
    def start(**modules):
        model = network()
        optimizer = wrap(SGD(model.parameters()), model)
        optimizer.register_state(**modules)
        return model, optimizer

    gossip.save(path, start(ema=nn.Linear(2, 2))[1])
    gossip.load(path, start(ema=nn.Linear(2, 3))[1])
    assert "keeps its values: ema.weight has shape (2, 2) as saved and (3, 2) here" in caplog.text
    model, optimizer = start(teacher=network())
    gossip.load(path, optimizer)
    train(model, optimizer)
    assert "does not hold the registered module teacher" in caplog.text
    assert caplog.text.count("['ema'], which are not registered") == 1


def test_average_model_includes_extra_modules_only_on_request():
    def worker(transport):
        model, ema = nn.Linear(2, 1), nn.BatchNorm1d(1)
        optimizer = gossip.wrap(
            SGD(model.parameters()), gossip.DPSGD(), graphs.ring(3), model=model, transport=transport
        )
        optimizer.register_state(ema=ema)
        ema.weight.data.fill_(transport.rank)
        ema.running_mean.fill_(3 * transport.rank)
        own = weights_of(ema)
        with optimizer.average_model():
            assert_equal(weights_of(ema), own)
        with optimizer.average_model(also=[ema, model]):
            inside = [ema.weight.item(), ema.running_mean.item(), ema.running_var.item()]
        assert_equal(weights_of(ema), own)
        with pytest.raises(TypeError, match="got str"), optimizer.average_model(also="ema"):
            pass
        return inside

    assert wrapped_in_threads(3, worker) == [[1, 3, 1 + 6]] * 3


# -- smaller cases ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("source", ["wrapped", "inner"])
def test_wrap_refuses_gossip_state_that_was_loaded_before_wrapping(wrap, caplog, source):
    model = network()
    plain = SGD(model.parameters(), lr=0.1, momentum=0.9)
    plain.load_state_dict(plain.state_dict())
    optimizer = wrap(plain, model)
    train(model, optimizer)
    optimizer.load_state_dict(optimizer.state_dict())
    assert not caplog.text
    assert optimizer.param_groups[0].keys() == SGD(network().parameters()).param_groups[0].keys()

    model = network()
    resumed = SGD(model.parameters())
    resumed.load_state_dict(optimizer.state_dict() if source == "wrapped" else plain.state_dict())
    with pytest.raises(ValueError, match="loaded before wrap.*gossip.save"):
        wrap(resumed, model)


@pytest.mark.parametrize("sharded", [False, True])
def test_namespace_extras_are_saved_without_pickling_classes(wrap, path, sharded):
    model = network()
    optimizer = wrap(SGD(model.parameters()), model)
    args = Namespace(lr=0.1, data=[Path("a/b")], device=torch.device("cpu"), inner=SimpleNamespace(out=Path("/x")))
    gossip.save(path, optimizer, args=args, folders={"d": Path("x")}, sharded=sharded)
    saved = gossip.load(path, optimizer)
    assert (saved["args"], saved["folders"]) == (args, {"d": Path("x")})
    table = gossip.checkpoint.read(path)
    assert table["workers"][0]["extra"]["args"] == args
    gossip.checkpoint.write(path, table)
    assert torch.serialization.get_unsafe_globals_in_checkpoint(path) == []
    with pytest.raises(TypeError, match=r"args.hooks\['end'\] is of type builtin_function"):
        gossip.save(path, optimizer, args=Namespace(lr=0.1, hooks={"end": print}))


def test_average_model_uses_custom_forward_to_recompute_batchnorm(wrap):
    class TwoInputs(nn.BatchNorm1d):
        def forward(self, x, shift):
            return super().forward(x + shift)

    model, batches = TwoInputs(4), [(INPUTS, 5.0)]
    optimizer = wrap(SGD(model.parameters()), model)
    optimizer.finish()
    with optimizer.average_model(batches, forward=lambda batch: model(*batch)):
        torch.testing.assert_close(model.running_mean, INPUTS.mean(0) + 5)
    with pytest.raises(TypeError, match="forward=…"), optimizer.average_model(batches):
        pass
    assert not model.running_mean.any()


# -- two processes ---------------------------------------------------------------------------------------------------

LAZY = torch.tensor([[0.8, 0.2], [0.2, 0.8]], dtype=torch.float64)  # so that the two workers stay apart


def draw(count, generator=None):
    inputs = torch.randn(count, 4, generator=generator)
    return inputs + 2, inputs[:, :3].argmax(1)


def accuracy(module):
    inputs, labels = draw(500, torch.Generator().manual_seed(1))
    with torch.no_grad():
        return float((copy.deepcopy(module).eval()(inputs).argmax(1) == labels).float().mean())


def _script(rank, size, store, folder, name, steps, options):
    """A user's script with BatchNorm, two optimizers, a moving average and a scheduler. It resumes if it can. Rank 1 is slow."""
    transport = gossip.connect(rank, size, store)
    results = {}
    for method, algorithm in ALGORITHMS.items():
        path = folder / f"{method}-{name}.pt"
        model = network(seed=rank + 10 * path.exists())
        matrix, *others = model.parameters()
        mixing = graphs.complete(2) if method == "adpsgd" else LAZY  # pairs always average with the weight ½
        muon = gossip.wrap(torch.optim.Muon([matrix], lr=0.02), algorithm, mixing, model=model, transport=transport)
        adamw = gossip.wrap(AdamW(others, lr=0.05), algorithm, mixing, model=model, transport=transport)
        scheduler = adamw.follow(torch.optim.lr_scheduler.CosineAnnealingLR(adamw, 50))
        ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        adamw.register_state(ema=ema)
        if saved := gossip.load(path, [muon, adamw], optional=True):
            scheduler.load_state_dict(saved["scheduler"])
        first_step = adamw.steps
        loaded = {"model": weights_of(model), "ema": weights_of(ema)}
        for _ in adamw.until(steps):
            time.sleep(0.006 if rank else 0.002)
            inputs, labels = draw(32)
            model.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            muon.step()
            adamw.step()
            scheduler.step()
            ema.update_parameters(model)
        with muon.average_model(), adamw.average_model(also=[ema]):
            printed = {"model": accuracy(model), "ema": accuracy(ema)}
            averages = {"model": weights_of(model), "ema": weights_of(ema)}
        gossip.save(path, [muon, adamw], scheduler=scheduler.state_dict(), **options)
        own = {"model": weights_of(model), "ema": weights_of(ema)}
        results[method] = {"first step": first_step, "printed": printed, "averages": averages, "own": own}
        results[method] |= {"loaded": loaded, "last step": adamw.steps}
    gossip.disconnect()
    return results


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"sharded": True}], ids=["single", "sharded"])
def test_a_script_resumes_bit_for_bit_and_its_exports_have_the_printed_accuracies(tmp_path, caplog, options):
    def run(name, steps):
        place = tmp_path / f"{name}-{steps}"
        place.mkdir()
        return values(launch(_script, 2, place, tmp_path, name, steps, options))

    unbroken = run("unbroken", 40)
    stopped = run("resumed", 17)
    saved = {
        method: [gossip.export(tmp_path / f"{method}-resumed.pt", worker=rank) for rank in range(2)]
        for method in ALGORITHMS
    }
    resumed = run("resumed", 40)
    for method in ALGORITHMS:
        path = tmp_path / f"{method}-resumed.pt"
        for rank in range(2):
            before, after = stopped[rank][method], resumed[rank][method]
            assert after["first step"] == before["last step"]
            assert_equal(after["loaded"], {"model": saved[method][rank], "ema": before["own"]["ema"]})
            if method != "adpsgd":  # whose order of steps and exchanges differs from run to run
                assert after["first step"] == 17
                assert_equal(resumed[rank][method]["own"], unbroken[rank][method]["own"])
            assert_equal(gossip.export(path, module="ema", worker=rank), resumed[rank][method]["own"]["ema"])
        first, second = (each[method] for each in resumed)
        for name, fresh in {"model": network(5), "ema": AveragedModel(network(5))}.items():
            assert not all(map(torch.equal, first["own"][name].values(), second["own"][name].values()))
            exported = gossip.export(path, module="ema" if name == "ema" else None)
            torch.testing.assert_close(exported, first["averages"][name])
            fresh.load_state_dict(exported)
            assert accuracy(fresh) == first["printed"][name] == second["printed"][name] > 0.8
    assert not caplog.text


def _change_at_one_worker(rank, size, store, path):
    transport = gossip.connect(rank, size, store)
    model, ema, optimizers = with_extras(transport)
    if rank == 1:
        model[3].bias.data.fill_(4)
    ema.bias.data.fill_(rank)
    gossip.save(path, optimizers)
    gossip.disconnect()


def with_extras(transport):
    model, ema = network(), nn.Linear(1, 1)
    model[3].requires_grad_(False).bias.data.fill_(2)
    graph = graphs.complete(transport.size)
    optimizers = [
        gossip.wrap(SGD(model[i].parameters()), gossip.DPSGD(), graph, model=model, transport=transport) for i in (0, 1)
    ]
    optimizers[1].register_state(ema=ema)
    return model, ema, optimizers


@pytest.mark.integration
def test_the_average_counts_workers_that_have_left_a_parameter_unchanged(tmp_path, path):
    values(launch(_change_at_one_worker, 2, tmp_path, path))
    try:
        model, ema, optimizers = with_extras(gossip.connect(0, 1, (tmp_path / "alone").as_uri()))
        assert gossip.export(path, model=model)["3.bias"].tolist() == [3, 3, 3]
        assert "3.bias" not in gossip.export(path)
        assert gossip.export(path, worker=1)["3.bias"].tolist() == [4, 4, 4]
        with pytest.warns(UserWarning, match="n=2 workers is resumed by n=1"):
            gossip.load(path, optimizers, average=True)
    finally:
        gossip.disconnect()
    assert (model[3].bias.tolist(), ema.bias.item()) == ([3, 3, 3], 0.5)


@pytest.mark.filterwarnings("ignore:.*weight_norm:FutureWarning")
def test_averaged_modules_keep_only_the_vectors_of_spectral_norms():
    norms = nn.utils.weight_norm, nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm
    torch.manual_seed(0)
    first, second = (nn.Sequential(*(norm(nn.Linear(3, 2)) for norm in norms)) for _ in range(2))
    for module in (first, second):
        module.weight_u = nn.Parameter(torch.randn(3, 2))
        module.register_buffer("_u", nn.functional.normalize(torch.randn(3), dim=0))
    averaged = average_modules([{"ema": module.state_dict()} for module in (first, second)])["ema"]
    means = {name: (p + second.get_parameter(name)) / 2 for name, p in first.named_parameters()}
    torch.testing.assert_close(averaged, means | dict(first.named_buffers()))
