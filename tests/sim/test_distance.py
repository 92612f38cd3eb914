"""Elections among distant voters, with the manual's settings, in virtual time."""

from __future__ import annotations

import itertools

import pytest

from bench.distant_cluster import manual_flags
from distroml.node.config.checked import load, raft_settings
from tests.sim.cluster import Cluster, Config

KILLS = 6
LIMIT_S = 60.0


@pytest.mark.integration
@pytest.mark.parametrize(("one_way_ms", "flags"), manual_flags().items())
def test_a_killed_leader_costs_one_term(one_way_ms: int, flags: list[str]) -> None:
    """Kill leaders whose followers all notice at once, but hear of each other's candidacy only much later."""
    settings = raft_settings(load(flags, {}).settings)
    cluster = Cluster(one_way_ms, Config(nodes=3), settings=settings, start=False)
    for pair in itertools.permutations(cluster.voters, 2):
        cluster.cuts.slow_s[pair] = one_way_ms / 1000
    for name in cluster.voters:
        cluster.boot(name)
    terms = []
    for _ in range(KILLS):
        assert cluster.world.run_until(cluster.settled, LIMIT_S), cluster.describe()
        leader = cluster.elect()
        terms.append(leader.raft.term)
        cluster.kill(leader.name)
        cluster.elect(LIMIT_S)
        cluster.boot(leader.name)
    assert terms == list(range(terms[0], terms[0] + KILLS))
