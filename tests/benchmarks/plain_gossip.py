"""The gradients and compressors with which `main_job.py` runs the loops of `experiments/examples/from_scratch.py`.

They are written as a researcher would write them, and use nothing of the toolkit. The models `x` are a NumPy array or a tensor
with a row for each worker. `gradient(x, worker, step)` takes one row, or all rows if `worker` is `ALL`. Samples and noise come
from tables, so that runs can be compared.
"""

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from experiments.examples.from_scratch import ALL


def library_of(x):
    return np if isinstance(x, np.ndarray) else torch


def signs(rows):
    return library_of(rows).copysign(abs(rows).mean(1)[:, None], rows)


def top_k(rows, k):
    """Keep the k largest magnitudes of each row. For k = 1, a tie goes to the first entry, as in the toolkit."""
    library = library_of(rows)
    if k == 1:
        return rows * (library.arange(rows.shape[1]) == abs(rows).argmax(1)[:, None])
    index = rows.abs().topk(k, sorted=False).indices  # only the MLP has k > 1, and it has no NumPy side
    return torch.zeros_like(rows).scatter_(1, index, rows.gather(1, index))


def logistic_gradient(features, labels, samples, x, worker, step):
    index = samples[step, worker]
    a, y = features[index], labels[index]
    slope = -y / (1 + library_of(x).exp(y * (a * x).sum(-1)))
    return slope[..., None] * a + x / len(labels)


def quadratic_gradient(optima, sigma, noise, draw, x, worker, step):
    draw(x.shape)  # a script would have to draw the noise that this one takes from the table
    return x - optima[worker] + sigma * noise[step, worker]


def mlp_gradient(model, inputs, targets, samples, x, worker, step):
    """Run `model`, which has one hidden layer, for one worker, or batched matrix products for all workers."""
    index = samples[step, worker]
    parameters = list(model.parameters())
    if worker is not ALL:
        torch.nn.utils.vector_to_parameters(x, parameters)  # makes views
        loss = cross_entropy(model(inputs[index]), targets[index])
        return torch.cat([g.flatten() for g in torch.autograd.grad(loss, parameters)])
    columns = x.split([p.numel() for p in parameters], 1)
    stacked = [part.view(len(x), *p.shape).requires_grad_() for part, p in zip(columns, parameters)]
    weight1, bias1, weight2, bias2 = stacked
    hidden = torch.baddbmm(bias1[..., None], weight1, inputs[index].mT).relu()
    loss = len(x) * cross_entropy(torch.baddbmm(bias2[..., None], weight2, hidden), targets[index])
    return torch.cat([g.flatten(1) for g in torch.autograd.grad(loss, stacked)], 1)
