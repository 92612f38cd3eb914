"""One rank of a dataset job: it does those of its lots that have left no file yet, and reports its progress."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

import distroml
from distroml.common.files import replacing
from distroml.model.datasets.task_jobs import LOT_SUFFIX, TOTAL_BYTES, TOTAL_FILES, Lot
from distroml.runtime.datasets.tasks.lots import dealt

REPORT_INTERVAL_S = 0.5

Reached = Callable[[int], None]
"""Is called with how many bytes of a lot are done."""


class Rank:
    """Its step is the number of bytes of its lots that are done.

    Args:
        results: the directory for what it leaves.
    """

    def __init__(self, number: int, world_size: int, results: Path) -> None:
        self.number, self.world_size, self.results = number, world_size, results
        self._totals: dict[str, int] = {}
        self._finished_bytes = 0
        self._reported_s = 0.0
        results.mkdir(exist_ok=True)

    def work(
        self, sizes: Sequence[int], files: int, do: Callable[[int, Reached], Lot], of: str = "lot"
    ) -> None:
        """Do this rank's share of lots of these sizes.

        Args:
            of: names the files of these lots.
        """
        own = dealt(sizes, self.number, self.world_size)
        names = {number: f"{of}-{number:04}{LOT_SUFFIX}" for number in own}
        left = [number for number in own if not (self.results / names[number]).exists()]
        self._finished_bytes = sum(sizes[one] for one in own) - sum(sizes[one] for one in left)
        self._totals = {TOTAL_BYTES: sum(sizes), TOTAL_FILES: files}
        print(f"Lots: {len(sizes)} in all, {len(own)} here, {len(own) - len(left)} of these done.")
        self._reached(0)
        for number in left:
            self.leave(names[number], msgspec.msgpack.encode(do(number, self._reached)))
            self._finished_bytes += sizes[number]
            self._reached(0)
        distroml.log(self._totals, step=self._finished_bytes)

    def leave(self, name: str, data: bytes) -> None:
        """Write a file that is kept whole or not at all."""
        with replacing(self.results / name, self.results / f"{name}.{self.number}.tmp") as draft:
            draft.write_bytes(data)

    def _reached(self, size_bytes: int) -> None:
        if time.monotonic() - self._reported_s >= REPORT_INTERVAL_S:
            self._reported_s = time.monotonic()
            distroml.log(self._totals, step=self._finished_bytes + size_bytes)
