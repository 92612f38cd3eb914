"""Changes of voters in whole clusters, whose nodes always start with the flags that they had at first."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.sim.cluster import CHANGE_TIMEOUT_S, Cluster
from tests.sim.test_clusters import converge, cut_off, elected
from tests.sim.test_rollbacks import LONG_S, assert_all_have, boot, stop_all, write


def change(cluster: Cluster, name: str, *, votes: bool, through: str = "") -> str:
    outcome = cluster.change_voters(through or cluster.elect().name, name, votes=votes)
    assert cluster.world.run_until(lambda: bool(outcome), CHANGE_TIMEOUT_S + 1)
    return outcome[0]


def grown(learners: int, **config: int) -> Cluster:
    """Return a cluster that n0 founded alone, with all its learners promoted to voters."""
    cluster, _ = elected(nodes=1, learners=learners, **config)
    cluster.settings = replace(cluster.settings, alone_wait_s=2.0)
    for name in cluster.learners:
        assert change(cluster, name, votes=True, through=name) == "done"
    converge(cluster)
    return cluster


@pytest.mark.parametrize("compaction_entries", [3, 1000])
def test_one_voter_grows_to_five_and_is_no_longer_needed(compaction_entries: int) -> None:
    cluster = grown(4, compaction_entries=compaction_entries, trailing_entries=0)
    for number in range(4):
        write(cluster, f"job {number}")
    stop_all(cluster)
    boot(cluster, "n0", "x0")
    assert not cluster.world.run_until(lambda: cluster.leader() is not None, LONG_S)
    cluster.kill("n0")
    boot(cluster, "x1", "x2")
    write(cluster, "without the founder")
    assert_all_have(cluster, "without the founder")


def test_the_leader_is_removed_after_it_has_handed_over_and_goes_on_as_a_learner() -> None:
    cluster, old = elected()
    assert change(cluster, old.name, votes=False) == "done"
    assert old.raft.status().role == "learner"
    write(cluster, "job")
    assert_all_have(cluster, "job")


def test_a_change_that_would_cost_the_majority_is_refused_and_a_dead_voter_is_removed() -> None:
    cluster, leader = elected()
    dead, sound = (process.name for process in cluster.followers())
    cluster.kill(dead)
    cluster.world.run(0.5)
    for name in (sound, leader.name):
        assert f"catching up: {dead}." in change(cluster, name, votes=False)
    assert change(cluster, dead, votes=False) == "done"
    assert change(cluster, sound, votes=False) == "done"
    assert "the only voter" in change(cluster, leader.name, votes=False)
    write(cluster, "alone")
    assert_all_have(cluster, "alone")


def test_a_learner_that_is_down_is_not_promoted() -> None:
    cluster, leader = elected(learners=1)
    cluster.kill("x0")
    cluster.world.run(0.5)
    assert "no link with the leader" in change(cluster, "x0", votes=True)
    assert "x0" not in leader.raft.voters


def test_a_learner_finds_voters_that_it_never_knew() -> None:
    cluster, _ = elected(nodes=1, learners=3)
    cluster.kill("x2")
    for name, votes in (("x0", True), ("x1", True), ("n0", False)):
        assert change(cluster, name, votes=votes) == "done"
    write(cluster, "job")
    assert_all_have(cluster, "job")


def test_a_change_that_was_not_committed_is_taken_back() -> None:
    cluster, old = elected(learners=1)
    cluster.world.run(0.5)
    removed = cluster.followers()[0].name
    cluster.isolate(old.name)
    cluster.change_voters(old.name, removed, votes=False)
    assert cluster.world.run_until(lambda: removed not in old.raft.voters, 0.1)
    cluster.world.run(LONG_S)
    write(cluster, "job")
    assert_all_have(cluster, "job")
    assert removed in old.raft.voters


@pytest.mark.parametrize("lost", ["wiped", "copied"])
def test_the_founder_that_lost_its_directory_does_not_lead_alone(lost: str) -> None:
    cluster, _ = elected(nodes=1, learners=2)
    cluster.settings = replace(cluster.settings, alone_wait_s=2.0)
    copy = cluster.copy("n0")
    for name in cluster.learners:
        assert change(cluster, name, votes=True) == "done"
    write(cluster, "job")
    cluster.kill("n0")
    cluster.wipe("n0") if lost == "wiped" else cluster.restore("n0", copy)
    cluster.kill("x1")  # so that no leader can send it the log
    cluster.world.run(LONG_S)
    founder = cluster.boot("n0")
    assert not cluster.world.run_until(lambda: founder.leads, LONG_S)
    assert_all_have(cluster, "job")


def test_founder_of_a_second_cluster_stops_when_it_meets_the_first() -> None:
    cluster = grown(2)
    cluster.world.violate = lambda _: None
    cluster.kill("n0")
    cluster.wipe("n0")
    cut_off(cluster, "n0")
    founder = cluster.boot("n0")
    assert cluster.world.run_until(lambda: founder.leads, LONG_S)
    cluster.heal()
    assert cluster.world.run_until(lambda: bool(founder.raft.failure), 2 * LONG_S)
    assert "considers itself the only voter" in founder.raft.failure
