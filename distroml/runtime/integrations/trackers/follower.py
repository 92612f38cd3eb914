"""Export of one job to one tracker, in short rounds that create the run, send a batch or finish the run."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.text.printable import printable
from distroml.consensus.state import ClusterState
from distroml.errors import Conflict, DistroMLError
from distroml.model import Job, NodeStatus
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.commands.tracking import RecordTracking
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.trackers.opening import Sinks
from distroml.runtime.integrations.trackers.rows import RowReader
from distroml.runtime.integrations.trackers.sink import RunDeleted, Sink, TrackerError
from distroml.spec.labels import Labels
from distroml.spec.tracking import Progress, TrackerStatus

INTERVAL_S = 3.0
BATCH_INTERVAL_S = {"wandb": 15.0}
"""The minimum interval between the batches of a running job, by tracker.

W&B rate-limits a whole project, and its own library sends at this pace.
"""
HEARTBEAT_S = 30.0
MAX_BACKOFF_S = 10.0
SETTLE_S = 3.0
"""How long to wait after a job finishes for its last records to arrive."""
RECORDS_TIMEOUT_S = 60.0
"""How long to wait for records that only an unreachable node has, since that node may never return."""
GIVE_UP_S = 7 * 24 * 3600.0
"""How long after a job finishes a failing tracker is still retried."""
PROPOSE_TIMEOUT_S = 10.0
MAX_ERROR_CHARACTERS = 500

_log = logging.getLogger(__name__)


class Sources(Struct, frozen=True, kw_only=True):
    """The parts of a node that a ``Follower`` depends on."""

    state: Callable[[], ClusterState]
    propose: Callable[[AnyCommand, float], Awaitable[Outcome]]
    history: HistoryStore
    caught_up: Callable[[str], Awaitable[None]]
    """Waits until this node has all of a job's records that its peers have."""
    sinks: Sinks
    clock: Callable[[], float]
    """Returns the Unix time, on the same clock as the times in the log."""
    monotonic: Callable[[], float] = time.monotonic


