"""Datasets, lists and streams are read batch by batch, and Hugging Face models run as they are."""

import itertools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.nn.utils.rnn import pad_sequence
from torch.testing import assert_close
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

import experiments
from experiments.data.partition import dirichlet
from experiments.data.sampling import sources
from experiments.data.tasks import own
from tests.support import forks

QUIET = {"folder": None, "progress": False}
X, Y = torch.randn(24, 4, generator=torch.Generator().manual_seed(0)), torch.arange(24) % 2
ALL = torch.arange(3)


def noisy(i):
    """Its number, and a draw of each global generator."""
    return torch.tensor([i % 1000, torch.rand(()), np.random.rand(), random.random()]), i % 2  # noqa: NPY002


class Noisy(Dataset):
    def __init__(self, size=12):
        self.size, self.reads = size, 0

    def __len__(self):
        return self.size

    def __getitem__(self, i):
        self.reads += 1
        return noisy(i)


class Flowing(IterableDataset):
    def __iter__(self):
        return map(noisy, range(13))


def endless():
    return map(noisy, itertools.count())


def task_of(train, **options):
    return own.of(lambda: nn.Linear(4, 2), train, (X, Y), 3, batch=4, **options)


@pytest.mark.parametrize("train", [Noisy(), Flowing()], ids=["dataset", "stream"])
def test_random_transforms_depend_only_on_seed_worker_and_step(train):
    task, state = task_of(train), torch.get_rng_state()
    steps = torch.stack([task.batch(ALL, step)[0] for step in range(4)])
    assert torch.equal(state, torch.get_rng_state())
    assert all(sorted(epoch[..., 0].flatten().tolist()) == list(range(12)) for epoch in steps)
    assert steps[..., 1:].unique().numel() == steps[..., 1:].numel()
    for other in (task, task_of(train)):
        assert torch.equal(other.batch(torch.tensor([2, 0]), torch.tensor([3, 1]))[0], steps[[3, 1], [2, 0]])
        assert torch.equal(other.batch(ALL[1:2], 2)[0], steps[2, 1:2])
    assert not torch.equal(task_of(train, seed=1).batch(ALL, 0)[0][..., 1:], steps[0, ..., 1:])


@pytest.mark.integration
@forks
def test_num_workers_does_not_change_the_batches():
    here, ahead = task_of(Noisy()), task_of(Noisy(), num_workers=1)
    for step in (0, 1, 5, 6, torch.tensor([2, 0, 1])):
        assert_close(ahead.batch(ALL, step), here.batch(ALL, step), rtol=0, atol=0)


@pytest.mark.integration
def test_large_dataset_is_read_lazily():
    data = Noisy(100_000)
    experiments.run(nn.Linear(4, 2), data, (X, Y), n=3, batch=4, rounds=5, lr=1e-6, **QUIET)
    assert data.reads < 400
    data.targets = torch.arange(100_000) % 2
    assert task_of(data, partition=lambda y, n, seed: dirichlet(y, n, 1.0, seed=seed)).partition.counts.shape == (3, 2)
    assert data.reads < 800


@pytest.mark.integration
@pytest.mark.parametrize("train", [Noisy(), endless, TensorDataset(X, Y)], ids=["dataset", "stream", "tensors"])
def test_resumed_run_matches_an_uninterrupted_run(train, tmp_path):
    options = {"n": 3, "batch": 4, "lr": 1e-3, "folder": tmp_path, "progress": False, "clock": "asynchronous"}
    first = experiments.run("logreg", train, Flowing(), rounds=3, checkpoint_every=3, **options)
    resumed = experiments.run("logreg", train, Flowing(), rounds=6, resume=str(first.folder), **options)
    assert_close(resumed.models, experiments.run("logreg", train, Flowing(), rounds=6, **options).models)


class Two(nn.Linear):
    def forward(self, left, right):
        return {"logits": super().forward(torch.cat([left, right], -1))}


