"""Loops that write to the weights: projections are local progress, and loaded weights stay, under every kind of algorithm."""

import copy
import logging
from logging.handlers import BufferingHandler

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim import SGD

import experiments
import gossip
import graphs
from tests.support import launch, made_once, values
from tests.support.single_worker import ONE
from tests.support.single_worker import alone as alone  # a fixture

N, STEPS, LR = 2, 12, 0.02
W = torch.tensor([[0.75, 0.25], [0.25, 0.75]], dtype=torch.float64)
REMEMBERING = {"DiLoCo": 4, "NoLoCo": 4, "SlowMo": 4, "QGDSGDm": 1, "DecentLaM": 1}  # → local steps
ANCHORED = [*REMEMBERING, "SparseLoCo", "QGAdam", "EXTRA", "KGT", "RelayGrad"]
DERIVED = ["SGP", "PushDIGing", "CECA"]
MASK = torch.arange(50 * 8).view(50, 8) % 3 > 0
PROJECTIONS = {
    "max_norm": lambda model, step: None,
    "clamp": lambda model, step: [p.data.clamp_(-0.1, 0.1) for p in model.parameters()],
    "mask": lambda model, step: step >= 5 and model[0].weight.data.mul_(MASK),
    "rows": lambda model, step: model[0].weight.data.mul_(0.5 / model[0].weight.data.norm(dim=1, keepdim=True)),
    "assigned": lambda model, step: setattr(model[0].weight, "data", model[0].weight.data.clamp(-0.1, 0.1)),
}


def embedding(max_norm=None):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(50, 8, max_norm=max_norm), nn.Linear(8, 1)).double()


def backward(model, worker, step):
    tokens = torch.randint(50, (6,), generator=torch.Generator().manual_seed(100 * worker + step))
    model.zero_grad()
    (model(tokens)[:, 0] - tokens / 50).square().mean().backward()


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


def wrapped(model, name, transport, lr=LR, **options):
    mixing = W if transport.size == N else graphs.one_peer_ceca(1) if name == "CECA" else ONE
    algorithm = getattr(gossip, name)(**({"gamma": 0.5} if name == "Choco" else {}))
    options = {"local_steps": REMEMBERING.get(name, 1)} | options
    return gossip.wrap(SGD(model.parameters(), lr=lr), algorithm, mixing, model=model, transport=transport, **options)


def train(model, optimizer, steps, after=lambda model, step: None):
    for step in steps:
        backward(model, optimizer.worker, step)
        optimizer.step()
        after(model, step)


def projected(name, projection, transport):
    model = embedding(1.0 if projection == "max_norm" else None)
    train(model, wrapped(model, name, transport), range(STEPS), PROJECTIONS[projection])
    return flat(model)


