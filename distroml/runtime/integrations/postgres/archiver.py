"""A voter's background loop that writes its outbox and metric history to PostgreSQL. Nothing blocks on it."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState
from distroml.model import Event
from distroml.model.commands import Entry, Outcome
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.history.storage.subscriptions import Written
from distroml.runtime.integrations.postgres import writing
from distroml.runtime.integrations.postgres.changes import Change, Run, changes_of, run_in
from distroml.runtime.integrations.postgres.database import Database, DatabaseError
from distroml.runtime.integrations.postgres.outbox import Batch, Losses, Outbox
from distroml.runtime.integrations.postgres.points import Copied, copy_points, heads_of

INTERVAL_S: Final = 1.0
RETRY_RUN_S: Final = 30.0
"""The delay before retrying a run whose write failed although the database is available."""
MAX_PENDING_RUNS: Final = 200_000

_ADD_CLUSTER: Final = "INSERT INTO clusters VALUES ($1, $2) ON CONFLICT DO NOTHING"
_MARK_FORGOTTEN: Final = """
UPDATE runs SET forgotten_at = now() WHERE cluster_uid = $1 AND forgotten_at IS NULL
    AND log_index <= $2 AND submit_index NOT IN (SELECT unnest($3::bigint[]))
"""
_STORED: Final = """
SELECT job_id, sha256(record),
    (SELECT coalesce(sum(next_seq), 0)::bigint FROM metric_cursors WHERE run_key = runs.run_key)
