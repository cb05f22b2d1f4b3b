"""Supervised problems in the forms in which researchers hold them.

A form is solved by `problem.solve(**setting | changes)`, for each of the problem's settings. Some forms are refused.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
import pandas as pd
import scipy.sparse
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset, default_collate, random_split

import experiments
import gossip


class Problem(NamedTuple):
    """`solve()` is the reference. Each form and each setting replaces some of its keywords."""

    name: str
    solve: Callable
    settings: dict[str, dict]
    forms: list[tuple[str, str, dict]]


def form(name, cause, **changes):
    """`cause` is a regular expression. A message names the cause if it matches. With None, the result must be the same."""
    return name, cause, changes


RANDOM = torch.Generator().manual_seed(0)
X = torch.randn(300, 5, generator=RANDOM)
Y = (X @ torch.randn(5, 10, generator=RANDOM)).argmax(1)
BINARY = (X[:, 0] + X[:, 1] > 0.3).long()
MOSTLY_ONES = (X[:, 0] > -1.6).long()
ONE_HOT = F.one_hot(Y)
VALUES = (10 * X @ torch.randn(5, generator=RANDOM)).round()
INDEX = torch.randperm(300, generator=RANDOM).numpy()
TABLE = pd.DataFrame(X.numpy(), columns=list("abcde"), index=INDEX)
WHOLE = TensorDataset(X, Y)
PARTS = [part.sort().values for part in Y.argsort(stable=True).chunk(5)]

SPLITS = {
    "dirichlet": {"partition": "dirichlet", "alpha": 0.3},
    "by_label": {"partition": "by_label", "classes_per_worker": 2, "validation": 0.2},
    "label_flip": {"attack": "label_flip"},
}
DIRICHLET = {"dirichlet": SPLITS["dirichlet"]}
PLAIN = {"plain": {}}


class Net(nn.Module):
    def __init__(self, outputs, end):
        super().__init__()
        self.linear, self.end = nn.Linear(5, outputs), end

    def forward(self, x):
        return self.end(self.linear(x))


class Items(Dataset):
    def __init__(self, read, **attributes):
        vars(self).update(read=read, **attributes)

    def __len__(self):
        return len(X)

    def __getitem__(self, i):
        return self.read(i)


def fit(x=X, y=Y, train=None, test=None, model=None, outputs=10, end=None, **options):
    """Train a linear model. Return the split, the workers' models and the metrics."""
    options = {"n": 5, "rounds": 8, "batch": 16, "lr": 0.2, "folder": None, "progress": False} | options
    run = experiments.run(model or Net(outputs, end or nn.Identity()), train or (x, y), test or (x, y), **options)
    task = run._task
    split = torch.cat([task.train.subset(part).first(len(part))[0].flatten() for part in task.partition.parts])
    return {"split": split, "models": run.models} | {
        key: run[key] for key in run.rows[-1] if key.startswith("eval/average")
    }


def logistic(outputs, targets):
    return F.binary_cross_entropy_with_logits(outputs.flatten(), targets.flatten().float())


def squared(outputs, targets):
    return ((outputs - targets) ** 2).mean()


def soft_entropy(outputs, targets):
    return -(targets * outputs.log_softmax(1)).sum(1).mean()


def of_probabilities(outputs, targets):
    return -torch.where(targets > 0, outputs[:, 0], 1 - outputs[:, 0]).log().mean()


def sort_batch(samples):
    return default_collate(sorted(samples, key=lambda sample: float(sample[0][0])))


