"""Metrics for a node in memory, kept and thinned as on a real one."""

from __future__ import annotations

import csv
from collections.abc import Mapping
from pathlib import Path

from playwright.async_api import Locator

from distroml.node.services.history_view import HistoryView
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.runtime.history.storage.store import HistoryStore
from tests.dashboard.tab import Tab
from tests.http.node import MemoryNode
from tests.http.streams.test_real_history import at_once
from tests.runtime.history.histories import key, metric


class Recorder:
    """Replaces the history of a node. Step 0 is at ``began``, and each step takes a second."""

    def __init__(
        self, node: MemoryNode, folder: Path, began: float, limits: HistoryLimits | None = None
    ) -> None:
        self._store, self._began = HistoryStore(folder, limits), began
        node.history = HistoryView(self._store, at_once)  # type: ignore[assignment]

    def add(self, job_id: str, steps: Mapping[int, Mapping[str, float]], rank: int = 0) -> None:
        stream = key(rank, kind="metrics", job_id=job_id)
        for step, values in steps.items():
            record = metric(step, self._began + step, **values)
            self._store.append(stream, self._store.next_seq(stream), [record])
            if step % 500 == 0:
                self._store.flush()
        self._store.flush()


def chart(tab: Tab, description: str) -> Locator:
    return tab.page.get_by_role("img", name=description)


def cursor(tab: Tab, metric: str) -> Locator:
    return tab.page.get_by_role("slider", name=f"Cursor in {metric}", exact=True)


async def downloaded(tab: Tab, button: str) -> list[dict[str, str]]:
    """The rows of the CSV file that a button gives."""
    async with tab.page.expect_download() as download:
        await tab.button(button).click()
    return _rows(await (await download.value).path())


def _rows(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))
