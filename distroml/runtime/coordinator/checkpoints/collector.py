"""Deletes the files of checkpoints that are not needed any more, as decided by ``garbage``.

Each node cleans its own ``local`` store, and the leader cleans the others. Level-triggered: a run
is scanned if its job has changed since the last scan, so the next scan, on any node, finishes what
a crash interrupted. Each store has its own task, so one that hangs or is gone blocks no other.

The order within a scan makes it safe: list the store, confirm that this node's state is no older
than the listing (``confirm``), decide, and recheck the state before each deletion. If deletions
take long, the state is confirmed again: a leader that is partitioned from its peers but not from
the store must not act on stale state. A listed directory that is garbage in a newer state is needed
again only if the newest checkpoint proves corrupt and the run returns to this step. Its files are
then written, and checked at commit, after the deletion: the committer waits for a slow deletion to
finish (``is_deleting``).

The files of deleted jobs are deleted when the log requests it. Each node confirms that there, so one that was down catches up.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.backoff import Backoff
from distroml.common.tasks import cancel_all
from distroml.common.wakeups import wait_and_clear
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, OutcomeUnknown, StoreError, TooManyRequests, Unavailable
from distroml.model import Event, Job
from distroml.model.backups import owners_directory
from distroml.model.commands import AnyCommand
from distroml.model.commands.housekeeping import ConfirmDeletions
from distroml.model.jobs.health import Cutoff
from distroml.runtime.checkpoint.format.manifest import checkpoints_directory
from distroml.runtime.checkpoint.format.rollbacks import ROLLBACKS_FILE, encode_rollbacks
from distroml.runtime.coordinator.checkpoints.garbage import (
    cleaner_of,
    deletions_due,
    directories_in,
    garbage,
    has_orphans,
    initial_directories,
    needed,
)
from distroml.runtime.storage.stores.interface import ORPHAN_AGE_S, CheckpointStore
from distroml.runtime.storage.stores.opening import LOCAL, Stores
from distroml.runtime.storage.stores.threads import StoreThreads

POLL_S = 2.0
"""Pause between two rounds; a retirement starts one at once."""
SHARED_STORES_AT_ONCE = 8
JOBS_PER_ROUND = 64
"""Most jobs that are scanned in one store per round."""
DELETIONS_PER_ROUND = 256
"""Most deletions in one store per round."""
RETRY = Backoff(first_s=30.0, limit_s=600.0)
"""The backoff for a failing store, which doubles until an operation succeeds."""
CONFIRMED_S = 2.0
"""How long a confirmation that the state is current remains valid for deletions."""
CALL_LIMIT_S = 300.0
"""How long a store may take to list or to delete a directory."""
PROPOSE_TIMEOUT_S = 5.0
ORPHANS_S = 60.0
"""The most time until a finished run with never-committed checkpoint directories is scanned again."""
THREADS = 1
"""Threads per store. Deletions run serially so that they do not compete with training."""

_log = logging.getLogger(__name__)
_T = TypeVar("_T")


class _Scan(Struct, frozen=True):
    """The record of a run's last garbage scan, which determines when the next one is due."""

    change_index: int | None
    """The job's change index at that time; None if the store failed, in which case changes do not
    matter."""
    again_s: float | None
    """The monotonic time at which to rescan even without changes; None if that is unnecessary."""
    sweep_s: float | None = None
    """When the run's unfinished files are old enough to delete (monotonic); None if that is
    done."""
    at_s: float = 0.0
    """When this scan took place (monotonic)."""


class _Trouble(Struct, frozen=True):
    """The backoff state of a failing store."""

    failures: int
    until_s: float
    """End of the backoff (monotonic)."""


