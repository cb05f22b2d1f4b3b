"""D-PSGD, AD-PSGD and CHOCO-SGD as a researcher would write them, for `main_job.py`. They use nothing of the toolkit.

The models `x` are a NumPy array or a tensor with a row for each worker, and are changed in place. `gradient(x, worker, step)`
takes one row, or all rows if `worker` is `ALL`. Samples, noise and partners come from tables, so that runs can be compared.
"""

import heapq

import numpy as np
import torch
from torch.nn.functional import cross_entropy

ALL = slice(None)


def library_of(x):
    return np if isinstance(x, np.ndarray) else torch


def dpsgd(gradient, x, lr, rounds, W):
    for step in range(rounds):
        x -= lr * gradient(x, ALL, step)
        x = W @ x
    return x


def choco(gradient, x, lr, rounds, W, compress, gamma):
    public = x + 0  # a copy in both libraries
    for step in range(rounds):
        x -= lr * gradient(x, ALL, step)
        public += compress(x - public)
        x += gamma * (W @ public - public)
    return x


def adpsgd(gradient, x, lr, rounds, partners, seconds):
    """Run n · rounds steps. A worker's step takes `seconds[worker]`, and ends in an average with `partners[step][worker]`."""
    n = len(x)
    steps = [0] * n
    gradients = [gradient(x[worker], worker, 0) for worker in range(n)]
    queue = sorted((seconds[worker], worker - n, worker) for worker in range(n))  # the second entry breaks ties
    for event in range(n * rounds):
        now, _, worker = heapq.heappop(queue)
        partner = partners[steps[worker]][worker]
        mean = (x[worker] + x[partner]) / 2
        x[partner] = mean
        x[worker] = mean - lr * gradients[worker]
        steps[worker] += 1
        gradients[worker] = gradient(x[worker], worker, steps[worker])
        heapq.heappush(queue, (now + seconds[worker], event, worker))
    return x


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
