"""Three laws of frozen, unused and reloaded weights, which every algorithm obeys under `wrap`, with and without a compressor.

1. Once the workers agree on a frozen parameter, it stays.
2. Methods with one common model keep it equal, whichever worker overflows or leaves a parameter unused.
3. After `average_`, a learning rate of 0 moves nothing.

The algorithms are found in their package. The ranks are threads.
"""

import copy

import pytest
import torch
from torch import nn

import gossip
from tests.support import slow_unless
from tests.support.pairwise import choose_sample
from tests.support.variants import fields
from tests.support.wrapped_threads import wrapped_in_threads
from tests.support.wrapped_variants import VARIANTS, Loop, Routed

ROUNDING = 1e-13  # of float64 weights


COMMON = [name for name, algorithm in VARIANTS.items() if algorithm.averages_all and not algorithm.follows_rounds]
COMPRESSED = [name for name in VARIANTS if name.endswith("(compressor)")]
# (ranks, overlap) → names. Three ranks are on a path, where gossip does not make them equal at once.
SETTINGS = {
    (2, False): list(VARIANTS),
    (2, True): [name for name, algorithm in VARIANTS.items() if algorithm.overlaps],
    (3, False): list(VARIANTS),
}
RUNS = [(size, overlap, name) for (size, overlap), names in SETTINGS.items() for name in names]


def options_of(run):
    """The quick suite has each class, with a compressor if it takes one, and each of the `OPTIONS` with and without overlap."""
    _, overlap, name = run
    cls, _, option = name.partition("(")
    return cls, name in COMPRESSED and cls, (option, overlap)


QUICK = choose_sample([run for run in RUNS if run[0] == 2], options_of)
each_run = pytest.mark.parametrize(("size", "overlap", "name"), [slow_unless(run in QUICK, *run) for run in RUNS])


def freeze_and_reload(loop):
    """Freeze and unfreeze a layer at three moments, then reload the initial weights. Return the weights of each phase."""
    model = loop.model
    optimizer = loop.optimizer
    histories = {}
    start = copy.deepcopy(model.state_dict())
    for moment in ("after wrap", "after an exchange", "after average_"):
        if moment == "after average_":
            gossip.average_(optimizer)
        model.first.requires_grad_(False)
        overflow = loop.transport.rank == 1 and not optimizer.algorithm.reevaluates  # a closure excludes a GradScaler
        histories[moment] = torch.cat([loop.train(2, "first"), loop.train(1, "first", overflow=overflow)])
        model.first.requires_grad_(True)
        histories["unfrozen " + moment] = loop.train(2, "first")
    model.load_state_dict(start)
    gossip.average_(optimizer)
    optimizer.param_groups[0]["lr"] = 0.0
    histories["restarted"] = loop.train(2)
    optimizer.finish()
    return histories


def disagree(loop):
    """Train while the workers differ in which layers they use, and in when they overflow and freeze."""
    rank = loop.transport.rank
    histories = {}
    common = []

    def train(layer="", **options):
        history = loop.train(1, layer, **options)
        anchors = [getattr(loop.optimizer.gossip, name).flatten() for name in loop.optimizer.algorithm.anchors]
        common.append(torch.cat(anchors or [loop.weights()]))
        return history

    histories["unused"] = torch.cat([train("spare", branch=False, overflow=k == rank == 1) for k in range(3)])
    for k in range(3):
        train(branch=k % 2 == rank)
    histories["all overflow"] = train(overflow=True)
    loop.model.spare.requires_grad_(False)
    histories["frozen"] = torch.cat([train("spare", overflow=k == rank == 1) for k in range(3)])
    loop.model.spare.requires_grad_(rank == 0)
    for _ in range(3):
        train()
    return histories | {"common": torch.stack(common)}


def unfreeze_at_one_rank(loop):
    loop.model.first.requires_grad_(False)
    loop.train(2)
    loop.model.first.requires_grad_(loop.transport.rank == 0)
    return loop.train(3, "first")