class Follower:
    """Exports one job's metrics and status to one experiment tracker.

    It can be cancelled at any point, because its successor resumes from the progress in the Raft log.
    """

    def __init__(self, sources: Sources, job: Job, tracker: str) -> None:
        self._sources, self._job, self._tracker = sources, job, tracker
        self._reader = self._new_reader()
        self._described: Labels | None = None
        self._began_s = sources.monotonic()
        self._heartbeat_due_s = self._batch_due_s = self._began_s
        self._finish_due_s: float | None = None
        self._backoff_s = 0.0
        self.due_s = self._began_s
        """The monotonic time at which the next export round (``turn``) is due."""

    @property
    def _progress(self) -> Progress:
        return self._job.trackers[self._tracker]

    async def turn(self) -> None:
        """Run one round of the export. Tracker failures are recorded in the job's tracker status instead of raised."""
        self.due_s = self._sources.monotonic() + INTERVAL_S
        try:
            await self._advance()
            self._backoff_s = 0.0
        except DistroMLError:
            pass  # no quorum, another leader, or the job is removed: the state will show which
        except TrackerError as error:
            await self._failed(str(error), error.wait_s, is_final=isinstance(error, RunDeleted))
        except OSError as error:
            await self._failed(str(error))
        except Exception as error:  # a tracker must never crash the leader
            _log.exception("%s of job %s", self._tracker, self._job.job_id)
            await self._failed(f"unexpected {type(error).__name__}; see the leader's log")

    async def _advance(self) -> None:
        self._refresh()
        if self._progress.status.is_terminal:
            return
        is_settled = self._is_settled()
        async with self._sources.sinks.open(
            self._sources.state(), self._job, self._tracker
        ) as sink:
            labels = self._job.labels
            if not self._progress.run:
                run = await sink.create()
                await self._record(run=run.name, link=run.link)
            if self._described != labels:
                await sink.describe(self._progress)
                self._described = labels
            if not await self._has_records():
                return
            is_drained = await self._send(sink)
            if is_settled and is_drained:
                await sink.finish(self._progress)
                await self._record(status=TrackerStatus.FINISHED)
            else:
                await self._record(status=TrackerStatus.FOLLOWING)

    def _is_settled(self) -> bool:
        """Return whether the job has finished and no more of its records are expected."""
        if not self._job.terminal:
            return False
        now_s = self._sources.monotonic()
        if self._finish_due_s is None:
            self._finish_due_s = now_s + SETTLE_S
            self.due_s = max(self.due_s, self._finish_due_s)
        members = self._job.generation.members if self._job.generation else ()
        nodes = (self._sources.state().nodes.get(member.node) for member in members)
        is_any_lost = any(node and node.status is NodeStatus.LOST for node in nodes)
        return now_s >= self._finish_due_s + (RECORDS_TIMEOUT_S if is_any_lost else 0.0)

    async def _has_records(self) -> bool:
        await self._sources.caught_up(self._job.job_id)
        waited_s = self._sources.monotonic() - self._began_s
        return waited_s >= RECORDS_TIMEOUT_S or not self._reader.is_missing_records(self._progress)

    async def _send(self, sink: Sink) -> bool:
        """Send the next batch if it is due. Return True only if no records were waiting to be sent."""
        reader, now_s = self._reader, self._sources.monotonic()
        if now_s < self._batch_due_s and not self._job.terminal:
            return False
        unsent = tuple(reader.unsent(self._progress))
        if not self._progress.batch:
            await self._record(batch=reader.next_batch(self._progress))
        before = self._progress
        if before.batch or now_s >= self._heartbeat_due_s:
            rows = await reader.rows(before)
            incomplete = before.incomplete or reader.has_gap(before)
            offset = await sink.write(before, rows, reader)
            step = max(rows[-1].step, before.step or 0) if rows else before.step
            await self._record(batch=(), offset=offset, step=step, incomplete=incomplete)
            self._heartbeat_due_s = now_s + HEARTBEAT_S
        if before.batch and reader.is_behind:
            self.due_s = now_s
        elif before.batch:
            self._batch_due_s = now_s + BATCH_INTERVAL_S.get(self._tracker, 0.0)
        return not unsent

    async def _failed(self, error: str, wait_s: float = 0.0, *, is_final: bool = False) -> None:
        self._backoff_s = min(MAX_BACKOFF_S, 1.5 * self._backoff_s + 0.5)
        self.due_s = self._sources.monotonic() + max(self._backoff_s, wait_s)
        job, progress, now = self._job, self._progress, self._sources.clock()
        if job.terminal:  # free memory, since thousands of jobs may wait for a tracker
            self._reader, self._described = self._new_reader(), None
        is_hopeless = job.finished_at is not None and now - job.finished_at > GIVE_UP_S
        status = TrackerStatus.ABANDONED if is_final or is_hopeless else TrackerStatus.RETRYING
        error = printable(" ".join(error.split())[:MAX_ERROR_CHARACTERS])
        if (status, error) != (progress.status, progress.error):
            _log.warning("%s of job %s: %s", self._tracker, job.job_id, error)
            with contextlib.suppress(DistroMLError):
                await self._record(status=status, error=error, error_at=now)

    async def _record(self, **changes: Any) -> None:
        """Record changes to the export's progress in the log. Raises DistroMLError if that fails or is superseded."""
        changed = replace(self._progress, **changes)
        if changed == self._progress:
            return
        progress = replace(changed, revision=changed.revision + 1, sent=())
        command = RecordTracking(job_id=self._job.job_id, tracker=self._tracker, progress=progress)
        outcome = await self._sources.propose(command, PROPOSE_TIMEOUT_S)
        self._refresh()
        if outcome.error or self._progress.revision != progress.revision:
            raise Conflict("Another node follows the job.")

    def _refresh(self) -> None:
        self._job = self._sources.state().jobs.get(self._job.job_id, self._job)

    def _new_reader(self) -> RowReader:
        return RowReader(self._sources.history, self._job.job_id, self._job.run_id)