def simulated(name, projection):
    """The algorithm's own maps on two rows, to which the models write."""
    models = [embedding(1.0 if projection == "max_norm" else None) for _ in range(N)]
    algorithm = getattr(gossip, name)(lambda params: SGD(params, lr=LR))
    net = gossip.Network(graphs.as_schedule(W))

    def rows():
        return torch.stack([flat(model) for model in models])

    state = None
    for step in range(STEPS):
        for worker, model in enumerate(models):
            backward(model, worker, step)
        grads = torch.stack([torch.cat([p.grad.flatten() for p in model.parameters()]) for model in models])
        state = algorithm.init(rows(), net) if state is None else state
        state.x.copy_(rows())
        state = algorithm.compute(state, lambda x, grads=grads: grads)
        if (step + 1) % REMEMBERING[name] == 0:
            net.begin(step // REMEMBERING[name])
            state = algorithm.communicate(state, net)
        for model, x in zip(models, state.x):
            nn.utils.vector_to_parameters(x.clone(), model.parameters())
            PROJECTIONS[projection](model, step)
    return rows()


def loaded(name, how, alone):
    """How far written weights move without gradients."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(50, 100), nn.Linear(100, 1)).to(
        torch.bfloat16 if how == "half" else torch.float32
    )
    optimizer = wrapped(model, name, alone, lr=0)
    train(model, optimizer, range(6))
    if how == "one number":
        model[0].weight.data[7, 31] = 5
    elif how == "zeros":
        nn.init.zeros_(model[0].weight)
    elif how == "assigned":
        nn.utils.vector_to_parameters(torch.full_like(flat(model), 5), model.parameters())
    else:
        model.load_state_dict({key: torch.full_like(value, 5) for key, value in model.state_dict().items()})
    written = flat(model)
    train(model, optimizer, range(14))
    return float((flat(model) - written).abs().max())


@pytest.mark.parametrize("how", ["state dict", "half", "one number", "zeros", "assigned"])
def test_loaded_weights_persist_and_warn_only_if_load_is_inferred(alone, how, caplog):
    others = ["DPSGD", "Choco", "ExactDiffusion", "GradientTracking", *ANCHORED, *DERIVED]
    for name in others if how == "state dict" else ["DPSGD", "DiLoCo", "DecentLaM", "SGP"]:
        caplog.clear()
        assert loaded(name, how, alone) < 1e-5, name
        assert ["takes them for loaded weights" in text for text in caplog.messages] == [True] * (name in ANCHORED), (
            name
        )


def test_a_write_to_one_weight_in_mid_round_keeps_the_local_progress_of_the_others(alone, caplog):
    ends = []
    for writes in (False, True):
        x = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        optimizer = gossip.wrap(SGD([x], lr=0.1), gossip.DiLoCo(), ONE, transport=alone, local_steps=4)
        for step in range(12):
            if writes and step == 6:
                x.data[0] = 50
            x.grad = torch.ones_like(x)
            optimizer.step()
        ends.append(x.detach().clone())
    assert "takes them for loaded weights" in caplog.text
    assert 45 < ends[1][0] < 50
    assert torch.equal(ends[1][1:], ends[0][1:])


def write_under_push_sum(transport):
    """The weights after a write and a step without an exchange. The push-sum weights are then 3/4 and 5/4."""
    x = nn.Parameter(torch.ones(2, dtype=torch.float64))
    mixing = torch.tensor([[0.5, 0.25], [0.5, 0.75]], dtype=torch.float64)
    optimizer = gossip.wrap(SGD([x], lr=0), gossip.SGP(), mixing, transport=transport, local_steps=2)
    for step in range(3):
        if step == 2:
            x.data[0] = 5
        x.grad = torch.zeros_like(x)
        optimizer.step()
    return x.tolist()


def best_saved(name, transport, folder, **options):
    """The best weights, the export after they were restored, and the ends of the run that goes on and of a resumed one."""
    model, file = embedding(), folder / f"{name}-{len(options)}.pt"
    optimizer = wrapped(model, name, transport, **options)
    train(model, optimizer, range(4))
    with optimizer.average_model():
        best, expected = copy.deepcopy(model.state_dict()), flat(model)
    train(model, optimizer, range(4, 10))
    model.load_state_dict(best)
    gossip.save(file, optimizer)
    exported = torch.cat([value.flatten() for value in gossip.export(file).values()])
    train(model, optimizer, range(10, 17))
    optimizer.finish()
    resumed = wrapped(other := embedding(), name, transport, **options)
    gossip.load(file, resumed)
    train(other, resumed, range(10, 17))
    resumed.finish()
    return expected, exported, flat(model), flat(other)


def swapped(name, by_pointer, transport, folder):
    """Other weights are swapped in for an evaluation and a checkpoint. Returns their average and the end of the training."""
    model, seen = embedding(), []
    optimizer = wrapped(model, name, transport)

    def evaluate(model, step):
        own = [p.data if by_pointer else p.data.clone() for p in model.parameters()]
        for p in model.parameters():
            p.data = torch.full_like(p, transport.rank) if by_pointer else p.data.fill_(transport.rank)
        with optimizer.average_model():
            seen.append(flat(model).unique().tolist())
        seen.append([optimizer.consensus_distance() * 4 / len(flat(model))])
        gossip.save(folder / "swapped.pt", optimizer)
        for p, data in zip(model.parameters(), own):
            p.data = data if by_pointer else p.data.copy_(data)

    train(
        model, optimizer, range(10), lambda model, step: step == 5 and by_pointer is not None and evaluate(model, step)
    )
    return seen, flat(model)


def _all(rank, size, store, folder):
    transport, found = gossip.connect(rank, size, store), {}
    logging.getLogger("gossip").addHandler(heard := BufferingHandler(10**6))

    def note(key, result):
        found[key] = result, [record.getMessage() for record in heard.buffer]
        heard.flush()

    for name in REMEMBERING:
        for projection in PROJECTIONS:
            note((name, projection), projected(name, projection, transport))
    for name in ("SGP", "DiLoCo"):
        note((name, "best"), best_saved(name, transport, folder))
        note((name, "best in flight"), best_saved(name, transport, folder, overlap=True))
    for name in ("SGP", "DiLoCo"):
        note((name, "swapped"), [swapped(name, by_pointer, transport, folder) for by_pointer in (None, False, True)])
    note(("SGP", "push-sum"), write_under_push_sum(transport))
    return found


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("writes")
    return made_once(tmp_path_factory, __name__, lambda: values(launch(_all, N, folder, folder, timeout=280)))


@pytest.mark.integration
@pytest.mark.parametrize("projection", PROJECTIONS)
@pytest.mark.parametrize("name", REMEMBERING)
def test_projection_counts_as_part_of_the_local_update(ranks, name, projection):
    found, warnings = zip(*(rank[name, projection] for rank in ranks))
    torch.testing.assert_close(torch.stack(found), simulated(name, projection), rtol=0, atol=1e-10)
    if projection != "max_norm":  # whose writes may be no longer than the steps
        assert ["takes that for a projection" in text for text in warnings[0]] == [True]


@pytest.mark.integration
def test_a_write_under_sgp_is_scaled_by_the_push_sum_weight(ranks):
    assert [rank["SGP", "push-sum"] for rank in ranks] == [(pytest.approx([5, 1]), [])] * N


@pytest.mark.integration
def test_the_best_weights_are_saved_and_the_run_resumes_from_them(ranks):
    for rank in ranks:
        for key in (key for key in rank if key[1].startswith("best")):
            best, exported, unbroken, resumed = rank[key][0]
            torch.testing.assert_close(exported, best, rtol=0, atol=1e-14, msg=str(key))
            torch.testing.assert_close(resumed, unbroken, rtol=0, atol=1e-14, msg=str(key))
    assert "may amplify" in ranks[0]["DiLoCo", "best in flight"][1][0]


@pytest.mark.integration
@pytest.mark.parametrize("name", ["SGP", "DiLoCo"])
def test_temporarily_swapping_weights_does_not_affect_training(ranks, name):
    for rank in ranks:
        ((_, plain), *runs), warnings = rank[name, "swapped"]
        for seen, end in runs:
            assert seen == [[0.5], [pytest.approx(1.0)]]
            assert torch.equal(end, plain)
        assert not warnings


@pytest.mark.parametrize("projection", ["clamp", "rows"])
def test_writes_take_effect_under_the_live_clock(alone, projection, tmp_path):
    ends = []
    for clock in ("lockstep", "live"):
        model = embedding()
        optimizer = gossip.wrap(
            SGD(model.parameters(), lr=LR), gossip.DPSGD(), ONE, model=model, transport=alone, clock=clock
        )
        train(model, optimizer, range(5), PROJECTIONS[projection])
        optimizer.finish()
        ends.append(flat(model))
    assert torch.equal(*ends)
    nn.init.constant_(model[1].bias, 5)
    gossip.save(tmp_path / "run.pt", optimizer)
    assert gossip.export(tmp_path / "run.pt")["1.bias"] == 5


def test_a_live_write_keeps_the_exchanges_since_the_snapshot(alone):
    x = nn.Parameter(torch.zeros(2))
    optimizer = gossip.wrap(SGD([x], lr=0), gossip.DPSGD(), ONE, transport=alone, clock="live")
    x.grad = torch.zeros(2)
    for expected in ([1, 10], [12, 20], [23, 30]):  # the first write replaces its columns
        optimizer.live.x.add_(10)  # as an exchange would
        x.data[0] += 1
        optimizer.step()
        assert x.tolist() == expected


class Flattening(nn.Module):
    """Moves its LSTM's weights into one new buffer in every pass, as `flatten_parameters` does under cuDNN."""

    def __init__(self, flattens=True, frozen=False):
        super().__init__()
        torch.manual_seed(0)
        self.lstm, self.head, self.flattens = nn.LSTM(2, 3).requires_grad_(not frozen), nn.Linear(3, 2), flattens

    def forward(self, inputs):
        weights = list(self.lstm.parameters()) if self.flattens else []
        with torch.no_grad():
            buffer, start = torch.cat([inputs.new_zeros(0), *(p.flatten() for p in weights)]), 0
            for p in weights:
                p.set_(buffer.untyped_storage(), start, p.shape)
                start += p.numel()
        return self.head(self.lstm(inputs[None])[0][0])


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [(gossip.DPSGD(), {}), (gossip.DPSGD(), {"buckets": 2}), (gossip.SGP(), {}), (gossip.DiLoCo(), {"local_steps": 4})],
)
def test_moving_weights_to_new_storage_does_not_affect_training(alone, algorithm, options, caplog):
    ends, inputs = [], torch.linspace(-1, 1, 8).view(4, 2)
    for model in (Flattening(False), Flattening()):
        optimizer = gossip.wrap(SGD(model.parameters(), lr=0.1), algorithm, ONE, transport=alone, **options)
        for _ in range(15):
            optimizer.zero_grad()
            (model(inputs) - inputs).square().mean().backward()
            optimizer.step()
            with torch.no_grad(), optimizer.average_model():
                model(inputs)
        ends.append(flat(model))
    assert torch.equal(*ends)
    assert not caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("frozen", [False, True])
