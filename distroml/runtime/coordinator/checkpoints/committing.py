"""The leader's writes to checkpoint stores: the manifest before each commit, ``LATEST`` after it.

``loop`` decides when a checkpoint is complete; this carries it out, in threads per store, so that one
that hangs holds up nothing else. A new leader redoes unfinished work: the same shards give the same
manifest, and only the log entry is the commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from msgspec import Struct

from distroml.common.backoff import Backoff
from distroml.common.lru import trim
from distroml.common.tasks import cancel_all
from distroml.common.text.shortening import shortened
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, StoreError, TooManyRequests, Unavailable
from distroml.model.commands import AnyCommand, CommitCheckpoint, Outcome
from distroml.model.commands.checkpoints import NoteUnstored
from distroml.model.jobs.saved import MAX_PROBLEM_BYTES, UnstoredKind, is_periodic
from distroml.model.levels import Feature
from distroml.runtime.checkpoint.commit import UnfitShards, publish_latest, write_manifest
from distroml.runtime.checkpoint.format.manifest import checkpoint_directory
from distroml.runtime.coordinator.decisions import WriteManifest
from distroml.runtime.coordinator.monitoring.facts import CheckpointKey
from distroml.runtime.storage.stores.opening import LOCAL, Stores
from distroml.runtime.storage.stores.threads import StoreThreads

PROPOSE_TIMEOUT_S = 5.0
PERIODIC_WAIT_S = 3.0
"""How long a commit lets an older periodic checkpoint go first. A recovery waits only a little longer for both."""
RETRY = Backoff(first_s=0.5, limit_s=5.0)
GIVE_UP_S = 60.0
"""How long a store may keep failing before a checkpoint is abandoned.

