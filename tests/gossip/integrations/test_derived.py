"""Weights that a module derives from its trained ones are averaged over the same workers as those."""

import torch
from torch import nn

import gossip
import graphs
from gossip.integrations.training import Training
from tests.support.wrapped_threads import wrapped_in_threads


def test_derived_weights_are_those_of_the_worker_that_holds_a_walking_model():
    def work(transport):
        transport.closed = False
        model = nn.ParameterDict({"trained": torch.zeros(2), "echo": nn.Parameter(torch.zeros(2), requires_grad=False)})
        model.register_buffer("mark", torch.tensor([float(transport.rank)]))
        sgd = torch.optim.SGD([model["trained"]], lr=0.5)
        training = Training(sgd, gossip.RandomWalk(), graphs.ring, model, 3, {"transport": transport})
        for _ in range(5):
            training.optimizer.zero_grad()
            (model["trained"] - transport.rank - 1).square().sum().backward()
            training.optimizer.step()
            model["echo"].data.copy_(model["trained"])
        own = model["echo"].tolist()
        with training.averaged():
            evaluated = [model[name].tolist() for name in model]
            mark = model.mark.item()
        with training.swapped_in_averaged():
            assert (
                model.mark.item() == mark
            )  # that of the worker that trained last, and not of the one that holds the model
        training.finish()
        return own, evaluated, [model[name].tolist() for name in model]

    results = wrapped_in_threads(3, work)
    owns = [own for own, _, _ in results]
    assert owns != owns[:1] * 3
    for _, evaluated, finished in results:
        assert evaluated[0] in owns
        assert evaluated == finished == [evaluated[0]] * 2