def test_simulation_supports_weights_moved_to_new_storage(frozen):
    inputs = torch.randn(16, 2, generator=torch.Generator().manual_seed(0))
    data, options = (inputs, inputs.argmax(1)), {"n": 2, "rounds": 3, "folder": None, "progress": False}
    plain, flattening = (experiments.run(Flattening(each, frozen), data, data, **options) for each in (False, True))
    assert torch.equal(plain.models, flattening.models)


def test_pruning_during_training_matches_unwrapped_optimizer(alone, tmp_path):
    ends = []
    for wraps in (False, True):
        model = embedding()
        optimizer = SGD(model.parameters(), lr=LR)
        optimizer = gossip.wrap(optimizer, gossip.DPSGD(), ONE, model=model, transport=alone) if wraps else optimizer
        for step in range(9):
            if step in (3, 6):
                prune.l1_unstructured(model[0], "weight", 0.5) if step == 3 else prune.remove(model[0], "weight")
            backward(model, 0, step)
            optimizer.step()
        ends.append(flat(model))
    assert torch.equal(*ends)


def test_aliasing_parameter_storage_after_wrap_raises(alone):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
    model[1].weight.data = model[0].weight.data
    with pytest.raises(RuntimeError, match="the memory of another parameter"):
        optimizer.step()