SUPERVISED = [
    Problem("ten classes", fit, SPLITS, [
        form("int32", "int32", y=Y.numpy().astype("int32")),
        form("uint8", "uint8", y=Y.byte()),
        form("floats, CrossEntropyLoss", "integers", y=Y.double().numpy(), loss=nn.CrossEntropyLoss()),
        form("floats, cast in the loss", "float|decile|integer",
             y=Y.double().numpy(), loss=lambda o, t: F.cross_entropy(o, t.long())),
        form("a column", "flatten", y=Y[:, None]),
        form("one-hot", "one-hot|class labels", y=F.one_hot(Y).float(), loss=nn.CrossEntropyLoss()),
        form("one-hot integers, argmax in the loss", "one-hot",
             y=F.one_hot(Y), loss=lambda o, t: F.cross_entropy(o, t.argmax(1))),
        form("from 1", "classes up to 10", y=Y + 1),
        form("from 1, shifted in the loss", "from [01]|class 0", y=Y + 1, loss=lambda o, t: F.cross_entropy(o, t - 1)),
        form("strings", "numeric", y=np.array(list("abcdefghij"))[Y]),
        form("Series, shuffled index", "index", y=pd.Series(Y.numpy(), INDEX)),
        form("Series of categories", "categor", y=pd.Series(Y.numpy(), INDEX, "category")),
    ]),
    Problem("rows", fit, DIRICHLET, [
        form("one-hot floats", None, y=ONE_HOT.float(), loss=nn.CrossEntropyLoss()),
        form("one-hot integers, own loss", None, y=ONE_HOT, loss=soft_entropy),
        form("get_dummies", None, y=pd.get_dummies(Y.numpy()), loss=soft_entropy),
        form("one-hot, softmax", None, y=ONE_HOT, end=nn.Softmax(1), loss=lambda o, t: soft_entropy(o.log(), t)),
        form("one-hot, read lazily", None,
             y=ONE_HOT, train=Items(lambda i: (X[i] + 0 * torch.rand(1), ONE_HOT[i])), loss=soft_entropy),
        form("one-hot floats, own loss", "metrics=", y=ONE_HOT.float(), loss=soft_entropy),
        form("one-hot floats, default loss", "one-hot.*metrics=", y=ONE_HOT.float()),
        form("one-hot integers, default loss", "argmax", y=ONE_HOT),
        form("smoothed", "first value", y=0.9 * ONE_HOT + 0.01, loss=lambda o, t: F.cross_entropy(o, t.argmax(1))),
        form("±1", "first value", y=2 * ONE_HOT - 1, loss=lambda o, t: F.cross_entropy(o, t.argmax(1))),
        form("after a constant", "only one label",
             y=torch.stack([0 * Y, Y], 1), loss=lambda o, t: F.cross_entropy(o, t[:, 1])),
    ]),
    Problem("sorted batches", partial(fit, train=WHOLE, test=WHOLE, collate_fn=sort_batch), DIRICHLET, [
        form("one-hot", None, train=TensorDataset(X, ONE_HOT), test=TensorDataset(X, ONE_HOT), loss=soft_entropy),
    ]),
    Problem("a rare class 0", partial(fit, y=MOSTLY_ONES, outputs=1, loss=logistic), DIRICHLET, [
        form("floats", None, y=MOSTLY_ONES.float()),
        form("floats of ±1", None, y=2.0 * MOSTLY_ONES - 1, loss=lambda o, t: logistic(o, t > 0)),
    ]),
    Problem("one output", partial(fit, y=BINARY, outputs=1, loss=logistic), PLAIN, [
        form("a sigmoid by hand", None, end=lambda o: 1 / (1 + (-o).exp()), loss=of_probabilities),
        form("sigmoid, floats", "metrics=", y=BINARY.float(), end=torch.sigmoid, loss=of_probabilities),
        form("sigmoid twice", "sigmoid again", end=torch.sigmoid),
        form("integers, BCEWithLogitsLoss", r"y\.float\(\)\[:, None\]", loss=nn.BCEWithLogitsLoss()),
        form("flat floats, BCEWithLogitsLoss", r"y\.float\(\)\[:, None\]", y=BINARY.float(), loss=nn.BCEWithLogitsLoss()),
    ]),
    Problem("a named model", partial(fit, model="logreg"), PLAIN, [
        form("floats, CrossEntropyLoss", "integers|float", y=Y.float(), loss=nn.CrossEntropyLoss()),
        form("a column of floats, CrossEntropyLoss", "integers|float|one output",
             y=Y.float()[:, None], loss=nn.CrossEntropyLoss()),
    ]),
    Problem("a test set without class 9", partial(fit, model="logreg", test=(X[Y < 9], Y[Y < 9])), DIRICHLET, [
        form("Subset", "class", test=Subset(WHOLE, np.flatnonzero(Y < 9))),
    ]),
    Problem("categories", partial(fit, test=(X[Y > 0], Y[Y > 0])), PLAIN, [
        form("a test set without class 0", "categor",
             y=pd.Categorical(Y.numpy()), test=(X[Y > 0], pd.Categorical(Y[Y > 0].numpy()))),
    ]),
    Problem("two classes", partial(fit, y=BINARY, outputs=1, loss=logistic), SPLITS, [
        form("bool", "bool", y=BINARY.bool()),
        form("a column of floats, BCEWithLogitsLoss", "float|integer",
             y=BINARY.float()[:, None], loss=nn.BCEWithLogitsLoss()),
        form("sigmoid, BCE", "sigmoid", end=torch.sigmoid, loss=lambda o, t: F.binary_cross_entropy(o[:, 0], t.float())),
        form("sigmoid, own loss", "probabilit|metrics",
             end=torch.sigmoid, loss=lambda o, t: -torch.where(t > 0, o[:, 0], 1 - o[:, 0]).log().mean()),
        form("±1, softplus", "[-−±]1|negative", y=2 * BINARY - 1, loss=lambda o, t: F.softplus(-t * o[:, 0]).mean()),
    ]),
    Problem("two classes, a named model", partial(fit, y=BINARY, model="logreg"), PLAIN, [
        form("±1", "[-−±]1|negative", y=2 * BINARY - 1),
    ]),
    Problem("containers", fit, DIRICHLET, [
        form("float64", "float64", x=X.double().numpy()),
        form("DataFrame", "DataFrame", x=TABLE),
        form("DataFrame, test columns reversed", "column", x=TABLE, test=(TABLE[list("edcba")], Y)),
        form("scipy sparse", "sparse|toarray", x=scipy.sparse.csr_matrix(X.numpy())),
        form("TensorDataset", "Dataset", train=WHOLE),
        form("Subset of a Dataset with .targets", "Subset",
             train=Subset(Items(lambda i: WHOLE[INDEX[i]], targets=Y[INDEX]), INDEX.argsort())),
        form("random_split as the test set", "Subset", test=random_split(WHOLE, [300], RANDOM)[0]),
        form("ConcatDataset", "Concat", train=ConcatDataset([Subset(WHOLE, range(70)), TensorDataset(X[70:], Y[70:])])),
        form(".targets and target_transform", "targets",
             train=Items(lambda i: (X[i] + 0 * torch.rand(1), Y[i]), targets=9 - Y, target_transform=lambda c: 9 - c)),
        form("samples (x, y, index)", "forward", train=Items(lambda i: (X[i], Y[i], i))),
        form("labels as a shuffled Series", "labels", data={"labels": pd.Series(Y.numpy(), INDEX)}),
    ]),
    Problem("data by worker", partial(fit, partition=lambda labels, n, seed: PARTS), PLAIN, [
        form("a list of Subsets", "list", train=[Subset(WHOLE, p) for p in PARTS], partition="iid"),
        form("a list of pairs", "Dataset", train=[(X[p], Y[p]) for p in PARTS], partition="iid"),
        form("a dict of Datasets", "list", train={i: Subset(WHOLE, p) for i, p in enumerate(PARTS)}, partition="iid"),
        form("pairs of unequal sizes", "TensorDataset",
             train=[(X[p[i:]], Y[p[i:]]) for i, p in enumerate(PARTS)], partition="iid"),
        form("a dict of pairs", "list", train={i: (X[p], Y[p]) for i, p in enumerate(PARTS)}, partition="iid"),
        form("Datasets by name", "list", train={f"w{i}": Subset(WHOLE, p) for i, p in enumerate(PARTS)}, partition="iid"),
        form("a dict of indices", "dict|list", partition=lambda labels, n, seed: dict(enumerate(PARTS))),
        form("masks", "mask|bool|integer",
             partition=lambda labels, n, seed: [torch.isin(torch.arange(300), p) for p in PARTS]),
    ]),
    Problem("values by worker", partial(fit, y=VALUES, outputs=1, partition=lambda labels, n, seed: PARTS), PLAIN, [
        form("a list of pairs", "Dataset", train=[(X[p], VALUES[p]) for p in PARTS], partition="iid"),
    ]),
    Problem("model and loss", fit, DIRICHLET, [
        form("log_softmax, NLLLoss", "softmax", end=nn.LogSoftmax(1), loss=nn.NLLLoss()),
        form("softmax, log in the loss", "softmax", end=nn.Softmax(1), loss=lambda o, t: F.nll_loss(o.log(), t)),
        form("softmax, default loss", "softmax|probabilit", end=nn.Softmax(1)),
        form("softmax, own metrics", "softmax again",
             end=nn.Softmax(1), loss=nn.CrossEntropyLoss(), metrics={"top": lambda o, t: o.max()}),
        form("own cross-entropy", "loss", loss=lambda o, t: (o.logsumexp(1) - o.gather(1, t[:, None])[:, 0]).mean()),
    ]),
    Problem("regression", partial(fit, y=VALUES, outputs=1), PLAIN, [
        form("(N, 1) against (N, 1)", "shape", y=VALUES[:, None], loss=nn.MSELoss()),
        form("outputs (N, 1), targets (N,), MSELoss", "broadcast|shape", loss=nn.MSELoss()),
        form("outputs (N,), targets (N, 1), MSELoss", "broadcast|shape",
             y=VALUES[:, None], end=torch.flatten, loss=nn.MSELoss()),
        form("outputs (N,), targets (N, 1), own loss", "broadcast|shape",
             y=VALUES[:, None], end=torch.flatten, loss=squared),
        form("outputs (N,), reshaped in the loss", None,
             y=VALUES[:, None], end=torch.flatten, loss=lambda o, t: squared(o[:, None], t)),
        form("only the test targets are (N,)", "broadcast|shape", y=VALUES[:, None], test=(X, VALUES), loss=squared),
        form("integers, MSELoss", "float", y=VALUES.long()[:, None], loss=nn.MSELoss()),
    ]),
    Problem("numbers of run", partial(fit, seed=1, partition="dirichlet", alpha=1.0, lr=0.25), PLAIN, [
        form("NumPy scalars", "NumPy", n=np.int64(5), seed=np.int64(1), lr=np.float32(0.25), alpha=np.int64(1)),
        form("floats for integers", "integer|whole", rounds=8e0, batch=16.0, seed=1.0),
        form("a NumPy field of an algorithm", r"item\(\)|int\(", algorithm=gossip.DPSGD(gossip_steps=np.int64(1))),
    ]),
]  # fmt: skip
