"""`estimate_message_bytes` gives what the meter counts, or refuses."""

import pytest
import torch

import gossip
import graphs

ALGORITHMS = {
    "two rows": gossip.GradientTracking(),
    "three exchanges": gossip.DPSGD(gossip_steps=3),
    "fragments": gossip.DiLoCo(fragments=4),
    "two hops": gossip.DiLoCo(compressor=gossip.NearestRounding(4)),
    "two hops along the graph": gossip.DiLoCo(compressor=gossip.NearestRounding(4), by="graph"),
    "a weight": gossip.SGP(),
    "random rounding": gossip.Choco(compressor=gossip.QSGD(), gamma=0.1),
    "an all-gather": gossip.SparseLoCo(),
    "a period that is not stated": gossip.SlowMo(period=4),
}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("d", [4096, 2**17])
@pytest.mark.parametrize("name", ALGORITHMS)
def test_estimated_message_bytes_match_metered_bytes(name, d):
    algorithm = ALGORITHMS[name]
    *_, last = gossip.simulate(lambda x, *_: x + 1, algorithm, graphs.complete(2), 4, x0=torch.zeros(d), every=4)
    assert sum(algorithm.estimate_message_bytes(2, 4 * d)) == pytest.approx(last.bits / 8 / 2 / 4, rel=2e-3)


def test_allreduce_segment_size_shrinks_with_worker_count():
    for by in ("ring", "graph"):
        algorithm = gossip.DiLoCo(message_dtype="bfloat16", by=by)
        assert algorithm.estimate_message_bytes(64, 1e8) == pytest.approx([1e8 / 2 / 64] * 2)


@pytest.mark.parametrize("compressor", [gossip.Threshold(), gossip.WarmUp(gossip.TopK(0.01))], ids=["data", "stages"])
def test_estimate_rejects_variable_size_compressor(compressor):
    with pytest.raises(ValueError, match="no fixed size"):
        gossip.Choco(compressor=compressor).estimate_message_bytes(4, 4096)