FORMS = {
    "tuple": ((X[:, :1], X[:, 1:]), Y),
    "dict": ({"right": X[:, 1:].numpy(), "left": X[:, :1].double()}, Y),
    "columns": {"right": X[:, 1:], "left": X[:, :1], "labels": Y},
    "TensorDataset": TensorDataset(X[:, :1], X[:, 1:], Y),
    "triples": [(x[:1], x[1:], int(y)) for x, y in zip(X, Y)],
    "column of classes": [((x[:1], x[1:]), y[None]) for x, y in zip(X, Y)],
    "records": [{"left": x[:1], "right": x[1:], "label": y, "name": "a"} for x, y in zip(X.tolist(), Y.tolist())],
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("batch", [4, None])
def test_all_sample_formats_give_the_same_gradients_and_metrics(form, batch):
    plain = own.of(lambda: nn.Linear(4, 2), (X, Y), (X, Y), 5, batch=batch)
    task, x = own.of(lambda: Two(4, 2), FORMS[form], FORMS[form], 5, batch=batch), torch.randn(3, 10)
    for flipped in (0, 1):
        assert_close(task.gradient(x, ALL, 2), plain.gradient(x, ALL, 2))
        for each in (task, plain):
            each.flip_labels([flipped])
    assert_close(task.evaluate(x), plain.evaluate(x), rtol=1e-5, atol=1e-6)


def test_uint8_inputs_are_scaled_for_zipped_mapped_and_dict_samples():
    pixels = (X * 30 + 128).byte()
    records = [{"label": y, "image": x} for x, y in zip(pixels, Y)]
    for train in (zip(*zip(pixels, Y)), list(zip(*zip(pixels, Y))), map(np.asarray, (pixels, Y)), records):
        task = own.of("logreg", train, (pixels, Y), 3)
        assert_close(task.batch(ALL, 0)[0], pixels[task.batches(ALL, 0)] / 255)


def test_unsupported_data_raises_and_unseeded_data_warns(monkeypatch):
    for train, options, words in [
        (endless(), {}, "only once.*Pass the function"),
        (DataLoader(Noisy()), {}, "Pass its dataset"),
        ([], {}, "train has no samples"),
        ([(torch.ones(k), 0) for k in (1, 2, 3)], {}, "Pass a collate_fn"),
        (Flowing(), {"partition": dirichlet}, "Use partition=iid"),
    ]:
        with pytest.raises(ValueError, match=words):
            task_of(train, **options)
    monkeypatch.setattr(sources, "LONGEST", 100)
    with pytest.raises(ValueError, match="test is a stream .* may be endless"):
        own.of(nn.Linear(4, 2), (X, Y), endless, 3)
    private = np.random.default_rng(0)
    with pytest.warns(UserWarning, match="cannot be repeated"):
        task_of(lambda: ((private.random(4), 0) for _ in range(9)))


def test_dataset_is_kept_in_memory_only_if_two_whole_passes_agree():
    class Rare(Noisy):
        def __getitem__(self, i):
            self.reads += 1
            return X[i] + (self.reads == self.changed), Y[i]

    data = Rare(24)
    data.changed = None
    assert torch.equal(task_of(data).inputs, X)
    data.reads, data.changed = 0, 35  # after the first samples were read twice
    with pytest.warns(UserWarning, match="cannot be repeated"):
        assert isinstance(task_of(data).train, sources.Loaded)


def test_labels_of_subsets_come_from_the_listed_targets():
    data = Noisy(2000)
    data.targets = [i % 2 for i in range(2000)]
    order = torch.randperm(2000, generator=torch.Generator().manual_seed(0))
    joined = ConcatDataset([Subset(Subset(data, order), range(1500)), Subset(data, [1, 1, 4])])
    task = task_of(joined, partition=lambda y, n, seed: dirichlet(y, n, 1.0, seed=seed))
    assert task.partition.labels.tolist() == [*(order[:1500] % 2).tolist(), 1, 1, 0]
    assert data.reads < 300

    class Relabelled(Subset):
        def __getitem__(self, i):
            return X[0], int(i == 7)

        __getitems__ = None

    assert sources.Loaded(Relabelled(data, range(0, 2000, 2))).listed_targets is None


def padded(texts):
    labels = pad_sequence(texts, batch_first=True, padding_value=-100)
    return {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long(), "labels": labels}


@pytest.mark.integration
@pytest.mark.parametrize("lora", [False, True])
def test_a_language_model_of_hugging_face_needs_no_wrapper(lora):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=7, **sizes))
    seen, frozen = set(), model.lm_head
    if lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
        frozen.register_forward_hook(lambda layer, *_: seen.add(layer.weight.data_ptr()))
    texts = [torch.arange(i, i + 3 + i // 20) % 7 for i in range(100)]
    task = own.of(model, texts, texts, 3, batch=4, collate_fn=padded)
    trained = [p for p in model.parameters() if p.requires_grad]
    for g, index in zip(task.gradient(task.initial().repeat(3, 1), ALL, 0)[0], task.batches(ALL, 0)):
        loss = model(**padded([texts[i] for i in index])).loss
        assert_close(g, parameters_to_vector(torch.autograd.grad(loss, trained)))
    result = experiments.run(model, texts, texts, n=3, rounds=4, batch=4, collate_fn=padded, **QUIET)
    assert seen == ({frozen.weight.data_ptr()} if lora else set())
    outputs, following = result.model(**padded(texts)), padded(texts)["labels"][:, 1:]
    right = (outputs.logits[:, :-1].argmax(-1) == following)[following >= 0]
    assert result["eval/average/accuracy"] == pytest.approx(float(right.double().mean()))
    assert result["eval/average/loss"] == pytest.approx(outputs.loss.item())
    assert result["eval/average/loss"] < result.rows[0]["eval/average/loss"]


@pytest.mark.integration
def test_hugging_face_classifier_trains_on_hugging_face_datasets():
    transformers, datasets = pytest.importorskip("transformers"), pytest.importorskip("datasets")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=7, **sizes))
    ids = torch.randint(1, 7, (24, 5))
    data = datasets.Dataset.from_dict({"text": ["a"] * 24, "input_ids": ids.tolist(), "label": Y.tolist()})
    for train, test in ((data, data), (data.to_iterable_dataset(), data), ((ids, Y), (ids, Y))):
        result = experiments.run(model, train, test, n=3, rounds=2, batch=4, **QUIET)
        outputs = result.model(ids, labels=Y)
        assert result["eval/average/loss"] == pytest.approx(outputs.loss.item())
        assert result["eval/average/accuracy"] == (outputs.logits.argmax(1) == Y).double().mean()
