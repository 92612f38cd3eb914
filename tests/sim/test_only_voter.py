"""A sole voter must not commit an entry before it is on its disk.

Such a voter is a majority by itself, so no wait for a follower's reply holds its commits back.
"""

from __future__ import annotations

import errno

import pytest

from tests.sim.cluster import CHANGE_TIMEOUT_S, Cluster, Config
from tests.sim.faults import Fault
from tests.sim.process import Process
from tests.sim.run import run
from tests.sim.test_clusters import converge, elected
from tests.sim.test_rollbacks import assert_all_have, write


def change_without_disk(cluster: Cluster, leader: Process, name: str, *, votes: bool) -> list[str]:
    """Request a change of voters that the leader appends an entry for, but cannot write."""
    cluster.world.run(0.5)
    last = leader.log.last_index
    cluster.disks[leader.name].fail["write"] = errno.ENOSPC
    outcome = cluster.change_voters(leader.name, name, votes=votes)
    assert cluster.world.run_until(lambda: bool(outcome), CHANGE_TIMEOUT_S + 1)
    assert leader.log.last_index == last + 1
    return outcome


def test_the_removal_of_the_second_voter_is_not_confirmed_before_it_is_on_disk() -> None:
    cluster, leader = elected(nodes=2)
    (follower,) = cluster.followers()
    assert change_without_disk(cluster, leader, follower.name, votes=False) != ["done"]
    cluster.kill(leader.name, power=True)
    cluster.heal()
    converge(cluster)
    assert follower.name in cluster.elect().raft.voters


def test_a_learner_is_not_told_that_its_proof_is_committed_before_it_is_on_disk() -> None:
    """Check that the learner does not commit an entry that the sole voter has failed to write.

    The learner would stop for good when the restarted voter writes another entry in its place.
    """
    cluster, leader = elected(nodes=1, learners=1)
    change_without_disk(cluster, leader, "x0", votes=True)
    assert cluster.processes["x0"].raft.commit_index < leader.log.last_index
    cluster.kill(leader.name, power=True)
    cluster.heal()
    write(cluster, "job")
    assert_all_have(cluster, "job")


POWER_LOSS_IN_REMOVAL = [
    Fault(1, 1.7456, "voter", "leader", 0.5, others=("n0",)),
    Fault(2, 4.9357, "partition", "", 0.0447, others=("n2",), one_way=True),
    Fault(3, 5.7754, "voter", "n2", 0.5, others=("n1",)),
    Fault(4, 5.8377, "kill", "leader", 0.7572),
    Fault(5, 6.6339, "reset", "", 0.5, others=("n2", "n0"), value=0.05),
    Fault(8, 8.1363, "reset", "", 0.5, others=("n1", "n2"), value=0.089),
    Fault(9, 8.954, "kill", "n1", 1.5215),
    Fault(13, 12.9216, "partition", "", 1.4347, others=("n0", "n1"), power=True),
    Fault(
        14, 18.4806, "failpoint", "leader", 0.0446, one_way=True, call="remove", after=True, count=3
    ),
    Fault(15, 20.2196, "kill", "leader", 3.2267, power=True),
    Fault(16, 21.5496, "pause", "n0", 1.3381, one_way=True, power=True),
    Fault(17, 22.0114, "skew", "leader", 10.0, value=0.813),
    Fault(18, 29.2564, "failpoint", "n0", 0.07, call="write", after=True, count=3),
    Fault(20, 30.3859, "skew", "n0", 10.0, power=True, value=1.206),
    Fault(21, 31.9544, "wipe", "n0", 1.7149, one_way=True, power=True),
    Fault(22, 33.9835, "failpoint", "leader", 0.5631, power=True, call="sync_directory", count=3),
    Fault(23, 34.8562, "voter", "leader", 1.2067, others=("n0",), one_way=True, power=True),
    Fault(25, 36.3541, "kill", "n2", 3.2243, one_way=True, power=True),
    Fault(29, 41.1579, "partition", "", 3.1993, others=("n1",), one_way=True),
    Fault(31, 43.3019, "voter", "n1", 0.5998, others=("n2",)),
    Fault(32, 47.5058, "isolate", "n2", 0.3529, power=True),
    Fault(36, 54.9059, "voter", "n2", 0.0681, others=("n1",), power=True),
    Fault(
        39, 56.355, "failpoint", "leader", 0.605, one_way=True, power=True, call="write", count=2
    ),
    Fault(40, 56.4347, "voter", "n2", 0.0568, others=("n0",), power=True),
]
"""A shrunk random schedule. It ends with a power loss while the leader writes the removal of the only other voter."""


@pytest.mark.integration
def test_a_power_loss_during_a_removal_loses_no_committed_entry() -> None:
    config = Config(
        lossy=True,
        compaction_entries=60,
        trailing_entries=5,
        snapshot_chunk_bytes=512,
        append_batch_bytes=65536,
        inflight_entries=4,
        disk_s=0.003,
        poll_s=0.002,
        rate=4.0,
    )
    result = run(34, config, 60.0, POWER_LOSS_IN_REMOVAL)
    assert not result.violation, result
    assert result.figures["voters changed"] >= 2
