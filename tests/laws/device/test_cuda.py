"""What only CUDA itself can show: captured graphs, cuDNN's recurrent layers, TF32 and deterministic kernels."""

import warnings
from pathlib import Path

import pytest
import torch
from torch import nn

import gossip
import graphs
from tests.support import made_once, values
from tests.support.accelerator import REAL, assert_equal, failure, launch_on_accelerator

pytestmark = [pytest.mark.integration, pytest.mark.skipif(not REAL, reason="needs CUDA"), pytest.mark.timeout(1800)]


class Recurrent(nn.Module):
    def __init__(self, dropout=0.0, flattens=False):
        super().__init__()
        self.rnn = nn.LSTM(8, 9, 2, dropout=dropout)
        self.head = nn.Linear(9, 8)
        self.flattens = flattens

    def forward(self, x):
        if self.flattens:
            self.rnn.flatten_parameters()
        return self.head(self.rnn(x)[0])


def mlp():
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8))


def built(make, device, *arguments):
    torch.manual_seed(0)
    return make(*arguments).to(device)


def wrapped(model, transport):
    sgd = torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5)
    return gossip.wrap(sgd, gossip.DPSGD(), graphs.path(2), model=model, transport=transport)


def backward(model, x):
    model.zero_grad()
    (model(x) - x).square().mean().backward()


def train(model, optimizer, compute=backward):
    """Take three steps on this worker's own batches, and return the parameters."""
    for _ in range(3):
        generator = torch.Generator().manual_seed(100 * optimizer.worker + optimizer.steps)
        compute(model, torch.randn(5, 4, 8, generator=generator).to(next(model.parameters()).device))
        optimizer.step()
    return torch.cat([p.detach().flatten().cpu() for p in model.parameters()])


def train_on_cpu(make, transport):
    model = built(make, "cpu")
    return train(model, wrapped(model, transport))


def graphed_module_trains_if_captured_before_wrap(kind, transport, folder):
    model = torch.cuda.make_graphed_callables(built(mlp, kind), (torch.zeros(5, 4, 8, device=kind),))
    assert_equal(train(model, wrapped(model, transport)), train_on_cpu(mlp, transport))


def graph_of_both_passes_trains_if_captured_before_wrap(kind, transport, folder):
    model = built(mlp, kind)
    static = torch.zeros(5, 4, 8, device=kind)
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(3):
            backward(model, static)
    torch.cuda.current_stream().wait_stream(side)
    model.zero_grad()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        backward(model, static)

    def replay(model, x):
        static.copy_(x)
        graph.replay()

    assert_equal(train(model, wrapped(model, transport), replay), train_on_cpu(mlp, transport))


def lstm_keeps_its_single_buffer(kind, transport, folder):
    expected = train_on_cpu(Recurrent, transport)
    for flattens in (False, True):
        model = built(Recurrent, kind, 0.0, flattens)
        with warnings.catch_warnings(record=True, action="always") as caught:
            found = train(model, wrapped(model, transport))
        assert not [each.message for each in caught if "RNN" in str(each.message)]
        assert_equal(found, expected)


def dropout_of_an_lstm_resumes(kind, transport, folder):
    model = built(Recurrent, kind, 0.5)
    optimizer = wrapped(model, transport)
    train(model, optimizer)
    gossip.save(Path(folder, "run.pt"), optimizer)
    expected = train(model, optimizer)
    gossip.load(Path(folder, "run.pt"), optimizer)
    torch.testing.assert_close(train(model, optimizer), expected, rtol=0, atol=1e-6)


def mixed(algorithm, x0):
    return list(gossip.simulate(lambda x, *_: torch.zeros_like(x), algorithm, graphs.torus(4, 4), 5, x0=x0))[-1].x


def tf32_changes_no_exchange(kind, transport, folder):
    x0 = torch.randn(16, 4096, generator=torch.Generator().manual_seed(0)).to(kind)
    for algorithm in (gossip.DPSGD(), gossip.ClippedGossip(), gossip.Choco(compressor=gossip.LowRank(8), gamma=0.3)):
        expected = mixed(algorithm, x0)
        torch.set_float32_matmul_precision("high")
        try:
            torch.testing.assert_close(mixed(algorithm, x0), expected, rtol=0, atol=1e-5)
            assert torch.backends.cuda.matmul.allow_tf32
        finally:
            torch.set_float32_matmul_precision("highest")


def cumsum_of_robust_rules_has_a_deterministic_kernel(kind, transport, folder):
    torch.use_deterministic_algorithms(True)
    try:
        for rows in (1, 3):  # a single row takes another kernel
            assert torch.ones(rows, 3, device=kind).cumsum(1).tolist() == [[1, 2, 3]] * rows
    finally:
        torch.use_deterministic_algorithms(False)


CHECKS = [
    lstm_keeps_its_single_buffer,  # before any graph, which would keep all parameters in place
    dropout_of_an_lstm_resumes,
    tf32_changes_no_exchange,
    cumsum_of_robust_rules_has_a_deterministic_kernel,
    graphed_module_trains_if_captured_before_wrap,
    graph_of_both_passes_trains_if_captured_before_wrap,
]


def run_checks(rank, size, store, kind, folder):
    if kind != "cuda":
        return None
    transport = gossip.connect(rank, size, store, "gloo")
    found = {check.__name__: failure(check, kind, transport, folder) for check in CHECKS}
    gossip.disconnect()
    return found


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    def make():
        folder = tmp_path_factory.mktemp("cuda")
        return values(launch_on_accelerator(run_checks, 2, folder, folder))

    found = made_once(tmp_path_factory, "cuda", make)
    if None in found:
        pytest.skip("needs CUDA")
    return found


@pytest.mark.parametrize("name", [check.__name__ for check in CHECKS])
def test_cuda(failures, name):
    for found in failures:
        assert not found[name], found[name]
