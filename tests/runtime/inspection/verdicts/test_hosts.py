"""Verdicts name hosts as their users know them."""

import pytest

from distroml.model.nodes.names import LAUNCHER, host_of, in_users_words, private_name
from distroml.runtime.inspection.verdicts.explaining import verdict_on
from distroml.runtime.script.inside.injected import line
from tests.runtime.coordinator.scenes import Scene


@pytest.mark.parametrize(("rank", "host"), [(None, "gpu-7"), (2, "gpu-7 (node rank 2)")])
def test_a_private_nodes_name_leads_back_to_its_host(rank, host):
    node = private_name("gpu-7", rank, b"abc")
    assert host_of(node, "here") == host
    reason = f"generation 3: worker 1 on node {node} ended, and node local too"
    assert in_users_words(reason, "here") == f"rank 1 on host {host} ended, and host here too"
    assert LAUNCHER == line.LAUNCHER


def test_a_lost_host_is_named_with_the_ranks_that_it_had_before_they_moved():
    scene = Scene("a", "b", "c").running(*"aabb")
    scene.train()
    scene.lose("b")
    while scene.job().generation_number == 1:
        scene.step()
    verdict = verdict_on(scene.job(), scene.job().incidents[0])
    assert (verdict.kind, verdict.ranks, verdict.hosts) == ("host_lost", (2, 3), ("b",))
    assert verdict.summary.startswith("host b, with ranks 2-3, was lost")
