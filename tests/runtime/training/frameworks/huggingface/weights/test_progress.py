"""Reading weights is reported while it gets on, so that the start is not late; without workers."""

from __future__ import annotations

import itertools
import mmap
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from distroml.runtime.control.worker_side import data_waits
from distroml.runtime.training.frameworks.huggingface.weights import progress
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import CHAT, Start
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import folders as folders
from tests.runtime.training.frameworks.huggingface.tasks.test_tasks import start as start

pytestmark = pytest.mark.frameworks


@pytest.mark.parametrize(("pages", "is_told"), [(progress.MIN_PAGES, True), (3, False)])
def test_the_worker_hears_of_a_read_only_if_that_gets_on(
    monkeypatch: pytest.MonkeyPatch, pages: int, is_told: bool
) -> None:
    monkeypatch.setenv(data_waits.VARIABLE, "")
    monkeypatch.setattr(data_waits, "RENEWAL_S", float("inf"))
    monkeypatch.setattr(progress, "_pages", itertools.count(step=pages).__next__)
    at_once = SimpleNamespace(start=lambda work: work(), pause=lambda _: None, is_ending=bool)
    monkeypatch.setattr(progress, "threads", at_once)
    worker, polls = data_waits.DataWaits(), itertools.count()
    try:
        progress.report_while(lambda: next(polls) <= progress.QUIET_POLLS, "team/large")
        worker.waited_s()
    finally:
        worker._socket.close()
    waiting_s, problem = worker.present()
    assert (waiting_s > 0, "team/large are being read" in problem) == (is_told, is_told)


def test_pages_that_are_brought_in_are_counted() -> None:
    before = progress._pages()
    for _ in range(progress.MIN_PAGES):
        with mmap.mmap(-1, mmap.PAGESIZE) as page:
            page[0] = 1
    assert progress._pages() - before >= progress.MIN_PAGES


def test_reports_last_while_the_model_is_built_and_until_the_run_has_its_state(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    spans: list[Callable[[], bool]] = []

    def report_while(is_reading: Callable[[], bool], _: Any) -> None:
        assert is_reading()
        spans.append(is_reading)

    monkeypatch.setattr(progress, "report_while", report_while)
    adapter, alone = (
        start([CHAT]),
        SimpleNamespace(group=SimpleNamespace(generation=2), all_gather=lambda own: [own]),
    )
    adapter.new_state()
    adapter.set_up(alone)
    assert [one() for one in spans] == [False, True]
    first_weights_of(adapter).close()
    adapter.set_up(alone)
    assert [one() for one in spans] == [False, False]
