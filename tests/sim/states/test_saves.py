"""Saves survive lost hosts and owners, and a former owner does no harm."""

import itertools

import pytest

from distroml.runtime.checkpoint.kept import lease
from distroml.runtime.checkpoint.kept.format import OWNERS, PACKS
from distroml.runtime.checkpoint.kept.ownership import HEARTBEAT_S
from tests.sim.states.hosts import Host, Run, simulated

SHAPES = {"sharded": (6, 1, 1, 2), "replicated": (6, 1, 6, 6), "hybrid": (8, 1, 4, 4)}
shapes = pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
LONG_S = 30.0


def started(world, shape, *steps):
    run = Run(world, *shape).all(Host.start)
    for step in steps:
        run.save(step)
    return run


def at_call(host, number, act, is_counted=lambda kind, path: True):
    """Have something happen to a host before one of its next calls, and return a list that then has that call."""
    numbers, hit = itertools.count(), []

    def on_call(kind, path):
        if is_counted(kind, path) and next(numbers) == number:
            hit.append((kind, path))
            act()

    host.on_call = on_call
    return hit


def ignore(kind, path):
    pass


def is_change(kind, path):
    return kind in ("write", "delete")


@shapes
def test_each_pack_has_one_writer_and_every_host_learns_of_the_state(shape):
    with simulated() as world:
        run = started(world, shape, 1, 2, 3)
        assert run.sound_steps() == [3, 2]
        assert {len(at) for path, at in world.store.writes.items() if path.startswith(PACKS)} == {1}
        assert all(host.confirmed == [1, 2, 3] for host in run.hosts)
        assert (run.owners, world.store.probes, world.said) == (run.hosts[:1], 1, [])


@pytest.mark.integration
@shapes
@pytest.mark.parametrize("victim", [0, 1], ids=["owner", "other"])
def test_a_signal_keeps_the_state_wherever_a_host_is_lost_in_the_save(shape, victim):
    for point in itertools.count():
        with simulated(point) as world:
            run = started(world, shape, 1, 2)
            hit = at_call(run.hosts[victim], point, run.hosts[victim].lose, is_change)
            run.snapshot(3).all(Host.stop)
            assert run.sound_steps()[0] == 3, hit
            assert world.folder.ledger.saved().step == 3, hit
            assert started(world, shape, 4).sound_steps() == [4, 3], hit
        if not hit:
            break
    assert point > 1


@pytest.mark.slow
@shapes
def test_a_second_loss_during_the_takeover_costs_at_most_that_save(shape):
    for point in itertools.count():
        with simulated(point) as world:
            run = started(world, shape, 1, 2)
            run.hosts[0].lose()
            buddy = run.hosts[len(run.hosts) // 2]
            hit = at_call(buddy, point, buddy.lose, is_change)
            assert run.save(3).sound_steps()[0] in ((2, 3) if hit else (3,))
            buddy.on_call = ignore
            world.clock.sleep(lease.EXPIRY_S)
            assert len(run.owners) == 1, hit
            assert run.recover().save(4).save(5).sound_steps() == [5, 4], hit
        if not hit:
            break
    assert point > 3


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(4, 1, 1, 1), (4, 1, 4, 4)], ids=["sharded", "replicated"])
def test_an_owner_that_was_only_cut_off_harms_no_later_state(shape):
    for point in itertools.count():
        with simulated(point) as world:
            run = started(world, shape, 1, 2)
            stale = run.hosts[0]

            def freeze(stale=stale, world=world):
                stale.frozen_until_s = world.clock.now_s + LONG_S

            hit = at_call(stale, point, freeze)
            run.save(3)
            if not hit:
                break
            run.recover().save(4).save(5).save(6)
            assert world.clock.now_s < stale.frozen_until_s
            world.clock.sleep(stale.frozen_until_s - world.clock.now_s)
            run.all(Host.save, [stale])
            world.clock.sleep(2 * HEARTBEAT_S)
            assert run.sound_steps() == [6, 5], hit
            assert (stale.is_owner, run.owners) == (False, run.hosts[:1]), hit
            assert run.save(7).sound_steps() == [7, 6], hit
    assert point > 30


def test_frozen_weights_outlast_an_owner_that_was_cut_off_while_it_pruned():
    with simulated() as world:
        run = started(world, (2, 1, 2, 0))
        stale, wake_s = run.hosts[0], world.clock.now_s + LONG_S
        freeze = lambda: setattr(stale, "frozen_until_s", wake_s)  # noqa: E731
        hit = at_call(stale, 0, freeze, lambda kind, path: path == "runs")
        run.save(1).recover().save(3).save(4)
        world.clock.sleep(LONG_S)
        assert hit
        assert run.sound_steps() == [4, 3]


@shapes
def test_after_a_crash_the_hosts_keep_the_snapshot_that_all_have(shape):
    with simulated() as world:
        run = started(world, shape).snapshot(1)
        run.snapshot(2, run.hosts[:2]).all(Host.stop)
        assert run.sound_steps() == [1]


def test_a_part_that_comes_after_the_owner_has_left_is_recorded():
    with simulated() as world:
        run = started(world, SHAPES["sharded"]).snapshot(1)
        late = [run.hosts[1], run.hosts[4]]
        run.all(Host.stop, [host for host in run.hosts if host not in late])
        assert any("lacks the part of ranks 1, 4" in text for text in world.said)
        run.all(Host.stop, late)
        assert world.folder.ledger.saved().step == 1


@pytest.mark.parametrize("has_left", [False, True], ids=["lost", "left"])
def test_a_run_keeps_a_rival_out_without_its_owner(has_left):
    with simulated() as world:
        run = started(world, SHAPES["sharded"], 1)
        run.all(Host.stop, run.owners) if has_left else run.owners[0].lose()
        rival = started(world, SHAPES["sharded"])
        ((code, reason),) = {host.refusal for host in rival.hosts}
        assert (code, "another run uses it" in reason) == (1, True)


def test_a_run_whose_hosts_have_all_left_is_not_waited_for():
    with simulated() as world:
        started(world, SHAPES["sharded"], 1).all(Host.stop)
        started(world, SHAPES["sharded"])
        assert not world.said


def test_the_owners_refusal_ends_all_hosts_and_not_the_next_run():
    with simulated() as world:
        started(world, SHAPES["sharded"], 1).all(Host.stop)
        other = Run(world, *SHAPES["sharded"], words="t.py --lr 2").all(Host.start)
        ((code, reason),) = {host.refusal for host in other.hosts}
        assert (code, "'--lr 2' is new" in reason) == (2, True)
        assert started(world, SHAPES["sharded"], 2).sound_steps() == [2, 1]
        assert len(world.store.list(OWNERS)) == 1


@pytest.mark.integration
def test_a_run_starts_wherever_its_first_owner_is_lost():
    for point in itertools.count():
        with simulated(point) as world:
            run = Run(world, *SHAPES["sharded"])
            first = run.hosts[0]
            hit = at_call(first, point, first.lose)
            run.all(Host.start, [first])
            first.on_call = ignore
            run.all(Host.start, run.hosts[1:]).recover()
            assert {host.lease.number for host in run.hosts} == {1}, hit
            assert run.save(1).sound_steps() == [1], hit
        if not hit:
            break