FROM runs WHERE cluster_uid = $1 AND forgotten_at IS NULL
"""
_log = logging.getLogger(__name__)


class Archiver:
    """Copies runs and their metrics from this voter to the PostgreSQL archive.

    Call ``open`` before the log is applied, and ``run`` once the node has caught up and the cluster has a uid.

    Args:
        release: deletes the history of a removed job, which the node keeps while the job is ``pending``.
    """

    def __init__(
        self,
        database: Database,
        directory: Path,
        *,
        cluster_id: str,
        replica: Replica,
        history: HistoryStore,
        release: Callable[[str], None],
    ) -> None:
        self.pending: dict[str, float] = {}
        """The jobs that may have unwritten data, each with the Unix time since which it has been pending."""
        self.up = False
        self.points = 0
        self.errors = Counter(database=0, run=0)
        self.losses = Losses()
        self.outbox = Outbox(directory / "outbox.sqlite", self.losses)
        self._database, self._cluster_id = database, cluster_id
        self._replica, self._history, self._release = replica, history, release
        self._state = replica.state
        self._touched: set[str] = set()
        """The jobs that changed since their last write started."""
        self._reported: set[str] = set()
        """Pending jobs that have new metrics."""
        self._differing: set[str] = set()
        """The jobs that must be rewritten in full, because changes may have been missed."""
        self._retry_at: dict[str, float] = {}
        self._snapshots = 0
        self._compared: tuple[int, ...] = ()
        self._trouble = ""

    async def open(self) -> None:
        self.pending.update(await self.outbox.open())
        self._state = self._replica.state
        self._replica.listen(self._on_applied)
        self._replica.before_snapshot(self.outbox.sync)
        self._history.listen(self._on_written)

    async def close(self) -> None:
        self._database.close()
        await self.outbox.close()

    @property
    def lag_s(self) -> float:
        """The age in seconds of the oldest change that this node has not confirmed to be in the database."""
        now = time.time()
        return max(0.0, now - min(self.pending.values(), default=now))

    # --- tracking pending changes ---

    def _on_applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        before, after = self._state, self._replica.state
        self._state = after
        if entry is None:
            self._snapshots += 1
            for job_id in before.jobs.keys() - after.jobs.keys():
                self._add(run_in(before, before.jobs[job_id]), None)
        elif events or before.jobs is not after.jobs:
            named = {outcome.job_id, *(event.job_id for event in events)}
            for run, change in changes_of(before, after, filter(None, named), entry.at):
                self._add(run, change)

    def _add(self, run: Run, change: Change | None) -> None:
        if len(self.pending) >= MAX_PENDING_RUNS and run.job.job_id not in self.pending:
            self.losses.add("changes", 1, f"{MAX_PENDING_RUNS} runs wait for the database")
            return
        self.outbox.add(run, change)
        self._touch(run.job.job_id)

    def _on_written(self, written: Written, local: bool) -> None:
        job_id = written.key.job_id
        has_capacity = job_id in self.pending or len(self.pending) < MAX_PENDING_RUNS
        if written.key.kind == "metrics" and has_capacity:
            self._reported.add(job_id)
            self._touch(job_id)

    def _touch(self, job_id: str) -> None:
        self.pending.setdefault(job_id, time.time())
        self._touched.add(job_id)

    def _gaps(self) -> tuple[int, ...]:
        """Return counters that change whenever the database may be missing more than the outbox holds.

        They count Raft snapshots, dropped changes and reconnects. A new connection may lead to a restored database.
        """
        return self._snapshots, self.losses.counts["changes"], self._database.connects

    async def _compare(self) -> None:
        """Mark the runs that differ between the cluster and the database as pending."""
        state, gaps = self._state, self._gaps()
        submitted = [job.submit_index for job in state.jobs.values()]
        async with self._database.transaction() as connection:
            await connection.execute(_ADD_CLUSTER, state.uid, self._cluster_id)
            await connection.execute(_MARK_FORGOTTEN, state.uid, state.index, submitted)
            stored = {row[0]: row[1:] for row in await connection.fetch(_STORED, state.uid)}
        for job_id, job in state.jobs.items():
            digest = hashlib.sha256(run_in(state, job).record()).digest()
            if stored.get(job_id) != (digest, sum(heads_of(self._history, job).values())):
                self._differing.add(job_id)
                self._touch(job_id)
            self._history.close_idle_jobs()
            await asyncio.sleep(0)
        self._compared = gaps

    # --- writing to the database ---

    async def run(self) -> None:
        while True:
            if not await self.write_round():
                await asyncio.sleep(INTERVAL_S)

    async def write_round(self) -> bool:
        """Write one batch of each pending run. Returns whether more is ready."""
        more = False
        try:
            await self.outbox.flush()
            if not self._state.may_act_outside:
                self._report("the restore of this cluster is not confirmed")
                return False
            if await self._database.migrate() or self._compared != self._gaps():
                await self._compare()
            self._report("")
            for job_id in list(self.pending):
                if self._retry_at.get(job_id, 0.0) <= time.monotonic():
                    more |= await self._try(job_id)
        except Exception as error:  # not even a bug here may crash the node
            self.errors["database"] += 1
            self._compared = ()
            self._report(_described(error))
            return False
        return more

    def _report(self, trouble: str) -> None:
        if trouble and trouble != self._trouble:
            _log.warning("archive: the database cannot be used, so changes wait: %s", trouble)
        elif self._trouble and not trouble:
            _log.info(
                "archive: the database is available again; %d runs are waiting", len(self.pending)
            )
        self.up, self._trouble = not trouble, trouble

    async def _try(self, job_id: str) -> bool:
        self._retry_at.pop(job_id, None)
        try:
            return await self._advance(job_id)
        except Exception as error:
            async with self._database.transaction():
                pass  # if this succeeds, the error is specific to this run
            self.errors["run"] += 1
            self._retry_at[job_id] = time.monotonic() + RETRY_RUN_S
            _log.error("archive: job %s will be tried again: %s", job_id, _described(error))
            return False
        finally:
            self._history.close_idle_jobs()

    async def _advance(self, job_id: str) -> bool:
        """Write one batch of a job. Returns whether more is ready."""
        began_at = time.time()
        self._touched.discard(job_id)
        batch = await self.outbox.peek(job_id)
        run = _newest(self._state, job_id, batch, began_at)
        copied = await self._write(run, batch) if run else Copied()
        if copied is None:
            return False
        self.points += copied.points
        reason = f"history no longer had them, or they are unreadable (job {job_id})"
        self.losses.add("metric_records", copied.dropped_records, reason)
        if job_id in self._touched and job_id not in self._state.jobs:
            copied.complete = False  # its late metrics need the run, which only the outbox has
        if batch is not None:
            await self.outbox.remove(batch, with_run=copied.complete)
            if copied.complete and await self.outbox.peek(job_id):
                return True
        if copied.complete and job_id in self._touched:
            self.pending[job_id] = began_at
        elif copied.complete:
            self._finish(job_id)
        return copied.full

    async def _write(self, run: Run, batch: Batch | None) -> Copied | None:
        """Write a run and a batch of its metrics in one transaction. Return None if another node holds its lock."""
        uid, job = self._state.uid, run.job
        async with self._database.transaction() as connection:
            if not await writing.try_lock(connection, uid, job.job_id):
                return None
            await writing.set_apart_undone(connection, uid, run)
            key = await writing.key_of(connection, uid, run)
            in_doubt = job.job_id in self._differing or self._compared != self._gaps()
            whole = in_doubt or key is None or run.forgotten_at is not None
            if whole or batch:
                changes = batch.changes if batch else ()
                key = await writing.write_run(connection, uid, run, changes, whole=whole)
            copied = await copy_points(connection, key, self._history, job) if key else Copied()
        self._differing.discard(job.job_id)
        return copied

    def _finish(self, job_id: str) -> None:
        if job_id in self._reported and self._history.evicted(job_id):
            self.losses.add(
                "histories", 1, f"that of job {job_id} was evicted to free space for others"
            )
        del self.pending[job_id]
        self._reported.discard(job_id)
        self._differing.discard(job_id)
        job = self._state.jobs.get(job_id)
        if job is None or job.imported:
            self._release(job_id)


def _newest(state: ClusterState, job_id: str, batch: Batch | None, now: float) -> Run | None:
    """Return the newest known version of the job's next run to write, from the state or else from the outbox."""
    job = state.jobs.get(job_id)
    if job is not None and (batch is None or batch.run.job.submit_index == job.submit_index):
        return run_in(state, job)
    return replace(batch.run, forgotten_at=batch.run.forgotten_at or now) if batch else None


def _described(error: Exception) -> str:
    return str(error) if isinstance(error, DatabaseError) else repr(error)
