"""Records each job's owning cluster and each script's newest save in the job's shared store.

A cluster restored from an older state needs these records. Otherwise the store has only blobs, and the Raft log that
says which of them form a save is lost in the disaster.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.common.backoff import Backoff
from distroml.common.tasks import cancel_all
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model import Job
from distroml.model.backups import ScriptSave, owners_directory
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.storage.stores.threads import StoreThreads

PREFIX = "SAVED."
"""The file name prefix of save records.

The suffix is the index at which the cluster's log started, so a restore drill never overwrites the original cluster's
record.
"""
RECENT_S = 600.0
"""How long after a job finishes a new leader still writes its save record, in case the old leader did not."""
THREADS = 4
"""The number of writer threads per store."""
WRITE_LIMIT_S = 60.0
RETRY = Backoff(first_s=1.0, limit_s=20.0)
"""The retry backoff. Its limit is below the delay before the blobs of an outdated record are garbage collected."""
MAX_ATTEMPTS = 1000

_log = logging.getLogger("distroml.node")


class SaveRecord(Struct, frozen=True, kw_only=True):
    """The stored record of a script's newest save, and of the cluster that made it."""

    save: ScriptSave
    founded_at: float = 0.0
    """The time at which the writing cluster was last restored or revived."""
    confirmed: bool = True
    """Whether the writing cluster was authoritative. An unconfirmed restore may be only a test of a backup."""


class OwnerRecord(Struct, frozen=True, kw_only=True):
    """A record in a cluster's ``owners_directory`` that marks a job's files as that cluster's."""

    run_id: Annotated[str, Meta(pattern=r"^[\w-]{1,63}$")]
    name: str
    project: str
    project_uid: str
    created_at: float
    submit_index: Annotated[int, Meta(ge=0, le=2**62)]


def directory_of(job: Job) -> str:
    """Return the directory in the job's store that holds its save records and each node's blobs."""
    return f"{job.job_id}/{job.run_id}/files"


def record_of(state: ClusterState, job: Job) -> SaveRecord | None:
    """Describe the job's newest save, if it has one in a shared store."""
    if job.folder is None or job.generation is None or not roots.is_shared(job):
        return None
    return SaveRecord(
        save=ScriptSave(folder=job.folder, generation=job.generation, arithmetic=job.arithmetic),
        founded_at=state.refoundings[-1].at if state.refoundings else 0.0,
        confirmed=state.may_act_outside,
    )


def _owner_of(state: ClusterState, job: Job) -> OwnerRecord | None:
    # A test restore shares the original cluster's uid, and its jobs must not be attributed to the original.
    is_own = state.uid and state.may_act_outside and not job.imported
    project = state.project(state.leftovers.get(job.job_id, job).project)
    if not (is_own and project and (job.folder or job.checkpoints)):
        return None
    return OwnerRecord(
        run_id=job.run_id,
        name=job.name,
        project=project.name,
        project_uid=project.uid,
        created_at=job.created_at,
        submit_index=job.submit_index,
    )


def _began(state: ClusterState) -> int:
    """Return the log index of the last restore or revival, or 0 if there was none."""
    return state.refoundings[-1].index if state.refoundings else 0


class SaveRecorder:
    """The leader's background writer of ``SaveRecord`` and ``OwnerRecord`` files.

    Commits never wait for it. Commits that arrive during a write are coalesced into the next write.
    """

    def __init__(
        self, stores: Stores, state: Callable[[], ClusterState], leads: Callable[[], bool]
    ) -> None:
        self._stores, self._state, self._leads = stores, state, leads
        self._threads = StoreThreads("saves", THREADS)
        self._led = False
        self._stopped = False
        self._confirmed = True
        self._owned: set[str] = set()
        """The jobs whose ``OwnerRecord`` this process has written."""
        self.writing: dict[str, asyncio.Task[None]] = {}
        """The write tasks in progress, keyed by job id."""

    async def stop(self) -> None:
        self._stopped = True
        await cancel_all(list(self.writing.values()))
        self._threads.close()

    def check(self, job_id: str | None = None) -> None:
        """Start the record writes that are due after a role change or a log entry about ``job_id``."""
        led, self._led = self._led, self._leads() and not self._stopped
        if not self._led:
            return
        state = self._state()
        was_confirmed, self._confirmed = self._confirmed, state.may_act_outside
        if len(self._owned) > 2 * len(state.jobs):
            self._owned &= {*state.jobs, *self.writing}
        if self._confirmed and not was_confirmed:
            for candidate in state.file_owners():
                if candidate.submit_index > _began(state):
                    self._begin(candidate)
        if not led:
            since = time.time() - RECENT_S
            for candidate in state.jobs.values():
                if (candidate.folder or candidate.checkpoints) and (
                    candidate.finished_at or since
                ) >= since:
                    self._begin(candidate)
        elif job := state.jobs.get(job_id or ""):
            has_saved = job.folder and job.folder.index == state.index
            if has_saved or (job.checkpoints and job.job_id not in self._owned):
                self._begin(job)

    def _begin(self, job: Job) -> None:
        if roots.is_shared(job) and job.job_id not in self.writing:
            self.writing[job.job_id] = asyncio.create_task(self._write(job.job_id), name="saves")

    async def _write(self, job_id: str) -> None:
        written, failures = None, 0
        try:
            while self._leads() and failures < MAX_ATTEMPTS:
                state = self._state()
                if (job := state.file_owner(job_id)) is None:
                    return
                try:
                    if (save := record_of(state, job)) and save != written:
                        await self._put(job, f"{directory_of(job)}/{PREFIX}{_began(state)}", save)
                        written = save
                    if job_id not in self._owned and (owner := _owner_of(state, job)):
                        await self._put(job, f"{owners_directory(state.uid)}/{job_id}", owner)
                        self._owned.add(job_id)
                    if self._state() is state:
                        return
                    failures = 0
                except (DistroMLError, OSError) as error:
                    if not failures:
                        _log.warning(
                            "job %s: the record in its store is not up to date yet: %s",
                            job_id,
                            error,
                        )
                    failures += 1
                    await asyncio.sleep(RETRY.pause_s(failures))
        finally:
            del self.writing[job_id]

    async def _put(self, job: Job, path: str, record: Struct) -> None:
        url, data = job.spec.checkpointing.store, msgspec.json.encode(record)
        await self._threads.run(
            url, lambda: self._stores.of(url).put_latest(path, data), WRITE_LIMIT_S
        )
