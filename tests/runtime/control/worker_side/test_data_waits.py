"""A worker hears of the waits of all of its processes, and of nobody else's."""

from __future__ import annotations

import os
import subprocess
import sys
import time

import pytest

from distroml.runtime.control.worker_side import data_waits
from distroml.runtime.control.worker_side.data_waits import (
    VARIABLE,
    DataWaits,
    WaitMeter,
    tell_worker,
)

DIES_WAITING = """\
import time
from distroml.runtime.control.worker_side.data_waits import tell_worker
tell_worker(time.monotonic() - 40, "the store says \\udcff" + "!" * 9000, is_over=False)
"""


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> DataWaits:
    monkeypatch.setenv(VARIABLE, "")
    return DataWaits()


def test_waits_at_the_same_time_count_once(waits: DataWaits) -> None:
    meter = WaitMeter(waits.waited_s)
    assert meter.lap_s() is None
    since_s = time.monotonic() - 50
    tell_worker(since_s, is_over=False)
    tell_worker(since_s + 10, is_over=True)
    assert 50 <= (meter.lap_s() or 0) <= time.monotonic() - since_s
    assert meter.lap_s() == 0
    assert waits.present() == (0.0, "")


def test_the_wait_of_another_process_lasts_while_it_is_renewed(
    waits: DataWaits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_waits, "RENEWAL_S", 600.0)
    subprocess.run([sys.executable, "-c", DIES_WAITING], check=True, timeout=60)
    assert (waits.waited_s() or 0) >= 40
    waiting_s, problem = waits.present()
    assert waiting_s >= 40
    assert problem.startswith("the store says ?!")
    assert len(problem) == data_waits.MAX_PROBLEM_CHARS
    monkeypatch.setattr(data_waits, "RENEWAL_S", 0.0)
    assert waits.present() == (0.0, "")


def test_data_wait_report_with_a_wrong_token_is_ignored(
    waits: DataWaits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, f"{os.environ[VARIABLE].partition(':')[0]}:another")
    tell_worker(time.monotonic() - 5, is_over=False)
    assert waits.waited_s() is None


def test_telling_never_blocks_on_a_worker_that_does_not_listen(waits: DataWaits) -> None:
    for _ in range(2000):
        tell_worker(time.monotonic(), is_over=True)
    assert waits.waited_s() is not None
