"""The agent's retry queue for working directory commits that failed or are slow.

Each job's newest commit is stored on disk and retried, even after its worker has exited, the agent has restarted or the
job has finished. ``Job.unstored`` reports it to the cluster, so that the job does not complete and the store's garbage
collector leaves the upload alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.files import make_directory, write_durably
from distroml.common.tasks import cancel_all
from distroml.common.text.shortening import shortened
from distroml.consensus.state import ClusterState
from distroml.errors import (
    UNDECODABLE,
    DistroMLError,
    FilesLost,
    InvalidTree,
    TooManyRequests,
    Unavailable,
)
from distroml.model import Job
from distroml.model.commands import CommitFolder, Outcome
from distroml.model.commands.checkpoints import CommitState, NoteUnstored
from distroml.model.commands.images import PinImage
from distroml.model.jobs.saved import MAX_PROBLEM_BYTES, UnstoredKind
from distroml.model.levels import Feature
from distroml.runtime.control.messages import KeepFolder

SLOW_S = 2.0
"""Time after which a script's unfinished final commit is queued, before its failure can end the job."""
HAND_OVER_S = 10.0
"""Time after which a successful script's unfinished final commit is queued, releasing its worker."""
MIN_RETRY_S, MAX_RETRY_S, RETRY_SHARE = 2.0, 300.0, 0.05
"""Bounds of the pause between two attempts, and its length as a fraction of the time spent in the queue."""
COPY_WAIT_S = 300.0
"""How long final files wait for a second copy before they are committed with one and left to repair."""

Propose = Callable[[CommitFolder | CommitState | NoteUnstored | PinImage], Awaitable[Outcome]]

_log = logging.getLogger(__name__)
_T = TypeVar("_T")


class Attempt(NamedTuple):
    """The outcome of a commit attempt. The defaults mean that it was committed or is no longer needed."""

    problem: str = ""
    is_queued: bool = False
    """Whether the replicated log records that this agent is retrying the commit."""


_UNDER_WAY = Attempt("they are still being copied", is_queued=True)


@dataclass
class _Queued:
    request: KeepFolder
    since_s: float
    due_s: float = 0.0


