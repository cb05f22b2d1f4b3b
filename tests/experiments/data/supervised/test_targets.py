"""The labels and the accuracy of one-hot and binary targets, and what becomes of the runs that misread them."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import experiments
import gossip
from experiments._migrations.corrections import find_corrections
from experiments.data.chance import find_chance
from experiments.data.models import seeded
from experiments.data.partition import by_label, dirichlet, split_file
from experiments.data.sampling.sources import Loaded, Tensors
from experiments.data.supervised.intake import labels_of
from experiments.data.tasks import own
from experiments.record import records
from experiments.record.provenance.data_traits import get_traits, read_traits
from gossip.utils.once import forget_warnings
from tests.support.problem_forms import BINARY, ONE_HOT, Net, X, Y, logistic, of_probabilities, soft_entropy

SMALL = {"n": 4, "rounds": 2, "progress": False}


def make_task(model, targets, loss, inputs=X, **options):
    forget_warnings()
    return own.of(model, (inputs, targets), (inputs, targets), 4, loss=loss, **options)


def test_binary_floats_that_deciles_separate_keep_their_labels():
    targets = (torch.arange(300) % 4 == 0).float()
    assert torch.equal(labels_of(Tensors(X, targets)), 7 * targets.long())


def test_rows_are_classes_only_if_all_are_one_hot():
    targets = ONE_HOT.clone()
    targets[-1] = 1
    for samples in (Tensors(X, targets), Loaded(list(zip(X, targets)))):
        assert torch.equal(labels_of(samples), targets[:, 0])
    assert not get_traits(make_task(nn.Linear(5, 10), targets, logistic))


@pytest.mark.parametrize("start", [0.0, 0.01, 0.5])
@pytest.mark.parametrize("is_sigmoid", [False, True])
def test_threshold_follows_the_model_and_not_its_first_outputs(start, is_sigmoid):
    model = nn.Sequential(nn.Linear(5, 1), nn.Sigmoid() if is_sigmoid else nn.Identity())
    nn.init.zeros_(model[0].weight)
    nn.init.constant_(model[0].bias, start)
    state = torch.get_rng_state()
    task = make_task(model, BINARY, lambda o, t: of_probabilities(o if is_sigmoid else o.sigmoid(), t))
    assert torch.equal(state, torch.get_rng_state())
    assert not task.oracle.model[0].weight.any()
    assert task.evaluate(torch.tensor([[1, 1, 0, 0, 0, -0.3]]))["accuracy"] == 1
    assert bool(get_traits(task)) == is_sigmoid


@pytest.mark.parametrize(("dtype", "label"), [(torch.int64, 1), (torch.float32, 7)])
def test_two_one_hot_classes_keep_the_split_of_their_first_column(dtype, label, caplog):
    targets = F.one_hot((torch.arange(300) % 4 > 0).long())
    partition = partial(dirichlet, alpha=1.0)
    task = make_task(nn.Linear(5, 2), targets.to(dtype), soft_entropy, partition=partition)
    assert all(map(torch.equal, task.partition, partition(label * targets[:, 0], 4)))
    assert not task.data_traits
    assert "swap their numbers" in caplog.text


def test_one_hot_masks_with_a_binary_loss_count_each_output():
    images, targets = X.view(100, 3, 5).mT, F.one_hot(Y.view(100, 3)).mT
    model = seeded(0, nn.Conv1d, 5, 10, 1)
    task = make_task(model, targets, logistic, images)
    expected = ((model(images) > 0) == targets).double().mean()
    assert float(task.evaluate(task.initial()[None])["accuracy"]) == pytest.approx(float(expected))
    assert find_chance(task) == 0.9
    assert not get_traits(task)


def test_one_hot_masks_get_the_accuracy_and_chance_of_their_classes():
    images, classes = X.view(100, 3, 5).mT, Y.view(100, 3)
    model = seeded(0, nn.Conv1d, 5, 10, 1)
    task = make_task(model, F.one_hot(classes).mT, soft_entropy, images)
    expected = (model(images).argmax(1) == classes).double().mean()
    assert float(task.evaluate(task.initial()[None])["accuracy"]) == pytest.approx(float(expected))
    assert find_chance(task) == int(Y.bincount().max()) / len(Y)


@pytest.mark.parametrize("is_saved", [False, True])
def test_partition_that_fits_only_the_former_labels_is_kept_with_a_warning(is_saved, tmp_path, caplog):
    partition = partial(by_label, classes_per_worker=1)
    former = partition(ONE_HOT[:, 0], 4)
    if is_saved:
        split_file.save(former, tmp_path / "split.json")
        partition = partial(split_file.load, path=str(tmp_path / "split.json"))
    task = make_task(nn.Linear(5, 10), ONE_HOT, soft_entropy, partition=partition)
    assert all(map(torch.equal, task.partition, former))
    assert "labels that merge classes" in caplog.text
    assert not task.data_traits


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize(
    ("labels", "flipped"),
    [
        ([-1, 1], [1, -1]),
        ([1, 2, 7], [7, 2, 1]),
        ([0, 1, 3], [3, 2, 0]),
        ([-1, 0, 1], [-1, 1, 0]),
        ([-100, 1, 2], [-100, 2, 1]),
    ],
)
def test_flip_reverses_the_sorted_classes(labels, flipped, is_lazy):
    index = Y % len(labels)
    x, y = index[:, None].float(), torch.tensor(labels)[index]
    train = Loaded(list(zip(x, y))) if is_lazy else (x, y)
    task = own.of(nn.Linear(1, 1), train, (x, y), 2, loss=lambda o, t: (o[:, 0] - t).square().mean())
    task = task.with_flipped_labels([1])
    for (inputs, targets), expected in zip(task.each_batch(torch.arange(2), 0), (labels, flipped)):
        assert torch.equal(targets, torch.tensor(expected)[inputs[:, 0].long()])
    assert ("other_classes" in get_traits(task)) == (0 not in labels)


def test_flip_refuses_one_hot_targets():
    with pytest.raises(ValueError, match="argmax"):
        make_task(nn.Linear(5, 10), ONE_HOT, soft_entropy).flip_labels([0])


@pytest.mark.parametrize("shape", [(300,), (100, 3)])
def test_default_loss_applies_no_second_softmax(shape, caplog):
    x, y = X.view(*shape, 5), Y.view(shape)
    plain = seeded(0, nn.Linear, 5, 10)
    model = nn.Sequential(plain, nn.Softmax(-1))
    task, expected = (make_task(each, y, None, x) for each in (model, plain))
    rows, workers = task.initial().expand(4, -1), torch.arange(4)
    torch.testing.assert_close(task.gradient(rows, workers, 0), expected.gradient(rows, workers, 0))
    torch.testing.assert_close(task.evaluate(rows), expected.evaluate(rows))
    torch.testing.assert_close(*(gossip.Oracle(each)(rows[:1], x[None], y[None]) for each in (model, plain)))
    assert task.gradient(1e4 * rows, workers, 0)[0].isfinite().all()
    assert not caplog.text


@pytest.mark.parametrize("names", [list("abcde"), list(range(5))])
@pytest.mark.parametrize("wrap", [lambda table: table, lambda table: (table,), lambda table: {"input": table}])
def test_columns_of_the_test_set_are_matched_by_name(names, wrap):
    table = pytest.importorskip("pandas").DataFrame(X.numpy(), columns=names)
    model = seeded(0, nn.Linear, 5, 10)
    task = own.of(model, (wrap(table), Y), (wrap(table[names[::-1]]), Y), 4)
    assert task.evaluate(task.initial()[None])["loss"].item() == pytest.approx(F.cross_entropy(model(X), Y).item())
    assert get_traits(task) == ["test_columns"]


def test_columns_that_match_neither_by_name_nor_by_position_are_refused():
    tables = [pytest.importorskip("pandas").DataFrame(X.numpy(), columns=list(names)) for names in ("abcde", "bacdx")]
    with pytest.raises(ValueError, match="columns of test.*do not match"):
        own.of(nn.Linear(5, 10), *((table, Y) for table in tables), 4)


@pytest.mark.integration
def test_runs_from_before_a_mend_of_their_inputs_keep_their_own_row(tmp_path, monkeypatch):
    def signed(outputs, targets):
        return F.softplus(-targets * outputs[:, 0]).mean()

    options = SMALL | {"loss": signed, "attack": "label_flip"}
    for name, y, rows in [("signs", 2 * BINARY - 1, 2), ("bits", BINARY, 1)]:
        run = partial(experiments.run, nn.Linear(5, 1), (X, y), (X, y), folder=tmp_path / name, **options)
        with monkeypatch.context() as former:
            former.setattr("experiments.record.provenance.identity.REVISION", 15)
            former.setattr("experiments.jobs.recording.get_traits", lambda task: [])
            run(seed=0)
        run(seed=1)
        assert len(experiments.compare(tmp_path / name, figure=False).rows) == rows


@pytest.mark.integration
def test_only_earlier_runs_with_the_same_cause_count_as_corrected(tmp_path):
    entropy = nn.CrossEntropyLoss()
    cases = [
        (ONE_HOT.float(), entropy, "dirichlet", ["encoded_classes"]),
        (ONE_HOT.float(), entropy, "lognormal", []),
        (Y, entropy, "dirichlet", []),
        (ONE_HOT, soft_entropy, "iid", ["not_binary_logits"]),
        (ONE_HOT, lambda o, t: entropy(o, t.float()), "iid", []),
    ]
    headers = []
    for y, loss, partition, _ in cases:
        run = experiments.run(
            nn.Linear(5, 10), (X, y), (X, y), loss=loss, partition=partition, folder=tmp_path, **SMALL
        )
        headers.append(records.read_header(run.folder))
    earlier = [header | {"data_traits": []} for header in headers]
    for (*_, expected), header, traits in zip(cases, earlier, read_traits(earlier + headers)):
        assert [each.trait for each in find_corrections(header["config"], 10, traits)] == expected


@pytest.mark.integration
def test_each_run_of_a_task_records_its_caveat(tmp_path):
    task = make_task(nn.Linear(5, 10), Y, None, labels=0 * Y, partition=partial(dirichlet, alpha=1.0))
    for run in experiments.sweep(task, over={"lr": [0.1, 0.2]}, folder=tmp_path, **SMALL):
        assert "found only one label" in str(experiments.compare(run.folder))


@pytest.mark.parametrize("is_multi_label", [False, True])
def test_multi_label_task_counts_each_output_also_if_its_test_set_is_one_hot(is_multi_label, caplog):
    targets = ONE_HOT.clone()
    targets[-1] |= is_multi_label
    model = seeded(0, nn.Linear, 5, 10)
    forget_warnings()
    task = own.of(model, (X, targets), (X, ONE_HOT), 4, loss=logistic)
    hits = (model(X) > 0) == ONE_HOT
    assert float(task.evaluate(task.initial()[None])["accuracy"]) == pytest.approx(float(hits.double().mean()))
    assert ("largest output" in caplog.text) != is_multi_label


@pytest.mark.parametrize("classes", [2, 10])
@pytest.mark.parametrize(
    ("loss", "is_binary"),
    [
        (nn.MultiLabelSoftMarginLoss(), True),
        (lambda o, t: -(50 * t * o.sigmoid().log() + (1 - t) * (1 - o.sigmoid()).log()).mean(), True),
        (lambda o, t: (1 - (2 * t - 1) * o).relu().mean(), True),
        (lambda o, t: 1 - 2 * (o.sigmoid() * t).sum() / (o.sigmoid() + t).sum(), True),
        (soft_entropy, False),
        (lambda o, t: (o.exp().sum(1).log() - (o * t).sum(1)).mean(), False),
        (lambda o, t: ((1 - t + o).amax(1) - (o * t).sum(1)).mean(), False),
        (lambda o, t: (o - t).square().mean(), False),
    ],
    ids=["soft margin", "weighted", "hinge", "dice", "softmax", "exponentials", "multiclass hinge", "squared"],
)
def test_one_hot_targets_count_each_output_only_under_a_binary_loss(loss, is_binary, classes, caplog):
    model, targets = seeded(0, nn.Linear, 5, classes), F.one_hot(Y % classes)
    task = make_task(model, targets, loss)
    hits = (model(X) > 0) == targets if is_binary else model(X).argmax(1) == Y % classes
    assert float(task.evaluate(task.initial()[None])["accuracy"]) == pytest.approx(float(hits.double().mean()))
    assert ("largest output" in caplog.text) == is_binary


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), nn.BCEWithLogitsLoss(), nn.MSELoss(), soft_entropy])
def test_one_hot_test_set_is_read_as_often_as_any_other(loss):
    class Counted(torch.utils.data.Dataset):
        def __init__(self, targets):
            self.rows, self.reads = targets, 0

        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            self.reads += 1
            return X[index], self.rows[index]

    one_hot, smoothed = Counted(ONE_HOT.float()), Counted(0.9 * ONE_HOT + 0.01)
    for test in (one_hot, smoothed):
        own.of(nn.Linear(5, 10), (X, test.rows), Loaded(test), 4, loss=loss).evaluate(torch.zeros(1, 60))
    assert one_hot.reads == smoothed.reads


def test_one_hot_training_targets_go_with_class_numbers_in_a_test_dataset():
    model = seeded(0, nn.Linear, 5, 10)
    task = own.of(model, (X, ONE_HOT.float()), Loaded(list(zip(X, Y))), 4, loss=nn.CrossEntropyLoss())
    expected = (model(X).argmax(1) == Y).double().mean()
    assert float(task.evaluate(task.initial()[None])["accuracy"]) == pytest.approx(float(expected))


@pytest.mark.parametrize(("function", "is_binary"), [(F.multilabel_soft_margin_loss, True), (soft_entropy, False)])
def test_kind_of_a_loss_is_found_for_dict_outputs_and_without_changing_its_state(function, is_binary):
    calls = []

    def loss(outputs, targets):
        calls.append(bool(outputs["logits"].any()))
        return function(outputs["logits"], targets)

    task = make_task(Net(10, lambda scores: {"logits": scores}), ONE_HOT, loss)
    assert ("not_binary_logits" in get_traits(task)) != is_binary
    assert all(calls)


NOISE = torch.Generator()


def test_looking_for_probabilities_leaves_a_layers_generator_alone():
    class Noisy(nn.Linear):
        def forward(self, x):
            return super().forward(x + torch.randn(x.shape, generator=NOISE)).sigmoid()

    states = []
    for targets in (BINARY.float(), BINARY / 2):
        NOISE.manual_seed(0)
        make_task(Noisy(5, 1), targets.view(-1, 1), nn.MSELoss())
        states.append(NOISE.get_state())
    assert torch.equal(*states)


def test_column_of_targets_causes_no_further_call_of_the_loss():
    calls = []

    def loss(outputs, targets):
        calls.append(targets.ndim)
        return (outputs - targets.flatten()).square().mean()

    for targets in (X[:, 0], X[:, :1]):
        make_task(Net(1, torch.flatten), targets, loss)
    assert calls.count(1) == calls.count(2)


@pytest.mark.parametrize(
    ("function", "broadcasts"),
    [
        (lambda o, t: (o.sigmoid() - t.to(o)).abs().mean(), True),
        (lambda o, t: F.l1_loss(o, t.view_as(o)), False),
        (lambda o, t: ((o[:, None] - o) * (t - t[:, 0])).relu().mean(), False),
    ],
)
def test_broadcasting_gets_a_warning_and_a_ranking_loss_none(function, broadcasts, caplog):
    task = make_task(Net(1, torch.flatten), X[:, :1], function, metrics={"error": function})
    task.evaluate(task.initial()[None])
    assert [f"{name} compares each output" in caplog.text for name in ("loss", "metric error")] == [broadcasts] * 2


def test_own_function_of_a_column_is_refused_only_if_it_broadcasts(caplog):
    for function in (lambda o, t: F.mse_loss(o, t.unsqueeze(1)), lambda o, t: (o[..., 0] - t).abs().mean()):
        make_task(nn.Linear(5, 1), X[:, 0], function, metrics={"error": function})
    assert not caplog.text
    for function in (lambda o, t: (o - t).abs().mean(), lambda o, t: (o.flatten() - t + o - t).square().mean()):
        with pytest.raises(ValueError, match="compares each output with every target"):
            make_task(nn.Linear(5, 1), X[:, 0], function)


@pytest.mark.parametrize("loss", [nn.MSELoss(), F.l1_loss, partial(F.huber_loss, delta=2.0), nn.PoissonNLLLoss()])
def test_loss_of_torch_that_broadcasts_is_refused(loss, caplog):
    for model, targets in ((Net(1, torch.flatten), X[:, :1]), (nn.Linear(5, 3), X[:, :1]), (nn.Linear(5, 1), X[:, 0])):
        with pytest.raises(ValueError, match="loss would .* broadcast"):
            make_task(model, targets, loss)
    with pytest.raises(ValueError, match="error would .* broadcast"):
        make_task(Net(1, torch.flatten), X[:, :1], None, metrics={"error": loss})
    make_task(Net(1, torch.flatten), X[:, 0], loss)
    assert not caplog.text


@pytest.mark.parametrize(
    ("last", "targets", "loss"),
    [
        (nn.Softmax(1), Y, nn.CrossEntropyLoss()),
        (nn.Softmax(1), Y, partial(F.cross_entropy, label_smoothing=0.1)),
        (nn.Sigmoid(), (X[:, :1] > X.repeat(1, 2)).float(), nn.BCEWithLogitsLoss()),
        (nn.Sigmoid(), (X[:, :1] > X.repeat(1, 2)).float(), nn.MultiLabelSoftMarginLoss()),
    ],
)
def test_second_softmax_or_sigmoid_is_refused_only_in_a_loss_of_torch(last, targets, loss, caplog):
    class OnlyInTests(nn.Module):
        def forward(self, x):
            return x if self.training else last(x)

    def make(layer, loss):
        return make_task(nn.Sequential(nn.Linear(5, 10), layer), targets, loss)

    with pytest.raises(ValueError, match=f"applies a {type(last).__name__.lower()} again"):
        make(last, loss)
    make(nn.LogSoftmax(1), loss)
    assert not caplog.text
    assert make(last, lambda outputs, targets: loss(outputs, targets)).n == make(OnlyInTests(), loss).n == 4


def test_cross_entropy_over_one_output_is_not_refused_beside_other_terms(caplog):
    make_task(nn.Linear(5, 1), X[:, :1], lambda o, t: F.cross_entropy(o, t) + (o - t).square().mean())
    assert "always 0" in caplog.text


def test_a_stated_loss_confirms_a_problem_without_accuracy(caplog):
    masks = (X > 0).float()
    make_task(nn.Sequential(nn.Linear(5, 5), nn.Sigmoid()), masks, lambda o, t: 1 - 2 * (o * t).sum() / (o + t).sum())
    ratings = (Y % 5 * (torch.arange(len(Y)) % 7 == 0)).float()[:, None]
    make_task(nn.Linear(5, 1), ratings, nn.MSELoss(), partition=partial(dirichlet, alpha=1.0))
    assert not caplog.text
    make_task(nn.Sequential(nn.Linear(5, 5), nn.Sigmoid()), masks, None)
    assert "no accuracy" in caplog.text


def test_several_labels_are_not_called_one_hot():
    with pytest.raises(ValueError, match=r"\)\. For several labels.*BCEWithLogitsLoss"):
        make_task(nn.Linear(5, 5), (X > 0).long(), None)


@pytest.mark.parametrize("workers", [2, 4])
def test_lists_of_the_workers_inputs_and_targets_get_a_caveat(workers, caplog):
    train = list(X.chunk(workers)), list(X[:, :1].chunk(workers))
    forget_warnings()
    own.of(nn.Linear(5, 1), train, (X, X[:, :1]), 2)
    assert f"{workers} workers" in caplog.text
    assert "zip(*train)" in caplog.text


def test_lists_of_sequences_and_their_targets_get_none(caplog):
    data = list(X.chunk(30)), list(X[:, :1].chunk(30))
    forget_warnings()
    own.of(nn.Linear(5, 1), data, (X.view(30, 10, 5), X[:, :1].view(30, 10, 1)), 4)
    own.of(nn.Linear(5, 1), data, data, 4)
    assert not caplog.text
