"""With ``whole_nodes`` each host has all of its ranks or none, in the order that torchrun would give them."""

import pytest
from msgspec.structs import replace

from distroml.model import Member
from distroml.runtime.coordinator.scheduling.placement import Request, place
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene


def placed(slots, workers, nodes, former="", survivors=(), fewest=0, busy=""):
    hosts = [
        Host(node=name, incarnation=1, slots=count, free=count - busy.count(name))
        for name, count in slots.items()
    ]
    request = Request(
        job_id="job-1",
        workers=workers,
        fewest=fewest,
        priority=0,
        submit_index=1,
        nodes=nodes,
        whole_nodes=tuple(dict.fromkeys(former)),
        survivors=tuple(Member(rank, 0, former[rank], 1) for rank in survivors),
    )
    return place(request, hosts)


def nodes_of(placement):
    return "".join(one.node for one in placement.members)


@pytest.mark.parametrize(
    ("slots", "former", "expected"),
    [
        ({"c": 2, "b": 2, "a": 2}, "", "aabb"),
        ({"a": 1, "b": 3, "c": 2}, "", "abbb"),
        ({"a": 2, "b": 2, "c": 2}, "ccbb", "ccbb"),
        ({"b": 2, "c": 2}, "aabb", "ccbb"),
        ({"b": 2, "c": 1, "d": 3, "e": 2}, "aabb", "eebb"),
    ],
)
def test_hosts_are_filled_in_order_and_keep_their_places(slots, former, expected):
    assert nodes_of(placed(slots, 4, 2, former)) == expected


def test_a_host_is_never_used_in_part():
    assert placed({"a": 2, "b": 2, "c": 2}, 4, 2, busy="bc") is None
    assert nodes_of(placed({"a": 2, "b": 2}, 4, 2, busy="b", fewest=2)) == "aa"


def test_survivors_keep_their_ranks_unless_the_job_shrinks():
    replaced = placed({"b": 2, "c": 2}, 4, 2, "aabb", survivors=[3])
    assert (replaced.joining, replaced.renumbered) == ((0, 1, 2), ())
    shrunk = placed({"b": 2}, 4, 2, "aabb", survivors=[2, 3], fewest=2)
    assert (shrunk.joining, shrunk.renumbered) == ((), ((0, 2), (1, 3)))


@pytest.mark.parametrize("slots", [1, 2])
def test_a_failed_rank_starts_again_on_its_host_although_there_is_a_spare(slots):
    scene = Scene("a", "b", "c", slots=slots)
    scene.settings = replace(scene.settings, whole_nodes=True)
    where = "a" * slots + "b" * slots
    scene.running(*where, script="python train.py", resources=Resources(workers=2 * slots, nodes=2))
    scene.dies(0)
    for _ in range(5):
        scene.step(1.0)
    assert (scene.job().generation.number, nodes_of(scene.job().generation)) == (2, where)


def test_two_hosts_with_one_node_rank_never_train_together():
    hosts = [
        Host(node=name, incarnation=1, slots=1, free=1, node_rank=rank)
        for name, rank in zip("abc", "112", strict=True)
    ]
    request = Request(job_id="job-1", workers=2, priority=0, submit_index=1, whole_nodes=("z", "b"))
    assert nodes_of(place(request, hosts)) == "cb"
