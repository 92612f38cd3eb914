"""Large runs outlive lost racks at a cost that only the voters feel, and any MIN hosts find each other."""

import itertools
import statistics

import pytest

from distroml.launcher.rendezvous import knowledge
from tests.sim.launchers.racks import LargeRun
from tests.sim.launchers.run import Play, Violation
from tests.sim.launchers.world import TICK_S, World

pytestmark = pytest.mark.integration

MAX_CONNECTIONS = 16
"""The voters, the heir, and the first windows of a search."""


def started(world):
    play = Play(0, world)
    for host in world.hosts:
        world.start(host)
    play.until("the start", play.is_settled)
    idle(play, 8)  # in which the run chooses its voters
    return play


def idle(play, seconds):
    for _ in range(int(seconds / TICK_S)):
        play.tick()


@pytest.mark.integration("64-c10d")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("hosts", "backend", "is_labelled"),
    [(64, "c10d", False), (96, "static", True), (1024, "c10d", False), (1024, "static", True)],
    ids=["64-c10d", "96-static", "1024-c10d", "1024-static"],
)
def test_a_large_run_outlives_its_racks(hosts, backend, is_labelled):
    phases = LargeRun(hosts, backend, is_labelled=is_labelled).live()
    for name, phase in (phases | LargeRun(hosts, backend).end()).items():
        # All hosts together make a number of calls that grows only with their number.
        assert phase.total("calls") <= hosts * (20 + 10 * phase.seconds), (name, str(phase))
        assert phase.total("file calls") <= 24 * hosts, (name, str(phase))
        if "two hosts" not in name:
            usual = statistics.median(counts["connections"] for counts in phase.others)
            assert usual <= MAX_CONNECTIONS, (name, str(phase))
    calm = phases["calm"]
    assert {(counts["connections"], counts["answers"]) for counts in calm.others} == {(5, 0)}
    assert max(counts["answers"] for counts in calm.voters) <= 120 * calm.seconds
    assert calm.total("file calls") == 0


@pytest.mark.parametrize("backend", ["static", "c10d"])
@pytest.mark.parametrize("has_vanished", [False, True], ids=["killed", "removed"])
def test_any_two_of_seven_hosts_find_each_other(backend, has_vanished):
    for staying in itertools.combinations(range(7), 2):
        world = World(0, backend, "2:7", 7, loss=0)
        with world.virtual_time():
            play = started(world)
            key = world.training()[0][0].job.key
            for host in world.hosts:
                if host.place not in staying:
                    world.kill(host)
                    host.is_on = not has_vanished
            play.until(f"the recovery of {staying}", play.is_settled)
        assert world.training()[0][0].job.key == key


def test_survivors_that_cannot_reach_each_other_do_not_both_go_on():
    world = World(0, "c10d", "2:9", 9, loss=0)
    with world.virtual_time():
        play = started(world)
        for one in world.launchers():
            if one.status.votes:
                world.kill(one.host)
        for one in world.launchers()[:2]:
            one.host.side = 1
        idle(play, 60)
        assert not world.training()
        for host in world.hosts:
            host.side = 0
        play.until("the recovery", play.is_settled)


def test_without_the_search_nobody_is_found(monkeypatch):
    monkeypatch.setattr(knowledge.Search, "due", lambda *_: [])
    with pytest.raises(Violation, match="a revival did not happen"):
        LargeRun(64).live()


@pytest.mark.parametrize("lost", [(0, 1), (1, 2), (0, 2)])
def test_hosts_that_return_after_the_last_restart_do_not_wait_for_a_replacement(lost):
    world = World(0, "c10d", "3", 3, words="--max-restarts 0", loss=0)
    with world.virtual_time():
        play = started(world)
        for host in map(world.hosts.__getitem__, lost):
            world.kill(host)
        idle(play, 1)
        for host in map(world.hosts.__getitem__, lost):
            world.start(host)
        play.until("the end on all hosts", lambda: not world.launchers(), limit_s=30)
    assert sum("allows no further restart" in line for line in world.story) == 3
