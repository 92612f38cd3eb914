"""Both types of status keep the bytes that ranks of release d87c5ace send and parse."""

from __future__ import annotations

import struct

import pytest

from distroml.model.layout.recovery_plan import Position, Saved, plan_recovery
from distroml.runtime.script.elastic.recovery.status import ScriptStatus, newest_saved
from distroml.runtime.training.recovery.resume.rank_status import RankStatus

SETTINGS = 100, b"a" * 32, b"b" * 32


def released_row(position: int) -> bytes:
    return struct.pack(">qq32s32sqq32s?2048s", position, *SETTINGS, 1, 3, b"", False, b"null")


@pytest.mark.parametrize(
    ("position", "packed"), [(None, -1), (Position(0), 0), (Position(7, evaluated=True), 15)]
)
def test_an_adapter_status_keeps_its_bytes(position: Position | None, packed: int) -> None:
    status = RankStatus(position, *SETTINGS, flags=1, former=3, code=bytes(32))
    assert status.encode() == released_row(packed)
    assert RankStatus.decode(released_row(packed)) == status


@pytest.mark.parametrize(
    ("steps", "sharded", "packed"),
    [
        ({}, False, -1),
        ({}, True, -1),
        ({"memory_step": 0}, False, 1),
        ({"memory_step": 7}, False, 15),
        ({"saved_step": 7}, False, 14),
        ({"saved_step": 7}, True, 7),
    ],
)
def test_a_script_status_keeps_its_bytes(steps: dict[str, int], sharded: bool, packed: int) -> None:
    status = ScriptStatus(*SETTINGS, generation=3, revision=1, **steps)
    assert status.encode(sharded=sharded) == released_row(packed)
    assert ScriptStatus.decode(released_row(packed), sharded=sharded) == status


def test_scripts_of_another_generation_or_revision_receive_the_state() -> None:
    source = ScriptStatus(*SETTINGS, generation=3, memory_step=7)
    statuses = source, source, source._replace(generation=2), source._replace(revision=0)
    assert plan_recovery([status.memory() for status in statuses], None, None).behind == [2, 3]


def test_the_lowest_rank_with_the_newest_file_reads_it() -> None:
    statuses = [ScriptStatus(*SETTINGS, saved_step=step) for step in (None, 0, 4, 4)]
    assert newest_saved(statuses) == Saved(4, reader=2)