class CommitQueue:
    """Performs the working directory commits of this node's workers, and retries those that fail.

    Args:
        directory: holds one file per queued commit, named by job id.
        deliver: makes a commit's trees durable and proposes it; its second argument requires a second copy. Returns
            False if the commit was rejected only because the job has finished.
    """

    def __init__(
        self,
        node: str,
        directory: Path,
        *,
        state: Callable[[], ClusterState],
        propose: Propose,
        deliver: Callable[[CommitFolder, bool], Awaitable[bool]],
    ) -> None:
        self._node, self._directory = node, directory
        self._state, self._propose, self._deliver = state, propose, deliver
        self._queued: dict[str, _Queued] = {}
        self._under_way: Counter[str] = Counter()
        self._writing = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_loaded = False

    async def stop(self) -> None:
        await cancel_all(self._tasks)

    async def commit(self, request: KeepFolder) -> Attempt:
        """Try a worker's commit, and queue it if it fails in a retryable way, or is final and slow."""
        attempt = self._start(self._attempt(request))
        if request.is_final:
            await asyncio.wait([attempt], timeout=HAND_OVER_S if request.is_result else SLOW_S)
            if not attempt.done() and await self._enqueue(request, "") and request.is_result:
                return _UNDER_WAY
        return await attempt

    def retry_due(self) -> None:
        """Start the attempts that are due. Call this regularly, once the node has caught up with the log."""
        if not self._is_loaded:
            self._is_loaded = True
            self._start(self._load())
        for job_id, queued in self._queued.items():
            if job_id not in self._under_way and time.monotonic() >= queued.due_s:
                self._start(self._attempt(queued.request, is_retry=True))

    async def note(self, note: NoteUnstored) -> bool:
        """Record in the replicated log that a job has unstored files; return whether the log accepted that.

        The proposal is retried while the leader is missing or overloaded.
        """
        note = msgspec.structs.replace(note, problem=shortened(note.problem, MAX_PROBLEM_BYTES))
        while self._job_of(note) is not None:
            with contextlib.suppress(Unavailable, TooManyRequests):
                return not (await self._propose(note)).error
            await asyncio.sleep(MIN_RETRY_S)
        return False

    def _job_of(self, command: CommitFolder | NoteUnstored) -> Job | None:
        """Return the command's job, or None if the log would reject a ``NoteUnstored`` for that generation."""
        state = self._state()
        job = state.jobs.get(command.job_id) if state.level >= Feature.STORED_RESULTS else None
        return job if job and job.generation_number == command.generation else None

    async def _attempt(self, request: KeepFolder, *, is_retry: bool = False) -> Attempt:
        commit, job_id = request.commit, request.commit.job_id
        queued, is_wanted = self._queued.get(job_id), self._job_of(commit) is not None
        waited_s = time.monotonic() - queued.since_s if queued else 0.0
        needs_copy = is_wanted and request.is_result and waited_s < COPY_WAIT_S
        self._under_way[job_id] += 1
        try:
            if (is_retry and not is_wanted) or await self._deliver(commit, needs_copy):
                await self._remove(commit)
                return Attempt()
            return _UNDER_WAY if await self._enqueue(request, "") else Attempt()
        except (FilesLost, InvalidTree) as error:  # only a worker can copy the files again
            if is_retry or request.is_result:
                await self.note(_note_on(commit, UnstoredKind.LOST, str(error)))
                await self._remove(commit)
            return Attempt(str(error))
        except (DistroMLError, OSError) as error:
            problem = str(error) or repr(error)
            if isinstance(error, Unavailable) and not request.is_final:
                return Attempt(problem)  # a note would need a leader too
            return Attempt(problem, await self._enqueue(request, problem))
        finally:
            self._under_way -= Counter([job_id])

    async def _enqueue(self, request: KeepFolder, problem: str) -> bool:
        """Queue a commit for retry, and return whether the log records that it is queued."""
        commit, now_s = request.commit, time.monotonic()
        if (job := self._job_of(commit)) is None:
            return False
        before = self._queued.get(job.job_id)
        if before is not None and _order(before.request.commit) > _order(commit):
            request = before.request  # the newer commit supersedes the older one
        since_s = before.since_s if before else now_s
        pause_s = min(MAX_RETRY_S, max(MIN_RETRY_S, RETRY_SHARE * (now_s - since_s)))
        self._queued[job.job_id] = _Queued(request, since_s, now_s + pause_s)
        if before is None or before.request is not request:
            await self._write(job.job_id)
        # A running script produces a new failing commit every second; one note covers them all.
        noted = next(
            (record for record in job.unstored if record.node == self._node and record.is_queued),
            None,
        )
        if noted is not None:
            is_covered = not request.is_final or noted.sequence >= request.commit.part.sequence
            if is_covered and (noted.problem or not problem):
                return True
            problem = problem or noted.problem
        note = _note_on(request.commit, UnstoredKind.QUEUED, problem)
        if request.is_final:
            return await self.note(note)
        with contextlib.suppress(TimeoutError):  # ranks may be waiting for this commit's outcome
            return await asyncio.wait_for(self.note(note), HAND_OVER_S)
        return False

    async def _remove(self, commit: CommitFolder) -> None:
        queued = self._queued.get(commit.job_id)
        if queued is not None and _order(queued.request.commit) <= _order(commit):
            del self._queued[commit.job_id]
            await self._write(commit.job_id)

    async def _write(self, job_id: str) -> None:
        """Make a job's file match the queue. On a full disk the commit is still retried while this agent lives."""
        async with self._writing:
            queued = self._queued.get(job_id)
            request = queued.request if queued else None
            try:
                await asyncio.to_thread(_write_request, self._directory / job_id, request)
            except OSError as error:
                _log.warning("job %s: its queued commit cannot be written: %s", job_id, error)

    async def _load(self) -> None:
        """Load the previous agent's queue, and report as lost any commit that the log expects but is missing."""
        for request in await asyncio.to_thread(_read_requests, self._directory):
            self._queued.setdefault(request.commit.job_id, _Queued(request, time.monotonic()))
        lost = [
            NoteUnstored(
                job_id=job.job_id,
                generation=job.generation_number,
                node=self._node,
                kind=UnstoredKind.LOST,
                problem="the node came back without its queued commit",
                since=job.folder.since if job.folder else 0,
                sequence=record.sequence,
            )
            for job in self._state().jobs.values()
            for record in job.unstored
            if record.node == self._node and record.is_queued
            if not self._has(job.job_id, record.sequence)
        ]
        for note in lost:
            await self.note(note)

    def _has(self, job_id: str, sequence: int) -> bool:
        queued = self._queued.get(job_id)
        return queued is not None and queued.request.commit.part.sequence >= sequence

    def _start(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _order(commit: CommitFolder) -> tuple[int, int]:
    return commit.generation, commit.part.sequence


def _note_on(commit: CommitFolder, kind: UnstoredKind, problem: str) -> NoteUnstored:
    return NoteUnstored(
        job_id=commit.job_id,
        generation=commit.generation,
        node=commit.part.node,
        kind=kind,
        problem=problem,
        since=commit.since,
        sequence=commit.part.sequence,
    )


def _write_request(path: Path, request: KeepFolder | None) -> None:
    if request is None:
        path.unlink(missing_ok=True)
    else:
        make_directory(path.parent)
        write_durably(path, msgspec.json.encode(request), mode=0o600, overwrite=True)


def _read_requests(directory: Path) -> list[KeepFolder]:
    requests = []
    for path in directory.glob("[!.]*"):  # temporary files start with a dot
        try:
            requests.append(decode_json(path.read_bytes(), type=KeepFolder))
        except (OSError, *UNDECODABLE) as error:
            _log.warning("the queued commit %s cannot be read: %s", path, error)
    return requests
