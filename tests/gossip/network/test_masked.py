"""Messages of which only some rows are sent, and the error if the neighbours' messages do not fit into memory."""

import pytest
import torch

import gossip
import graphs
from gossip import Network
from gossip.compress.compressor import compress
from gossip.network.masked import Masked
from gossip.network.staging import SlotBuffers
from gossip.testing.compressor_laws import keys
from gossip.testing.probes import row_bytes
from tests.support import in_threads
from tests.support.compressors import configured

X = torch.randn(4, 64, generator=torch.Generator().manual_seed(0))
IS_SENT = torch.tensor([True, False, True, False])


@pytest.mark.parametrize("name", configured())
def test_sent_rows_keep_their_values_and_sizes_between_processes(name):
    compressor = configured()[name]
    payload = compress(compressor, X, keys(4), None)

    def exchange(placement, transport):
        net = Network(graphs.as_schedule(graphs.ring(4)), placement, transport, integrity=True)
        rows = placement.rows
        part = compress(compressor, X[rows], keys(4)[rows], None)
        net.send(Masked.of((part,), IS_SENT[rows], part.dense()))
        return net.receive_each()[0], net.meter.bits, net.meter.messages

    received, bits, messages = zip(*in_threads([[0], [1, 2, 3]], exchange))
    expected = (payload.dense() * IS_SENT[:, None])[torch.tensor([[1, 3], [0, 2], [1, 3], [0, 2]])]
    torch.testing.assert_close(torch.cat(received), expected)
    assert torch.equal(sum(bits), 2 * 8 * row_bytes(payload) * IS_SENT)
    assert sum(messages).tolist() == [2, 0, 2, 0]


def test_parts_of_any_type_and_stride_decode_side_by_side():
    parts = torch.tensor(True).expand(1), torch.tensor(2.5).expand(1), torch.arange(6).half().view(1, 2, 3).mT
    message = Masked.of(parts, torch.tensor([[False, True]]), *parts)
    assert message.used.tolist() == [0, 1 + 4 + 12]
    assert message.dense().tolist() == [[0] * 8, [1, 2.5, 0, 3, 1, 4, 2, 5]]


def test_slots_that_cannot_be_allocated_name_workers_degree_and_size():
    with pytest.raises(
        torch.OutOfMemoryError, match=r"4,800,000,000.00 GB, for 4 workers × the largest degree 3 × 100,000"
    ):
        SlotBuffers().get_buffers((), ((torch.float32, (10**17,)),), torch.zeros(4, 3), torch.device("cpu"))


class Greedy(gossip.Method):
    def round(self, s, run):
        s.x = run.edges @ run.neighbours(s.x) + torch.empty(10**18).sum()


@pytest.mark.parametrize(
    ("n", "text"), [(126, "0.06 GB, for 126 workers × the largest degree 125 × 1,000 numbers"), (3, "to allocate")]
)
def test_later_allocation_of_a_method_names_the_slots_only_if_they_are_large(n, text):
    with pytest.raises(RuntimeError, match=text):
        list(gossip.simulate(lambda x, workers, step: x, Greedy(), graphs.star(n), 1, x0=torch.zeros(1000)))
