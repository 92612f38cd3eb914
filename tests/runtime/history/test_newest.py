"""The newest values of jobs: from memory and from disk alike, and bounded."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.runtime.history import newest
from distroml.runtime.history.newest import MAX_NAMES, Newest, NewestValues
from distroml.runtime.history.storage.store import HistoryStore
from tests.runtime.history.histories import JOB, key, metric


def record(
    store: HistoryStore, step: int, generation: int = 1, job_id: str = JOB, **values: float
) -> None:
    stream = key(generation=generation, kind="metrics", job_id=job_id)
    store.append(stream, store.next_seq(stream), [metric(step, **values)], local=False)
    store.flush()


async def test_newest_generation_wins_regardless_of_arrival_order(tmp_path: Path) -> None:
    """A node that was away pulls the generations that it lacks side by side; a short one is there first."""
    store = HistoryStore(tmp_path)
    told = NewestValues(store)
    record(store, 900, generation=3, loss=0.1)
    record(store, 100, generation=1, loss=5.0, accuracy=0.4)
    assert told.known(JOB) == Newest(900, 0, {"loss": 0.1, "accuracy": 0.4})
    record(store, 500, generation=2, loss=2.0, accuracy=0.6)
    assert told.known(JOB) == Newest(900, 0, {"loss": 0.1, "accuracy": 0.6})
    record(store, 901, generation=3, loss=0.09)
    assert told.known(JOB) == Newest(901, 0, {"loss": 0.09, "accuracy": 0.6})
    assert await NewestValues(HistoryStore(tmp_path)).find(JOB) == told.known(JOB)


async def test_what_was_told_before_a_restart_stays_when_more_is_told(tmp_path: Path) -> None:
    record(HistoryStore(tmp_path), 10, loss=0.5, accuracy=0.9)
    store = HistoryStore(tmp_path)
    told = NewestValues(store)
    record(store, 11, loss=0.4)
    assert told.known(JOB) == Newest(11, 0, {"loss": 0.4, "accuracy": 0.9})


def test_newest_values_include_metrics_from_early_in_a_batch(tmp_path: Path) -> None:
    store, stream = HistoryStore(tmp_path), key(kind="metrics")
    told = NewestValues(store)
    record(store, 1, skipped_steps=1.0)
    batch = [metric(2, skipped_steps=2.0), *(metric(step, loss=0.5) for step in range(3, 9))]
    store.append(stream, store.next_seq(stream), batch, local=False)
    store.flush()
    assert told.known(JOB) == Newest(8, 0, {"skipped_steps": 2.0, "loss": 0.5})


def test_newest_values_keep_a_bounded_number_of_names(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path)
    told = NewestValues(store)
    for step in range(1, MAX_NAMES + 100):
        record(store, step, loss=1 / step, **{f"loss/batch_{step}": 1.0})
    values = told.known(JOB).values
    assert len(values) == MAX_NAMES
    assert values["loss"] == 1 / step


async def test_of_many_jobs_those_recorded_last_are_at_hand_and_the_others_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(newest, "RECENT_JOBS", 2)
    monkeypatch.setattr(newest, "MAX_VALUES", 4)
    now = 0.0
    store = HistoryStore(tmp_path, clock=lambda: now)
    told = NewestValues(store)
    for number in (1, 2, 3):
        now = float(number)
        record(store, number, job_id=f"job-{number}", loss=number)
    again = NewestValues(store)
    for one in (told, again):
        listed = [await one.find(f"job-{n}", one_of_many=True) for n in (1, 2, 3)]
        assert [found.step for found in listed] == [0, 2, 3]
        assert (await one.find("job-1")).step == 1
        assert [one.known(f"job-{n}").step for n in (1, 2, 3)] == [0, 2, 3], "job-1 is the oldest"
    again.forget("job-3")
    assert again.known("job-3") == Newest()


def test_a_long_curve_of_earlier_steps_displaces_no_newer_value(tmp_path: Path) -> None:
    store = HistoryStore(tmp_path)
    newest = NewestValues(store)
    curve = [metric(step, score=float(step)) for step in range(2000, 0, -1)]
    store.append(key(kind="metrics"), 0, [metric(2000, loss=0.1), *curve])
    store.flush()
    assert newest.known(JOB).values == {"loss": 0.1, "score": 2000.0}
