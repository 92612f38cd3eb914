"""Data directories that go back in time: restored copies, and disks that were rolled back."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.consensus.raft.storage.directory import COPIED
from tests.sim.cluster import Cluster, Copy
from tests.sim.test_clusters import converge, cut_off, elected, submit

LONG_S = 5.0
"""A time long enough for many elections."""


def write(cluster: Cluster, job: str) -> None:
    """Submit a job, wait until the leader has applied it, and give the running nodes time to receive it."""
    leader = cluster.elect()
    assert cluster.world.run_until(lambda: leader.registered, LONG_S)
    submit(leader, job)
    assert cluster.world.run_until(lambda: job in leader.replica.state.jobs, LONG_S)
    cluster.world.run(0.5)


def boot(cluster: Cluster, *names: str) -> None:
    for name in names:
        cluster.boot(name)


def stop_all(cluster: Cluster) -> None:
    for name in sorted(cluster.processes):
        cluster.kill(name)


def assert_no_leader(cluster: Cluster) -> None:
    assert not cluster.world.run_until(lambda: cluster.leader() is not None, LONG_S)


def assert_all_have(cluster: Cluster, job: str) -> None:
    cluster.heal()
    converge(cluster)
    assert all(job in process.replica.state.jobs for process in cluster.processes.values())


def only_n0_has_it(
    *, seen_since: bool, lagging: str = "n2", compacted: bool = False
) -> tuple[Cluster, str, Copy]:
    """Build a stopped cluster in which only n0 and one other voter have the job 'revoked'.

    Return the cluster, that voter's name, and a copy of its data directory from before the job.
    """
    cluster, _ = elected(trailing_entries=0)
    (restored,) = {"n1", "n2"} - {lagging}
    write(cluster, "first")
    copy = cluster.copy(restored)
    if seen_since:
        write(cluster, "second")
    cluster.kill(lagging)
    write(cluster, "revoked")
    if compacted:
        cluster.processes["n0"].compact()
        cluster.world.run(0.5)
    stop_all(cluster)
    return cluster, restored, copy


def test_a_restored_copy_elects_nobody_and_catches_up() -> None:
    cluster, restored, copy = only_n0_has_it(seen_since=False)
    cluster.restore(restored, copy)
    boot(cluster, "n1", "n2")
    assert_no_leader(cluster)
    assert "is a copy" in cluster.processes[restored].raft.status().awaits
    cluster.kill(restored)
    cluster.boot(restored)  # its log is a file of its own by now
    assert_no_leader(cluster)
    assert_all_have(cluster, "revoked")
    cluster.kill("n0")
    write(cluster, "it votes again")


@pytest.mark.parametrize("lagging", ["n1", "n2"])
def test_a_disk_that_was_rolled_back_is_noticed_by_a_voter_that_saw_it_later(lagging: str) -> None:
    cluster, restored, copy = only_n0_has_it(seen_since=True, lagging=lagging)
    cluster.restore(restored, copy, same_inodes=True)
    boot(cluster, "n1", "n2")
    assert_no_leader(cluster)
    assert_all_have(cluster, "revoked")


def test_the_leader_notices_a_disk_that_was_rolled_back() -> None:
    cluster, leader = elected()
    name = cluster.followers()[0].name
    copy = cluster.copy(name)
    write(cluster, "later")
    cluster.kill(name)
    cluster.restore(name, copy, same_inodes=True)
    process = cluster.boot(name)
    assert cluster.world.run_until(lambda: process.started and not process.log.proven, LONG_S)
    assert cluster.world.run_until(lambda: process.log.proven, LONG_S)
    assert leader.leads


def test_a_rollback_can_be_declared() -> None:
    cluster, restored, copy = only_n0_has_it(seen_since=False)
    copy.files[Path("/data/raft") / COPIED] = (0, b"")
    cluster.restore(restored, copy, same_inodes=True)
    boot(cluster, "n1", "n2")
    assert_no_leader(cluster)
    assert_all_have(cluster, "revoked")
    assert COPIED not in cluster.disks[restored].names(Path("/data/raft"))


@pytest.mark.parametrize("compacted", [False, True])
def test_where_nothing_shows_it_the_node_with_the_lost_writes_stops_for_good(
    compacted: bool,
) -> None:
    cluster, restored, copy = only_n0_has_it(seen_since=False, compacted=compacted)
    broken: list[str] = []
    cluster.world.violate = broken.append
    cluster.on_failure = lambda _: None
    cluster.restore(restored, copy, same_inodes=True)
    boot(cluster, "n1", "n2")
    cluster.elect()
    sound = cluster.boot("n0")
    assert cluster.world.run_until(lambda: bool(sound.raft.failure), LONG_S)
    assert "is missing acknowledged writes" in sound.raft.failure
    cluster.world.run(0.5)
    cluster.kill("n0", power=True)
    cluster.boot("n0")
    cluster.world.run(0.5)
    assert "n0 refuses its own directory" in broken[-1]


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_copies_of_all_directories_go_on_from_the_newest_once_all_have_met(nodes: int) -> None:
    cluster, _ = elected(nodes=nodes)
    older = {name: cluster.copy(name) for name in cluster.names}
    write(cluster, "last")
    stop_all(cluster)
    *others, newest = cluster.names
    for name, copy in (older | {newest: cluster.copy(newest)}).items():
        cluster.restore(name, copy)
    boot(cluster, *others)
    assert_no_leader(cluster)
    assert_all_have(cluster, "last")


@pytest.mark.parametrize("empty", [1, 2])
def test_a_copy_makes_up_a_majority_of_directories_but_empty_ones_do_not(empty: int) -> None:
    cluster, _ = elected()
    write(cluster, "last")
    stop_all(cluster)
    cluster.restore("n2", cluster.copy("n2"))
    for name in cluster.names[:empty]:
        cluster.wipe(name)
    if empty == 1:
        assert_all_have(cluster, "last")
    else:
        cluster.heal()
        assert_no_leader(cluster)


def test_a_copy_from_before_its_proof_is_not_proven_by_that() -> None:
    cluster, _ = elected()
    name = cluster.followers()[0].name
    cluster.kill(name)
    cluster.wipe(name)
    cut_off(cluster, name)
    first = cluster.boot(name)
    cluster.world.run(0.5)
    copy, nonce = cluster.copy(name), first.log.nonce
    cluster.heal()
    assert cluster.world.run_until(lambda: first.log.proven, 2 * LONG_S)
    cluster.kill(name)
    cluster.restore(name, copy)
    second = cluster.boot(name)
    assert cluster.world.run_until(lambda: second.started, LONG_S)
    assert second.log.nonce != nonce


def test_a_copy_is_no_partner_for_a_change_that_was_never_committed() -> None:
    """Check that a restored voter does not help to elect an old leader whose removal of a voter never committed.

    Only the old leader has the removal in its log. The removed voter went on with the third, whose directory is then
    restored.
    """
    cluster, old = elected()
    removed, restored = (process.name for process in cluster.followers())
    write(cluster, "first")
    copy = cluster.copy(restored)
    cluster.isolate(old.name)
    cluster.change_voters(old.name, removed, votes=False)
    assert cluster.world.run_until(lambda: removed not in old.raft.voters, 0.1)
    cluster.world.run(0.1)
    cluster.kill(old.name)
    write(cluster, "without the old leader")
    stop_all(cluster)
    cluster.cuts.mend_all()
    cluster.restore(restored, copy)
    boot(cluster, old.name, restored)
    assert_no_leader(cluster)
    assert_all_have(cluster, "without the old leader")