@pytest.mark.parametrize("flags", [{"sharded": False}, {"background": True}, {"sharded": False, "background": "red"}])
def test_extras_named_like_save_flags_round_trip(alone, tmp_path, flags, caplog):
    optimizer = gossip.wrap(SGD(embedding().named_parameters()), gossip.DPSGD(), ONE, transport=alone)
    assert gossip.save(tmp_path / "run.pt", optimizer, epoch=1, **flags) is None
    assert gossip.load(tmp_path / "run.pt", optimizer) == {"epoch": 1, **flags}
    assert ("pass both" in caplog.text) == (flags == {"background": True})


def test_loaded_save_flags_are_readable_but_not_listed_as_extras(alone, tmp_path):
    optimizer = gossip.wrap(SGD(embedding().named_parameters()), gossip.DPSGD(), ONE, transport=alone)
    gossip.save(tmp_path / "run.pt", optimizer, epoch=1, sharded=True)
    saved = gossip.load(tmp_path / "run.pt", optimizer)
    assert (saved, saved["sharded"], saved.get("sharded"), "background" in saved) == ({"epoch": 1}, True, True, False)
    gossip.save(tmp_path / "again.pt", optimizer, former=saved)
    assert gossip.load(tmp_path / "again.pt", optimizer) == {"former": {"epoch": 1}}
