"""One rank of a dataset job, which processes its unfinished lots (units of work) and reports progress."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

import distroml
from distroml.common.files import replacing
from distroml.model.datasets.task_jobs import LOT_SUFFIX, TOTAL_BYTES, TOTAL_FILES, Lot
from distroml.runtime.datasets.tasks.lots import assign_lots

REPORT_INTERVAL_S = 0.5

ProgressCallback = Callable[[int], None]
"""A progress callback that receives the number of bytes completed in the current unit of work."""


class Rank:
    """Processes one rank's share of a dataset task, and reports the bytes completed as its step.

    Args:
        results: the directory for result files.
    """

    def __init__(self, number: int, world_size: int, results: Path) -> None:
        self.number, self.world_size, self.results = number, world_size, results
        self._totals: dict[str, int] = {}
        self._finished_bytes = 0
        self._reported_s = 0.0
        results.mkdir(exist_ok=True)

    def work(
        self,
        sizes: Sequence[int],
        files: int,
        do: Callable[[int, ProgressCallback], Lot],
        of: str = "lot",
    ) -> None:
        """Call ``do`` for each of this rank's lots (work units) that has no result file yet, and write its result.

        Args:
            sizes: the size in bytes of every lot of the task.
            files: the task's total number of files, for progress reports.
            do: processes one lot, given its index and a progress callback.
            of: the prefix of the result files' names.
        """
        assigned = assign_lots(sizes, self.number, self.world_size)
        names = {number: f"{of}-{number:04}{LOT_SUFFIX}" for number in assigned}
        remaining = [number for number in assigned if not (self.results / names[number]).exists()]
        self._finished_bytes = sum(sizes[lot] for lot in assigned) - sum(
            sizes[lot] for lot in remaining
        )
        self._totals = {TOTAL_BYTES: sum(sizes), TOTAL_FILES: files}
        print(
            f"Units of work: {len(sizes)} in all, {len(assigned)} here, {len(assigned) - len(remaining)} of these done."
        )
        self._reached(0)
        for number in remaining:
            self.write_result(names[number], msgspec.msgpack.encode(do(number, self._reached)))
            self._finished_bytes += sizes[number]
            self._reached(0)
        distroml.log(self._totals, step=self._finished_bytes)

    def write_result(self, name: str, data: bytes) -> None:
        """Write a result file atomically."""
        with replacing(self.results / name, self.results / f"{name}.{self.number}.tmp") as draft:
            draft.write_bytes(data)

    def _reached(self, size_bytes: int) -> None:
        if time.monotonic() - self._reported_s >= REPORT_INTERVAL_S:
            self._reported_s = time.monotonic()
            distroml.log(self._totals, step=self._finished_bytes + size_bytes)
