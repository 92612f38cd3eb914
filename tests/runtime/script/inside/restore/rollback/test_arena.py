"""Snapshots outlive the process that wrote them, for as long as any worker of the node runs."""

import os

import pytest

from distroml.runtime.script.inside.restore.rollback.arenas import keepers
from distroml.runtime.script.inside.restore.rollback.arenas.arena import INDEX_BYTES, Arena
from distroml.runtime.script.inside.restore.rollback.plans import Holding, Label
from distroml.runtime.script.worker.memory.keeper import Keeper


def write(arena, step, *, records=True):
    """Write a snapshot of a blob that changes and one that does not."""
    label, blobs = Label(1, step, step, 1, 1), {b"frozen": 4096, bytes([step]): 2**20}
    for digest in blobs.keys() - arena.held:
        arena.allocate(digest, blobs[digest])[:] = digest[:1] * blobs[digest]
    if records:
        arena.record(label, Holding(set(blobs), {}))
    return label


def found_by_the_next_process(arena):
    other = Arena(os.dup(arena.descriptor))
    assert all(set(other.buffer(one)) == {one[0]} for one in other.held)
    steps = sorted(one.step for one in other.snapshots)
    other.close()
    return steps


@pytest.fixture
def arena():
    yield (made := Arena.create())
    made.close()


def test_memory_is_reused_and_an_unfinished_snapshot_harms_none(arena):
    for step in range(1, 20):
        arena.retain(write(arena, step))
    write(arena, 20, records=False)
    assert found_by_the_next_process(arena) == [19]
    assert os.fstat(arena.descriptor).st_blocks * 512 < 7 * 2**20  # huge pages round up
    arena.clear()
    assert found_by_the_next_process(arena) == []


def test_guests_take_none_of_the_own_pages_and_outlast_a_trim(arena):
    label = write(arena, 1)
    own_bytes = arena.own_bytes
    for digest in (b"guest", b"visitor"):
        arena.allocate(digest, 5000, is_guest=True)[:] = digest[:1] * 5000
    arena.record(label, Holding({b"guest"}, {}))
    arena.retain(label)
    arena.trim()
    assert found_by_the_next_process(arena) == [1]
    assert arena.own_bytes == own_bytes
    assert arena.growth_bytes([], guests=[5000]) == 0 < arena.growth_bytes([5000])


def test_a_torn_index_leaves_the_one_before(arena):
    write(arena, 1)
    write(arena, 2)
    write(arena, 3)
    os.pwrite(arena.descriptor, b"torn", INDEX_BYTES + 40)
    assert found_by_the_next_process(arena) == [1, 2]


def test_a_node_with_fewer_ranks_keeps_all_snapshots(arena):
    extra = Arena.create()
    write(arena, 1)
    write(extra, 2)
    arena.absorb(extra)
    extra.close()
    assert found_by_the_next_process(arena) == [1, 2]


def test_each_worker_of_a_node_keeps_the_files_of_all(arena, tmp_path):
    directory = tmp_path / ("long" * 40)
    for worker in (1, 2):
        Keeper(directory, worker)
    write(arena, 7)
    keepers.hand_over(directory, [arena.descriptor])
    for gone in ("none", "1"):
        (directory / gone).unlink(missing_ok=True)
        (descriptor,) = keepers.ask(directory, 0)[1]
        kept = Arena(descriptor)
        assert found_by_the_next_process(kept) == [7]
        kept.close()
