"""`integrity=True`: a byte that changes on its way is noticed before it is used."""

import pytest
import torch

import gossip
import graphs
from gossip import Network
from gossip.testing.threads import ThreadTransport, in_threads


class Noisy(ThreadTransport):
    """Changes a byte of what rank 1 receives in its `step`-th exchange of a round."""

    step = -1

    def finish(self, background=False, on_header=None):
        buffers = self._incoming[0].get(0, [])
        super().finish(background, on_header)
        if self.rank == 1 and self.step == 0 and buffers:
            buffers[0].view(-1)[min(70, len(buffers[0]) - 1)] ^= 4
        self.step -= 1


def exchanged(integrity, step, algorithm=None, chunk=256):
    def rank(placement, transport):
        transport.__class__ = Noisy
        transport.step = step
        net = Network(graphs.as_schedule(graphs.complete(2)), placement, transport, chunk=chunk, integrity=integrity)
        x = torch.arange(400.0)[None] + placement.rank
        try:
            if algorithm is None:
                net.mix(x)
            else:
                net.send(algorithm(x, net.keys()))
                net.receive(x)
        except RuntimeError as error:
            return str(error)
        return x

    return in_threads([[0], [1]], rank)


@pytest.mark.parametrize(("step", "chunk"), [(0, 1 << 20), (6, 256)])
def test_checksum_error_names_sender_round_and_chunk(step, chunk):
    other, told = exchanged(True, step, chunk=chunk)
    torch.testing.assert_close(other, torch.arange(400.0)[None] + 0.5)
    assert f"from rank 0 in round 0 was changed on its way, as the checksum of its chunk {step} is wrong" in told
    _, mixed = exchanged(False, step, chunk=chunk)
    assert isinstance(mixed, torch.Tensor)  # today's default: it is mixed in


@pytest.mark.parametrize("compressor", [gossip.TopK(0.1), gossip.Sign(), gossip.RangeCoded(gossip.QSGD(3))], ids=str)
def test_checksum_detects_corrupted_compressed_message(compressor):
    quiet = exchanged(True, -1, algorithm=compressor)
    assert all(isinstance(x, torch.Tensor) for x in quiet)
    assert "chunk 0 is wrong" in exchanged(True, 0, algorithm=compressor)[1]
