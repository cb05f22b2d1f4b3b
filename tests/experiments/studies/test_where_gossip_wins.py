"""The maps of where gossip wins use the links of the configs, and a baseline that no exact average beats."""

import pytest

import gossip
import graphs
from experiments.studies import where_gossip_wins as study
from tests.support.configs import config


@pytest.mark.parametrize("place", ["LAN", "WAN"])
def test_lan_and_wan_markers_match_cost_configs(place):
    links = config(f"cost={place.lower()}")["cost"]["links"]
    assert study.PLACES[place] == (links["latency"], links["nic"])


@pytest.mark.parametrize("bytes", [400, 38_400, 4_000_000])
def test_baseline_time_is_a_tight_lower_bound_on_fastest_all_reduce(bytes):
    ratios = []
    for latency, rate in study.PLACES.values():
        cost = gossip.Cost(gossip.work.Constant(study.WORK), gossip.Links(latency, nic=rate))
        timed = gossip.seconds_per_round(cost, graphs.ring(16), bytes, rounds=1, all_reduce="fastest")
        ratios.append(study.time_round("all-reduce", bytes * 15 / 8, 16, latency, rate) / timed)
    assert max(ratios) == pytest.approx(1)