The limit applies to each checkpoint separately. A generation's final checkpoint is retried for as long as its run
waits.
"""
MAX_WRITE_FAILURES = 256
STORE_THREADS = 4
"""The number of threads per store."""
WRITE_LIMIT_S = 120.0
"""The timeout of one write attempt, including the time queued behind other calls to the same store."""

_log = logging.getLogger(__name__)
_T = TypeVar("_T")


class _Trouble(Struct, frozen=True):
    """The history of failed attempts to commit one checkpoint."""

    since_s: float
    """Time of the first failure (monotonic)."""
    attempts: int


class Committer:
    """The leader's writer of checkpoint manifests, which then proposes their commits to the log.

    A store failure may be brief, and the checkpoint may be a run's final state. So writes are retried with backoff, for
    as long as the reconciler keeps requesting them and the time limit allows.

    Args:
        state: returns the current replicated state.
        is_deleting: returns whether this node's garbage collector is still deleting a directory.
        done: called after each attempt and any backoff, to trigger a reconciler pass.
    """

    def __init__(
        self,
        stores: Stores,
        *,
        state: Callable[[], ClusterState],
        propose: Callable[[AnyCommand, float], Awaitable[Outcome]],
        done: Callable[[], None],
        is_deleting: Callable[[str], bool] = lambda directory: False,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._stores, self._state = stores, state
        self._propose, self._done, self._monotonic = propose, done, monotonic
        self._is_deleting = is_deleting
        self._threads = StoreThreads("commit", STORE_THREADS)
        self._tasks: set[asyncio.Task[None]] = set()
        self._writing: dict[CheckpointKey, asyncio.Task[None]] = {}
        self._failures: dict[CheckpointKey, str] = {}
        self._troubles: dict[CheckpointKey, _Trouble] = {}
        self._times_led = 0
        self._latest_due: set[str] = set()
        self._publishing: set[str] = set()

    @property
    def writing(self) -> frozenset[CheckpointKey]:
        """Checkpoints whose manifest or commit is under way."""
        return frozenset(self._writing)

    @property
    def failures(self) -> dict[CheckpointKey, str]:
        """Checkpoints that could not be committed, with the reason."""
        return self._failures

    def forget_failures(self) -> None:
        """Clear the recorded failures on losing leadership; the next leader makes its own attempts."""
        self._failures.clear()
        self._troubles.clear()
        self._times_led += 1

    async def stop(self) -> None:
        """Cancel pending commits, which the next leader will repeat."""
        await cancel_all(self._tasks)
        self._threads.close()

    def commit(self, effect: WriteManifest) -> None:
        """Write the manifest of a complete checkpoint, then propose its commit, unless that is under way."""
        key = (effect.job_id, effect.generation, effect.step)
        if key not in self._writing:
            _log.info("job %s: checkpoint of step %d is complete", effect.job_id, effect.step)
            self._writing[key] = self._start(self._commit(key, effect, self._times_led))

    def committed(self, job_id: str) -> None:
        """Schedule an update of the run's ``LATEST`` pointer after a checkpoint was committed."""
        self._latest_due.add(job_id)
        if job_id not in self._publishing:
            self._publishing.add(job_id)
            self._start(self._publish_latest(job_id))

    async def _commit(self, key: CheckpointKey, effect: WriteManifest, times_led: int) -> None:
        try:
            outcome = await self._write(effect)
            self._troubles.pop(key, None)
            if outcome.error:
                self._give_up(key, f"the commit was refused: {outcome.detail}")
        except (Unavailable, TooManyRequests) as error:
            _log.warning("commit of %s will be retried: %s", key, error)
            await asyncio.sleep(RETRY.first_s)
        except UnfitShards as error:
            self._give_up(key, str(error))
        except (DistroMLError, OSError) as error:
            if times_led == self._times_led:
                if effect.last:
                    await self._note_wait(effect, error)
                await self._try_again(key, error, math.inf if effect.last else GIVE_UP_S)
        except Exception as error:
            _log.exception("the manifest of %s could not be written", key)
            self._give_up(key, f"{type(error).__name__}: {error}")
        finally:
            del self._writing[key]
            self._done()

    async def _write(self, effect: WriteManifest) -> Outcome:
        """Make one attempt to write the manifest and propose the commit."""
        directory = checkpoint_directory(effect.job_id, effect.run_id, effect.step)
        if self._is_deleting(directory):  # a shard that was found there may be about to be deleted
            raise StoreError(f"Old files in {directory} are still being deleted.")
        state = self._state()
        # Below that level an older leader may repeat this attempt, and must write identical bytes.
        job = state.jobs.get(effect.job_id) if state.level >= Feature.PROJECT_IN_MANIFESTS else None
        checkpoint = await self._threads.run(
            effect.store,
            partial(
                write_manifest,
                self._stores.of(effect.store),
                job_id=effect.job_id,
                run_id=effect.run_id,
                generation=effect.generation,
                shards=effect.shards,
                committed_at=time.time(),
                best_metric=effect.best_metric,
                store_name=effect.store,
                scattered=effect.store == LOCAL,
                project=job.project if job else "",
            ),
            WRITE_LIMIT_S,
        )
        command = CommitCheckpoint(
            job_id=effect.job_id, generation=effect.generation, checkpoint=checkpoint
        )
        await self._let_periodic_go_first(effect)
        return await self._propose(command, PROPOSE_TIMEOUT_S)

    async def _let_periodic_go_first(self, effect: WriteManifest) -> None:
        """Wait for the commits of older checkpoints that ``keep_every_n_steps`` keeps, which the log refuses later.

        A job has several commits under way only after a failure.
        """
        job = self._state().jobs.get(effect.job_id)
        older = [
            task
            for (job_id, _, step), task in self._writing.items()
            if job and job_id == job.job_id and step < effect.step
            if is_periodic(step, job.spec.checkpointing)
        ]
        if older:
            await asyncio.wait(older, timeout=PERIODIC_WAIT_S)

    async def _note_wait(self, effect: WriteManifest, error: Exception) -> None:
        """Record on the job, once, that its final checkpoint is waiting for the store."""
        state = self._state()
        job = state.jobs.get(effect.job_id)
        if job is not None and not job.unstored and state.level >= Feature.STORED_RESULTS:
            note = NoteUnstored(
                job_id=effect.job_id,
                generation=effect.generation,
                kind=UnstoredKind.CHECKPOINT,
                problem=shortened(str(error), MAX_PROBLEM_BYTES),
            )
            with contextlib.suppress(Unavailable, TooManyRequests):  # the next attempt repeats it
                await self._propose(note, PROPOSE_TIMEOUT_S)

    async def _try_again(self, key: CheckpointKey, error: Exception, patience_s: float) -> None:
        """Sleep for the backoff before a commit is retried, or abandon it after ``patience_s`` of failures."""
        now_s = self._monotonic()
        before = self._troubles.pop(key, _Trouble(now_s, 0))
        if now_s - before.since_s >= patience_s:
            self._give_up(key, str(error))
            return
        trouble = _Trouble(before.since_s, before.attempts + 1)
        _remember(self._troubles, key, trouble)
        _log.warning("writing the manifest of %s will be retried: %s", key, error)
        await asyncio.sleep(RETRY.pause_s(trouble.attempts))

    def _give_up(self, key: CheckpointKey, reason: str) -> None:
        _log.error("checkpoint %s could not be committed: %s", key, reason)
        self._troubles.pop(key, None)
        _remember(self._failures, key, reason)

    async def _publish_latest(self, job_id: str) -> None:
        """Point ``LATEST`` at the job's newest checkpoint, coalescing commits that arrive meanwhile."""
        try:
            while job_id in self._latest_due:
                self._latest_due.discard(job_id)
                job = self._state().jobs.get(job_id)
                newest = job.newest_checkpoint() if job else None
                if newest is not None and (newest.store == LOCAL or self._state().may_act_outside):
                    write = partial(publish_latest, self._stores.of(newest.store), newest)
                    await self._threads.run(newest.store, write, WRITE_LIMIT_S)
        except Exception as error:
            # LATEST is a convenience for people; the log is what recovery reads.
            _log.warning("LATEST of %s could not be updated: %s", job_id, error)
        finally:
            self._publishing.discard(job_id)

    def _start(self, work: Awaitable[None]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _remember(known: dict[CheckpointKey, _T], key: CheckpointKey, value: _T) -> None:
    """Store an entry, evicting the oldest beyond the limit."""
    trim(known, MAX_WRITE_FAILURES - 1)
    known[key] = value