def resume_frozen(name, transport, overlap):
    """Return the weights of a run with a frozen layer, and of one that was resumed from its middle."""
    uninterrupted = Loop(name, transport, overlap)
    uninterrupted.model.first.requires_grad_(False)
    uninterrupted.train(2)
    saved = uninterrupted.optimizer.state_dict()
    generator_state = uninterrupted.data.get_state()
    expected = uninterrupted.train(2)
    uninterrupted.optimizer.finish()
    resumed = Loop(name, transport, overlap)
    resumed.optimizer.load_state_dict(saved)
    resumed.data.set_state(generator_state)
    resumed.model.first.requires_grad_(False)
    actual = resumed.train(2)
    resumed.optimizer.finish()
    return actual, expected


def run(scenario, size, name, overlap=False, **options):
    """Return what the scenario returns at each rank."""
    return wrapped_in_threads(size, lambda transport: scenario(Loop(name, transport, overlap, **options)))


def movement(history):
    return float((history - history[0]).abs().max())


@each_run
def test_synced_parameters_stay_fixed_when_frozen_or_restarted_with_zero_lr(size, overlap, name):
    ranks = run(freeze_and_reload, size, name, overlap)
    for moment in ("after wrap", "after an exchange", "after average_"):
        histories = torch.stack([rank[moment] for rank in ranks])
        agreed = movement(histories[:, 0]) <= ROUNDING
        assert agreed or moment == "after an exchange"
        if agreed:
            assert movement(histories.flatten(0, 1)) <= ROUNDING, moment
        assert max(movement(rank["unfrozen " + moment]) for rank in ranks) > 1e-4
    start = nn.utils.parameters_to_vector(Routed().parameters()).detach()
    assert all((rank["restarted"] - start).abs().max() <= ROUNDING for rank in ranks)


@pytest.mark.parametrize("name", COMMON)
@pytest.mark.parametrize("size", [2, slow_unless(False, 3)])
def test_shared_model_stays_equal_across_ranks(size, name):
    first, *others = run(disagree, size, name, kind=torch.optim.AdamW)
    assert all(torch.equal(other["common"], first["common"]) for other in others)
    if "fragments" not in name and "EASGD" not in name:  # Their workers never agree on the whole model.
        # What a rounded message has left out of the last round is still to come.
        assert movement(first["frozen"]) <= (1e-3 if "message_dtype" in name else 0)
    if not VARIANTS[name].steps_locally:
        assert movement(first["unused"]) == movement(first["all overflow"]) == 0


@pytest.mark.parametrize("name", COMPRESSED)
def test_parameter_unfrozen_on_one_rank_updates_on_all(name):
    assert all(movement(history) > 1e-5 for history in run(unfreeze_at_one_rank, 2, name))


@pytest.mark.parametrize(
    ("name", "overlap"), [(n, o) for o in (False, True) for n in SETTINGS[2, o] if n in COMPRESSED]
)
def test_a_run_with_a_frozen_parameter_resumes_exactly(name, overlap):
    ranks = wrapped_in_threads(2, lambda transport: resume_frozen(name, transport, overlap))
    assert all(torch.equal(actual, expected) for actual, expected in ranks)


@pytest.mark.parametrize("name", [name for name, algorithm in VARIANTS.items() if "outer" in fields(algorithm)])
def test_a_state_from_just_after_a_restart_resumes_exactly(name):
    def resume(loop):
        loop.train(3)
        gossip.average_(loop.optimizer)
        saved = loop.optimizer.state_dict()
        generator_state = loop.data.get_state()
        expected = loop.train(2)
        loop.optimizer.load_state_dict(saved)
        loop.data.set_state(generator_state)
        return loop.train(2), expected

    assert all(torch.equal(actual, expected) for actual, expected in run(resume, 2, name))


@pytest.mark.parametrize(("name", "norm"), [("BEER", 1.7422149307241432), ("Choco", 1.741771854882413)])
def test_frozen_layer_without_overlap_matches_version_0_4_0(name, norm):
    def freeze_and_unfreeze(loop):
        loop.model.first.requires_grad_(False)
        loop.train(4)
        loop.model.first.requires_grad_(True)
        return loop.train(4)[-1]

    assert run(freeze_and_unfreeze, 2, f"{name}(compressor)")[0].norm().item() == pytest.approx(norm, rel=1e-9)
