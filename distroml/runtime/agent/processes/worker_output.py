"""Sends local workers' metrics and log lines to history.

A problem with either must not affect training, so nothing here raises. The log files of runs that
are over are removed here as well.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from msgspec import Struct

from distroml.model.reports import WorkerFact
from distroml.runtime.agent.log_tail import remove_logs, stale_logs
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.control.memory_notes import host_note_in
from distroml.runtime.control.messages import MetricRecord

PRUNE_S = 60.0

_log = logging.getLogger(__name__)


class HistorySink(Struct, frozen=True, kw_only=True):
    """Callbacks that receive local workers' metrics and log lines in the event loop."""

    metrics: Callable[[WorkerFact, tuple[MetricRecord, ...]], None]
    logs: Callable[[WorkerFact, list[str]], None]


class WorkerOutput:
    """A forwarder of local workers' metrics and log lines to ``sink``, which also prunes old log files.

    Args:
        log_dir: the directory that holds the log files of all runs.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(self, log_dir: Path, *, sink: HistorySink, monotonic: Callable[[], float]) -> None:
        self._log_dir = log_dir
        self._sink = sink
        self._monotonic = monotonic
        self._prune_due_s = 0.0
        self._pruning: asyncio.Task[None] | None = None

    def ship_metrics(self, fact: WorkerFact, metrics: tuple[MetricRecord, ...]) -> None:
        """Forward the metrics that a worker reported."""
        with _telemetry_may_fail():
            self._sink.metrics(fact, metrics)

    def ship_log(self, local: LocalWorker, *, final: bool = False) -> None:
        """Forward a worker's new log lines to the sink; with ``final``, all remaining output.

        Logs are stored by rank, so a spare's lines wait until it has one.
        """
        if local.told == 0:
            return
        try:
            lines = local.tail.poll(final=final)
        except OSError as error:
            _log.warning("the log %s cannot be read: %s", local.tail.path, error)
            return
        if lines:
            local.memory_note = local.memory_note or host_note_in(lines)
            with _telemetry_may_fail():
                self._sink.logs(local.fact, lines)

    def add_to_log(self, local: LocalWorker, lines: list[str]) -> None:
        """Append the agent's own lines to a rank's log, after forwarding the rank's pending output."""
        self.ship_log(local)
        with _telemetry_may_fail():
            self._sink.logs(local.fact, lines)

    @property
    def prune_due(self) -> bool:
        """Whether it is time to look for log files that can be deleted."""
        busy = self._pruning is not None and not self._pruning.done()
        return not busy and self._monotonic() >= self._prune_due_s

    def prune(self, runs: Collection[str], busy: Collection[tuple[str, int]]) -> None:
        """Remove log files in the background; ``runs`` and ``busy`` as in ``log_tail.stale_logs``."""
        self._prune_due_s = self._monotonic() + PRUNE_S
        # List the files now and delete them in a thread, so that logs created meanwhile are safe.
        stale = stale_logs(self._log_dir, runs, busy)
        if stale:
            self._pruning = asyncio.create_task(asyncio.to_thread(remove_logs, stale))


@contextlib.contextmanager
def _telemetry_may_fail() -> Iterator[None]:
    try:
        yield
    except Exception:
        _log.exception("metrics or log lines were lost")