class Collector:
    """A background task that deletes unneeded checkpoint files from the stores.

    Args:
        state: returns the current replicated state.
        leads: returns whether this node is the leader; only the leader cleans shared stores.
        confirm: waits until ``state`` includes everything acknowledged before the call, or raises.
        grace_s: how long a finished run's never-committed checkpoints are retained for inspection.
        node: this node's name.
    """

    def __init__(
        self,
        stores: Stores,
        *,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        confirm: Callable[[], Awaitable[object]],
        grace_s: float,
        node: str,
        propose: Callable[[AnyCommand, float], Awaitable[object]],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._stores, self._state, self._leads = stores, state, leads
        self._confirm, self._grace_s, self._monotonic = confirm, grace_s, monotonic
        self._node, self._propose = node, propose
        self._confirmed_s = float("-inf")
        self._threads = StoreThreads("garbage", THREADS)
        self._kicked = asyncio.Event()
        self._at_work: dict[str, asyncio.Task[None]] = {}
        """The running collection task of each store."""
        self._scans: dict[str, _Scan] = {}
        self._troubles: dict[str, _Trouble] = {}
        """The backoff state of each failing store."""
        self._deleting: set[str] = set()
        """Directories being deleted, including those of hung calls."""
        self._seen_since_s: dict[str, dict[str, float]] = {}
        """When each unneeded directory was first seen, by job."""
        self._noted: dict[str, tuple[Cutoff, ...]] = {}
        """The rollbacks that this node has written to the store, by job."""
        self._refused_s: dict[str, float] = {}
        """When deleting each removed job's files last failed. Such jobs go last so as not to block others."""
        self._landed: set[str] = set()
        """Jobs that received files from other nodes since their last scan."""
        self.task: asyncio.Task[None] | None = None
        self.counts = {"deleted": 0, "failed": 0}
        """Counts of deleted directories and of failed operations."""

    def start(self) -> None:
        """Start collecting in the background."""
        self.task = asyncio.create_task(self._run(), name="collector")

    async def stop(self) -> None:
        """Stop the rounds; remaining garbage is found again later."""
        tasks = [task for task in (self.task, *self._at_work.values()) if task is not None]
        await cancel_all(tasks)
        self._threads.close()

    def on_events(self, events: tuple[Event, ...]) -> None:
        """Trigger a round when a checkpoint is retired, and warn about files that are no longer tracked."""
        if any(event.type == "checkpoint_retired" for event in events):
            self._kicked.set()
        for event in events:
            if event.type == "leftover_dropped":
                _log.warning(
                    "job %(job)s: its record is dropped at the limit on leftovers; its %(size_bytes)d bytes stay in %(store)s",
                    event.data,
                )

    def landed(self, path: str) -> None:
        """Schedule a rescan for a file received from another node. Thread-safe.

        The file may have arrived after its directory was deleted here.
        """
        self._landed.add(path.partition("/")[0])

    def is_deleting(self, directory: str) -> bool:
        """Return whether this node is deleting the directory in any store."""
        return directory in self._deleting

    async def _run(self) -> None:
        while True:
            await wait_and_clear(self._kicked, POLL_S)
            try:
                self._begin()
            except Exception:  # one failed pass must not end collection
                _log.exception("garbage could not be collected")

    async def round(self) -> None:
        """Run one collection round, within the per-round limits, and wait for it."""
        await asyncio.gather(*self._begin())

    def _begin(self) -> list[asyncio.Task[None]]:
        """Start a task for each idle store that has runs due, and return the new tasks."""
        state = self._state()
        self._forget_others(state)
        due: dict[str, list[Job]] = {}
        for job in sorted(filter(self._is_due, state.jobs.values()), key=self._scanned_at_s):
            due.setdefault(job.spec.checkpointing.store, []).append(job)
        requested = deletions_due(state, self._node)
        due |= {name: [] for name in requested if name not in due and self._may_clean(name)}
        tasks = []
        for name, jobs in due.items():  # whichever waits longest first
            shared = len(self._at_work.keys() - {LOCAL})
            if name not in self._at_work and (name == LOCAL or shared < SHARED_STORES_AT_ONCE):
                waiting = sorted(
                    requested.get(name, ()), key=lambda job_id: self._refused_s.get(job_id, 0.0)
                )
                forgotten = waiting[:JOBS_PER_ROUND]
                task = asyncio.create_task(self._collect_in(name, jobs[:JOBS_PER_ROUND], forgotten))
                self._at_work[name] = task
                tasks.append(task)
        return tasks

    def _forget_others(self, state: ClusterState) -> None:
        """Drop the bookkeeping for jobs and stores that are no longer in ``state``."""
        for known in (self._scans, self._seen_since_s, self._noted):
            for job_id in known.keys() - state.jobs.keys():
                del known[job_id]
        self._landed.difference_update(self._landed - state.jobs.keys())
        self._refused_s = {
            job_id: s for job_id, s in self._refused_s.items() if job_id in state.leftovers
        }
        if self._troubles:
            used = {job.spec.checkpointing.store for job in state.jobs.values()}
            used |= {leftover.store for leftover in state.leftovers.values()}
            for name in self._troubles.keys() - used:
                del self._troubles[name]

    async def _collect_in(self, name: str, jobs: list[Job], forgotten: list[str]) -> None:
        """Clean ``jobs`` and the removed jobs ``forgotten`` in the store ``name``, logging any errors."""
        try:
            await self._scan(jobs)
            if forgotten and self._may_clean(name):
                await self._delete_leftovers(name, forgotten)
        except (Unavailable, OutcomeUnknown, TooManyRequests) as error:
            _log.debug("no garbage of %s is collected for now: %s", name, error)
        except Exception:
            _log.exception("garbage of %s could not be collected", name)
        finally:
            del self._at_work[name]

    async def _scan(self, jobs: list[Job]) -> None:
        """List the directories of jobs in one store, then delete their garbage; each phase stops at a failure."""
        listings: dict[str, dict[str, int]] = {}
        for job in jobs:
            listing = await self._list(job)
            if listing is None:
                break
            listings[job.job_id] = listing
        if not listings:
            return
        await self._confirm_now()
        left, begun = DELETIONS_PER_ROUND, initial_directories(self._state())
        for job_id, listing in listings.items():
            known = self._state().jobs.get(job_id)
            if known is None:
                continue
            deleted = await self._clean(known, listing, needed(known, begun), left)
            if deleted is None or deleted >= left:
                break
            left -= deleted

    async def _delete_leftovers(self, name: str, job_ids: list[str]) -> None:
        """Carry out requested deletions of deleted jobs' files, and confirm them in the replicated log.

        The first failure ends the batch.
        """
        cleaner, deleted = cleaner_of(name, self._node), {}
        await self._confirm_now()
        for job_id in job_ids:
            await self._make_sure(name)
            leftover = self._state().leftovers.get(job_id)
            if (
                leftover is None
                or leftover.deletion is None
                or cleaner not in leftover.deletion.pending
            ):
                continue
            paths = leftover.deletion.directories
            if name != LOCAL and not leftover.size_bytes and (uid := self._state().uid):
                paths += (f"{owners_directory(uid)}/{job_id}",)
            try:
                for path in paths:
                    await self._call(name, partial(self._delete, self._stores.of(name), path))
            except (DistroMLError, OSError) as error:
                self._back_off(name, job_id, error)
                self._refused_s[job_id] = self._monotonic()
                break
            _log.info("job %s: its files in %s are deleted as asked", job_id, name)
            self.counts["deleted"] += len(leftover.deletion.directories)
            self._troubles.pop(name, None)
            deleted[job_id] = leftover.deletion.index
        if deleted:
            await self._propose(ConfirmDeletions(node=cleaner, deleted=deleted), PROPOSE_TIMEOUT_S)

    def _may_clean(self, name: str) -> bool:
        if name != LOCAL and not (self._leads() and self._state().may_act_outside):
            return False
        trouble = self._troubles.get(name)
        if trouble is not None and self._monotonic() < trouble.until_s:
            return False
        return not self._threads.busy(name)  # an abandoned call may still hang in this store

    def _is_due(self, job: Job) -> bool:
        if not (job.generation or job.removed):
            return False  # it has written nothing here
        if not self._may_clean(job.spec.checkpointing.store):
            return False
        scan = self._scans.get(job.job_id)
        if job.job_id in self._landed and (scan is None or scan.change_index is not None):
            return True
        if scan is None or (scan.again_s is not None and self._monotonic() >= scan.again_s):
            return True
        return scan.change_index not in (None, job.change_index)

    def _scanned_at_s(self, job: Job) -> float:
        scan = self._scans.get(job.job_id)
        return float("-inf") if scan is None else scan.at_s

    def _note_landed(self, job_id: str) -> None:
        """Convert a job's "files arrived" flag into a rescan that stays due until a scan succeeds.

        Files that arrive after this call set the flag again, and so cause another scan.
        """
        if job_id in self._landed:
            self._landed.discard(job_id)
            if (scan := self._scans.get(job_id)) is not None:
                self._scans[job_id] = replace(scan, again_s=self._monotonic())

    async def _list(self, job: Job) -> dict[str, int] | None:
        """Return the run's checkpoint directories with their steps, or None if the store fails."""
        self._note_landed(job.job_id)
        try:
            name = job.spec.checkpointing.store
            store, parent = self._stores.of(name), checkpoints_directory(job.job_id, job.run_id)
            return directories_in(await self._call(name, partial(store.list, parent)), job)
        except (DistroMLError, OSError) as error:
            self._failed(job, error)
            return None

    async def _clean(
        self, job: Job, found: dict[str, int], held: frozenset[str], most: int
    ) -> int | None:
        """Delete up to ``most`` of a run's garbage directories; return the count, or None if the store failed.

        Args:
            found: the run's checkpoint directories in the store, with their steps.
            held: the directories that are still needed.
        """
        job_id, now_s = job.job_id, self._monotonic()
        seen = self._seen_since_s.get(job_id, {})
        seen = {name: seen.get(name, now_s) for name in found if name not in held}
        self._seen_since_s[job_id] = seen
        to_delete = garbage(job, found, held, seen, now_s, grace_s=self._grace_s)
        deleted, store_name = 0, job.spec.checkpointing.store
        try:
            store = self._stores.of(store_name)
            await self._note_rollbacks(store, job, found)
            for entry in to_delete[:most]:
                await self._make_sure(store_name)
                if self._is_garbage(job_id, entry.directory, found[entry.directory]):
                    await self._call(store_name, partial(self._delete, store, entry.directory))
                    _log.info("job %s: %s is deleted: %s", job_id, entry.directory, entry.reason)
                    deleted += 1
                    self.counts["deleted"] += 1
            parent = checkpoints_directory(job_id, job.run_id)
            # Once a run has ended, nothing more is written to the store that its workers used.
            over = job.terminal and not job.imported and job.spec.checkpointing.store != LOCAL
            age = {"min_age_s": 0.0} if over else {}
            await self._call(store_name, partial(store.remove_orphans, parent, time.time(), **age))
        except Unavailable:
            raise
        except (DistroMLError, OSError) as error:
            self._failed(job, error)
            return None
        left = {
            name: step
            for name, step in found.items()
            if name not in {g.directory for g in to_delete}
        }
        again_s = sweep_s = self._sweep_s(job, now_s, swept=over)
        if len(to_delete) > most:
            again_s = now_s
        elif has_orphans(job, left, held):
            again_s = now_s + min(ORPHANS_S, max(self._grace_s, POLL_S))
        self._scans[job_id] = _Scan(job.change_index, again_s, sweep_s, now_s)
        self._troubles.pop(job.spec.checkpointing.store, None)
        return deleted

    async def _note_rollbacks(
        self, store: CheckpointStore, job: Job, found: dict[str, int]
    ) -> None:
        """Write the run's rollbacks next to its checkpoints, for readers without the replicated log."""
        cutoffs = job.health.cutoffs
        if found and cutoffs and self._noted.get(job.job_id) != cutoffs:
            path = f"{checkpoints_directory(job.job_id, job.run_id)}/{ROLLBACKS_FILE}"
            write = partial(store.put_latest, path, encode_rollbacks(cutoffs))
            await self._call(job.spec.checkpointing.store, write)
            self._noted[job.job_id] = cutoffs

    async def _make_sure(self, name: str) -> None:
        """Confirm that this node's state is current enough to delete files in this store.

        Raises:
            Unavailable: the state cannot be confirmed, or another node leads.
        """
        if self._monotonic() - self._confirmed_s >= CONFIRMED_S:
            await self._confirm_now()
        if name != LOCAL and not self._leads():
            raise Unavailable("this node is no longer the leader")
        if name != LOCAL and not self._state().may_act_outside:
            raise Unavailable("the restore of this cluster is not confirmed")

    async def _confirm_now(self) -> None:
        asked_s = self._monotonic()
        await self._confirm()
        self._confirmed_s = max(self._confirmed_s, asked_s)

    def _sweep_s(self, job: Job, now_s: float, *, swept: bool) -> float | None:
        """Return when to remove a finished run's partial files; None if it is active or they are gone.

        Args:
            swept: whether this scan removed all partial files, regardless of age.
        """
        if not job.terminal or swept:
            return None
        scan = self._scans.get(job.job_id)
        if scan is None or scan.change_index != job.change_index:
            return now_s + ORPHAN_AGE_S
        return None if scan.sweep_s is None or now_s >= scan.sweep_s else scan.sweep_s

    def _failed(self, job: Job, error: Exception) -> None:
        self._back_off(job.spec.checkpointing.store, job.job_id, error)
        now_s = self._monotonic()
        self._scans[job.job_id] = _Scan(None, now_s + RETRY.first_s, at_s=now_s)

    def _back_off(self, name: str, job_id: str, error: Exception) -> None:
        _log.warning("garbage of job %s is kept for now: %s", job_id, error)
        self.counts["failed"] += 1
        before = self._troubles.get(name)
        failures = 1 if before is None else before.failures + 1
        pause_s = RETRY.pause_s(failures)
        self._troubles[name] = _Trouble(failures, self._monotonic() + pause_s)

    def _is_garbage(self, job_id: str, directory: str, step: int) -> bool:
        """Recheck against the current state whether a directory is still garbage."""
        state = self._state()
        job = state.jobs.get(job_id)
        if job is None:
            return False
        held, seen = needed(job, initial_directories(state)), self._seen_since_s.get(job_id, {})
        now_s = self._monotonic()
        return bool(garbage(job, {directory: step}, held, seen, now_s, grace_s=self._grace_s))

    def _delete(self, store: CheckpointStore, directory: str) -> None:
        """Delete a directory in a worker thread; it counts as being deleted even after the caller times out."""
        self._deleting.add(directory)
        try:
            store.delete(directory)
        finally:
            self._deleting.discard(directory)

    async def _call(self, name: str, work: Callable[[], _T]) -> _T:
        if self._threads.busy(name):  # do not queue: the decision would be stale by then
            raise StoreError(
                f"The checkpoint store {name} has not responded to the previous call yet."
            )
        return await self._threads.run(name, work, CALL_LIMIT_S)
