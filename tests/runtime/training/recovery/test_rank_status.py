"""The statuses that the ranks of adapters and of elastic scripts exchange at the start of a generation."""

from __future__ import annotations

import pytest

from distroml.model.layout.recovery_plan import Position, Saved, plan_recovery
from distroml.runtime.script.inside.elastic.recovery.status import ScriptStatus, newest_saved
from distroml.runtime.training.recovery.resume.rank_status import RankStatus

SETTINGS = 100, b"a" * 32, b"b" * 32


@pytest.mark.parametrize("position", [None, Position(0), Position(7, evaluated=True)])
def test_an_adapter_status_arrives_as_it_was_sent(position: Position | None) -> None:
    status = RankStatus(position, *SETTINGS, flags=1, former=3, code=bytes(32))
    assert RankStatus.decode(status.encode()) == status


@pytest.mark.parametrize(
    ("steps", "sharded"),
    [
        ({}, False),
        ({}, True),
        ({"memory_step": 0}, False),
        ({"memory_step": 7}, False),
        ({"saved_step": 7}, False),
        ({"saved_step": 7}, True),
    ],
)
def test_a_script_status_arrives_as_it_was_sent(steps: dict[str, int], sharded: bool) -> None:
    status = ScriptStatus(*SETTINGS, generation=3, **steps)
    assert ScriptStatus.decode(status.encode(sharded=sharded), sharded=sharded) == status


def test_a_script_of_another_generation_receives_the_state() -> None:
    source = ScriptStatus(*SETTINGS, generation=3, memory_step=7)
    statuses = source, source, source._replace(generation=2)
    assert plan_recovery([status.memory() for status in statuses], None, None).behind == [2]


def test_the_lowest_rank_with_the_newest_file_reads_it() -> None:
    statuses = [ScriptStatus(*SETTINGS, saved_step=step) for step in (None, 0, 4, 4)]
    assert newest_saved(statuses) == Saved(4, reader=2)
