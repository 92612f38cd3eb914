"""How far a drill goes, and where it kills."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.local_cluster.drill import landmarks
from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.records import Run
from tests.local_cluster.drill.test_verdicts import calm

ALL = Landmarks(first_steps=[5, 9], evaluation=5, save=9)


def test_events_count_only_if_a_step_follows() -> None:
    run = calm()
    events = ("pass", 4), ("evaluation", 4), ("pass", 8), ("save", 10)
    run.records += [replace(run.records[0], kind=kind, step=step) for kind, step in events]
    assert landmarks.of_run(run, {}) == Landmarks(first_steps=[5, 9], evaluation=5)
    assert landmarks.of_run(run, {"a.py:2": [3, 5], "a.py:1": [7]}).outer_round == 7


def test_a_drill_goes_on_until_it_can_kill_after_all_landmarks() -> None:
    assert [landmarks.wants_more(ALL, steps) for steps in (10, 20)] == [True, False]
    limits = landmarks.MAX_STEPS // 2, landmarks.MAX_STEPS
    assert [landmarks.wants_more(replace(ALL, save=None), steps) for steps in limits] == [
        True,
        False,
    ]


@pytest.mark.parametrize(("save", "steps"), [(None, 10), (9, 20), (30, 20)])
def test_the_other_runs_are_no_longer_than_the_landmarks_need(save: int | None, steps: int) -> None:
    pauses = [*calm("ten").finals, *calm("twenty", 20).finals, calm("one rank", 40).finals[0]]
    failed = Run(records=calm(last=40).records + pauses, problem="failed")
    run = landmarks.shortened(failed, Landmarks(save=save))
    assert (run.steps, run.problem) == (steps, "")
    assert run.digests == ["ten" if steps == 10 else "twenty"] * 2


@pytest.mark.parametrize(
    ("last", "seen", "wanted", "kills"),
    [
        (2, {}, None, []),
        (3, {}, None, [2]),
        (10, {}, None, [6]),
        (5, {}, 5, []),
        (10, {"first_steps": [4, 7, 10]}, None, [6, 7]),
        (10, {"first_steps": [6]}, None, [7, 6]),
        (20, {"first_steps": [5, 9, 13, 17], "save": 16}, None, [18, 17]),
        (10, {"first_steps": [5, 9], "save": 9}, 5, [5]),
        (10, {"save": 10}, None, [6]),
    ],
)
def test_the_kills_follow_the_landmarks_and_one_begins_an_epoch(
    last: int, seen: dict[str, Any], wanted: int | None, kills: list[int]
) -> None:
    assert landmarks.kill_steps(calm(last=last), Landmarks(**seen), wanted) == kills
