"""A rehearsal begins only where there is room for it, and gives its memory back before the ranks miss it."""

import os

import pytest

from distroml.common.host.capacity import Capacity
from distroml.common.host.memory.claims import Claim
from distroml.runtime.script.worker.processes.standby import room
from distroml.runtime.script.worker.processes.standby.room import Needs

GIB = 2**30


def test_room_is_left_for_the_saves_of_all_ranks_under_the_same_limit():
    shared, own = (room.needs_of(4 * GIB, 6, used * GIB) for used in (40, 5))
    assert (shared.headroom_bytes, own.headroom_bytes) == (6 * GIB, 1.25 * GIB)
    assert not room.why_no_room(shared, 12 * GIB)
    refusal = "it needs 4.0 GiB of memory, and its host can spare 3.0 GiB"
    assert room.why_no_room(shared, 11 * GIB).reason == refusal


@pytest.mark.parametrize(
    ("peak", "held", "free", "reason"),
    [
        (4, 4, 2, ""),
        (4, 4, 1, "its host ran short of memory, so it gave back 4.0 GiB"),
        (4, 10, 99, "it grew to 10.0 GiB, although its rank has needed only 4.0 GiB"),
        (0, 10, 99, ""),
    ],
)
def test_a_process_gives_way_if_the_host_is_short_or_it_keeps_growing(peak, held, free, reason):
    obstacle = room.why_give_way(Needs(peak * GIB, 2 * GIB), held * GIB, free * GIB)
    assert str(obstacle or "") == reason


@pytest.mark.parametrize(
    ("available", "is_same_group", "expected"), [(90, True, 8), (90, False, 14), (10, False, 3)]
)
def test_what_other_rehearsals_have_yet_to_take_is_not_free(
    tmp_path, monkeypatch, available, is_same_group, expected
):
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text(f"MemAvailable: {available << 20} kB")
    (tmp_path / "memory.current").write_text(str(5 * GIB))
    limits = Capacity(
        processors=frozenset(), quota=None, memory_bytes=20 * GIB, memory_group=tmp_path
    )
    monkeypatch.setattr(room, "tree_bytes", lambda pid: GIB)
    group = str(tmp_path) if is_same_group else "another"
    claims = [Claim(os.getpid(), 7 * GIB, group), Claim(-1, 99 * GIB, group)]
    assert room.room_bytes(limits, claims, tmp_path) == expected * GIB
