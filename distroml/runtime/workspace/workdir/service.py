"""The agent's side of working directories: fetching and committing files, and cleaning up after runs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable, Collection, Coroutine
from pathlib import Path
from typing import Any, Protocol

from msgspec.structs import replace

from distroml.common.backoff import Backoff
from distroml.common.host.isolation.user_directory import remove_tree
from distroml.common.host.marked_processes import LAUNCHER, finished_starts, kill_marked
from distroml.common.tasks import cancel_all
from distroml.consensus.accounting.inventory import recorded_runs
from distroml.consensus.handlers.folders import MAX_SET_ASIDE
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, FilesAway, InvalidTree, NotFound, StoreError, Unavailable
from distroml.model import Job, JobStatus, KeptFolder, NodeStatus
from distroml.model.commands import CommitFolder
from distroml.model.commands.checkpoints import CommitState, NoteUnstored
from distroml.model.commands.images import PinImage
from distroml.model.jobs.leftovers import keeps_code
from distroml.model.layout.kept_state import state_for
from distroml.model.levels import Feature
from distroml.model.trees import Tree
from distroml.runtime.control.messages import (
    CannotKeep,
    FilesDone,
    FilesRequest,
    KeepFolder,
    KeepState,
    NeedCode,
    NeedFolder,
    NeedImagePin,
    NeedState,
)
from distroml.runtime.workspace.workdir.backup.commit_queue import CommitQueue, Propose
from distroml.runtime.workspace.workdir.detection import shards
from distroml.runtime.workspace.workdir.layout import RunDirectory, remove
from distroml.spec.store_urls import LOCAL

CATCH_UP_S = 30.0
"""How long a request waits for this node to catch up with the replicated log."""
CATCH_UP_POLL = Backoff(first_s=0.001, limit_s=0.05)
AWAY_ATTEMPTS, AWAY_PAUSE_S = 60, 0.5
"""Retry count and pause for files on unresponsive nodes, such as during a restart of the whole cluster."""
SWEEP_S = 1.0

_log = logging.getLogger(__name__)


class TreeCopies(Protocol):
    """Moves trees and their blobs between this node and the others."""

    async def read_tree(self, name: str, job: Job, /) -> Tree: ...

    async def bring(self, name: str, job: Job, /, *, without: Collection[str] = ()) -> object: ...

    def lease(self, name: str, /) -> None: ...

    async def spread(self, name: str, job: Job, /) -> str:
        """Make a tree durable; return the reason if no peer stored a wanted copy, or ""."""


class Handover(Protocol):
    """Copies trees between the node's blobs and isolated workers, which cannot access them."""

    async def give(self, job: Job, tree: str, /, without: Collection[str] = ()) -> None: ...

    async def take(self, job: Job, names: Collection[str], /) -> None: ...

    def clear(self, run_id: str, /) -> None: ...


class FolderService:
    """Serves the file requests of one node's workers, which repeat them after an agent restart.

    Args:
        queue_dir: the directory in which failed commits wait for a retry.
        current: returns whether ``state`` includes everything acknowledged before this node started.
        handover: None if workers access the node's blobs directly.
        remove_containers: called with the directory of each finished run.
    """

    def __init__(
        self,
        blobs: TreeCopies,
        *,
        node: str,
        queue_dir: Path,
        state: Callable[[], ClusterState],
        current: Callable[[], bool],
        propose: Propose,
        handover: Handover | None = None,
        remove_containers: Callable[[Path], None] = lambda run_dir: None,
    ) -> None:
        self._node, self._handover = node, handover
        self._remove_containers = remove_containers
        self._queue = CommitQueue(
            node, queue_dir, state=state, propose=propose, deliver=self._deliver
        )
        self._blobs, self._state, self._current, self._propose = blobs, state, current, propose
        self._tasks: set[asyncio.Task[None]] = set()
        self._sweeping: asyncio.Task[None] | None = None
        self._sweep_at_s = 0.0
        self._vacated: set[str] = set()

    async def stop(self) -> None:
        await cancel_all(self._tasks)
        await self._queue.stop()

    def take(self, job_id: str, request: FilesRequest, answer: Callable[[FilesDone], None]) -> None:
        """Handle a worker's request in the background, and pass the result or error to ``answer``."""

        async def serve() -> None:
            try:
                done = await self._do(job_id, request)
            except Exception as error:
                if not isinstance(error, DistroMLError | OSError):
                    _log.exception("job %s: a request for files failed", job_id)
                done = FilesDone(number=request.number, problem=str(error) or repr(error))
            answer(done)

        self._start(serve())

    def sweep_when_due(self, runs_dir: Path, busy: Collection[str]) -> None:
        """Start removing finished runs' directories and retrying queued commits, at most every ``SWEEP_S``.

        Runs in ``busy`` still have workers here and are skipped. A known job's uncommitted files are preserved.
        """
        if LAUNCHER in os.environ:
            return  # the launcher removes them, once a failed run's scripts have had time to save
        under_way = self._sweeping is not None and not self._sweeping.done()
        if time.monotonic() >= self._sweep_at_s and self._current() and not under_way:
            self._sweep_at_s = time.monotonic() + SWEEP_S
            self._queue.retry_due()
            self._sweeping = self._start(self._sweep(runs_dir, busy))

    async def _do(self, job_id: str, request: FilesRequest) -> FilesDone:
        job = await self._job(job_id, request.index if isinstance(request, NeedFolder) else 0)
        folder, former_code, warning = job.folder or KeptFolder(), "", ""
        omitted: set[str] = set()
        match request:
            case NeedCode() if job.spec.code:
                await self._supply(job.spec.code, job, job)
            case NeedFolder(with_blobs=True):
                source = job if folder.parts else self._predecessor(job)
                if source is not job:
                    folder = replace(source.folder or folder, since=0, set_aside=(), states=())
                    has_code = source.job_id in self._state().jobs or keeps_code(source)
                    if has_code and source.folder and job.spec.code:
                        former_code = source.spec.code or ""
                    if source.unstored:
                        warning = f"this job starts from what is stored of job {source.job_id}, but {source.unstored_text}"
                omitted = await self._unneeded_shards(folder, source, request.ranks)
                # Fetch the trees sequentially, since they share most of their blobs.
                for name in filter(None, (*folder.working_trees, former_code)):
                    await self._supply(name, job, source, omitted)
            case KeepFolder():
                problem, is_queued = await self._queue.commit(request)
                folder = (await self._job(job_id, 0)).folder or folder
                return FilesDone(
                    number=request.number, folder=folder, problem=problem, is_noted=is_queued
                )
            case NeedState():
                kept = state_for(job, self._state().known_job)
                if request.tree in (part.tree for part in kept.parts):
                    tree = await self._blobs.read_tree(request.tree, kept.owner)
                    others = {entry.path for entry in tree.entries}.difference(request.paths)
                    await self._supply(request.tree, job, kept.owner, others)
                return FilesDone(number=request.number, folder=folder, state=kept.parts)
            case KeepState():
                folder = (await self._keep_state(job, request)).folder or folder
            case NeedImagePin(found=found):
                if found is not None and job.image_pin is None:
                    outcome = await self._propose(PinImage(job_id=job_id, found=found))
                    job = await self._job(job_id, outcome.index)
                return FilesDone(number=request.number, image_pin=job.image_pin)
            case CannotKeep():
                note = NoteUnstored(
                    job_id=job_id,
                    generation=request.generation,
                    node=self._node,
                    kind=request.kind,
                    problem=request.problem,
                    since=request.since,
                    sequence=request.sequence,
                )
                return FilesDone(number=request.number, is_noted=await self._queue.note(note))
        return FilesDone(
            number=request.number,
            folder=folder,
            former_code=former_code,
            warning=warning,
            omits_shards=bool(omitted),
        )

    async def _keep_state(self, job: Job, request: KeepState) -> Job:
        """Make a part of a state durable and commit it, and return the job that has it."""
        part = request.part
        if self._state().level < Feature.KEPT_STATES:
            raise StoreError("the cluster stores states only after 'distroml upgrade finish'")
        ranks = tuple(sorted(set(part.ranks)))
        if not (ranks and ranks[0] >= 0 and ranks[-1] < part.rank_count <= job.spec.resources.workers):  # fmt: skip
            raise InvalidTree("The state names ranks that the job does not have.")
        self._blobs.lease(part.tree)
        if self._handover is not None:
            await self._handover.take(job, [part.tree])
        await self._blobs.spread(part.tree, job)  # one copy is better than none, and is repaired
        size_bytes = sum((await self._blobs.read_tree(part.tree, job)).blobs.values())
        part = replace(part, node=self._node, ranks=ranks, size_bytes=size_bytes)
        outcome = await self._propose(
            CommitState(job_id=job.job_id, generation=request.generation, part=part)
        )
        if outcome.error:
            raise StoreError(outcome.detail)
        job = await self._job(job.job_id, outcome.index)
        await self._pass_on_files(job)
        return job

    async def _pass_on_files(self, job: Job) -> None:
        """If this node leaves, copy the job's code and files to nodes that stay. Their other holder may leave too."""
        own, folder = self._state().nodes.get(self._node), job.folder or KeptFolder()
        if (
            not own
            or own.status is not NodeStatus.DRAINING
            or job.spec.checkpointing.store != LOCAL
        ):
            return
        for part in (part for part in folder.parts if part.node == self._node):
            shared = (job.spec.code, folder.base) if part.node_rank == 0 else ()
            for name in filter(None, (*shared, *part.trees)):
                with contextlib.suppress(DistroMLError):  # the state is stored, and repair goes on
                    await self._blobs.spread(name, job)

    async def _unneeded_shards(
        self, folder: KeptFolder, job: Job, ranks: Collection[int]
    ) -> set[str]:
        if not ranks or self._state().level < Feature.JOINT_CHECKPOINTS:
            return set()
        try:
            trees = [await self._blobs.read_tree(name, job) for name in folder.working_trees]
        except FilesAway:  # a full fetch retries longer and has more sources
            return set()
        return shards.of_other_ranks(trees, ranks)

    async def _deliver(self, commit: CommitFolder, needs_copy: bool) -> bool:
        """Make a commit's trees durable and propose it, as ``CommitQueue`` describes."""
        job = await self._job(commit.job_id, 0)
        folder = job.folder or KeptFolder()
        is_known = folder.has_commit(self._node, commit.since, commit.part.sequence)
        if is_known or commit.since < folder.since or job.status is JobStatus.COMPLETED:
            return True
        named = {commit.base, *commit.part.trees, *(record.tree for record in commit.set_aside)}
        new = named - {"", *folder.trees}
        for (
            name
        ) in new:  # lease all first, so that they outlast an outage even if the first upload fails
            self._blobs.lease(name)
        if self._handover is not None:
            await self._handover.take(job, new)
        for name in new:
            if (why := await self._blobs.spread(name, job)) and needs_copy:
                raise StoreError(f"no other node has taken a copy: {why}")
        outcome = await self._propose(await self._measured(commit, job, folder))
        await self._job(job.job_id, outcome.index)
        # Any other rejection means that the commit is obsolete, which the worker is about to learn.
        return outcome.error != "wrong-status"

    async def _measured(self, commit: CommitFolder, job: Job, folder: KeptFolder) -> CommitFolder:
        """Return ``commit`` with its sizes recomputed for the project's quota, since a worker could understate them."""
        base: dict[str, int] = {}
        if name := commit.base if commit.since > folder.since else folder.base:
            with contextlib.suppress(DistroMLError):  # lost old files must not hold up new ones
                base = (await self._blobs.read_tree(name, job)).blobs
        own: dict[str, int] = {}
        for name in commit.part.trees:
            own |= (await self._blobs.read_tree(name, job)).blobs
        size_bytes = sum(own[blob] for blob in own.keys() - base.keys())
        part = replace(commit.part, size_bytes=size_bytes, base_bytes=sum(base.values()))
        set_aside = [
            replace(
                record,
                size_bytes=sum((await self._blobs.read_tree(record.tree, job)).blobs.values()),
            )
            for record in commit.set_aside
        ]
        return replace(commit, part=part, set_aside=tuple(set_aside))

    def _predecessor(self, job: Job) -> Job:
        """Return the job whose files ``job`` starts from, or ``job`` itself if there is none."""
        other = job.spec.continues or job.spec.after
        if other is None:
            return job
        if (source := self._state().known_job(other)) is None or source.project != job.project:
            raise NotFound(f"Job '{other}', whose files this one starts from, no longer exists.")
        return source

    async def _supply(
        self, name: str, job: Job, source: Job, without: Collection[str] = ()
    ) -> None:
        await self._bring(name, source, without)
        if self._handover is not None:
            await self._handover.give(job, name, without)

    async def _bring(self, name: str, job: Job, without: Collection[str]) -> None:
        for _ in range(AWAY_ATTEMPTS):
            with contextlib.suppress(FilesAway):
                await self._blobs.bring(name, job, without=without)
                return
            await asyncio.sleep(AWAY_PAUSE_S)
        await self._blobs.bring(name, job, without=without)

    async def _job(self, job_id: str, index: int) -> Job:
        """Wait until this node has applied the log up to ``index``, and return the job."""
        ends_s, pause_s = time.monotonic() + CATCH_UP_S, CATCH_UP_POLL.first_s
        while not self._current() or self._state().index < index:
            if time.monotonic() >= ends_s:
                raise Unavailable(
                    f"this node has not caught up with the others in {CATCH_UP_S:g} s"
                )
            await asyncio.sleep(pause_s)
            pause_s = CATCH_UP_POLL.after(pause_s)
        if (job := self._state().jobs.get(job_id)) is None:
            raise NotFound(f"There is no job '{job_id}'.")
        return job

    async def _sweep(self, runs_dir: Path, busy: Collection[str]) -> None:
        # Listed before the state is read, so that a run which begins meanwhile is known.
        run_dirs = await asyncio.to_thread(
            lambda: [path for path in runs_dir.glob("*") if path.name not in busy]
        )
        jobs = {job.run_id: job for job in self._state().jobs.values()} if run_dirs else {}
        recorded = recorded_runs(self._state()) if run_dirs else {}
        for path in run_dirs:
            job = jobs.get(path.name)
            if job is not None and not job.terminal:
                continue
            try:
                run = RunDirectory(path)
                if job is not None and self._is_committed_by_now(run, job):
                    run.unmark_only_copy()
                if path.name not in self._vacated:
                    original = (
                        path.with_name(path.name.partition(".")[0]) if run.is_unlisted else path
                    )
                    await asyncio.to_thread(self._vacate, original)
                    self._vacated.add(path.name)
                has_owner = job is not None or path.name in recorded or run.is_unlisted
                if not (has_owner and run.loose_names()):
                    await asyncio.to_thread(_remove_run, path)
                    self._vacated.remove(path.name)
            except OSError as error:
                _log.debug("%s cannot be removed yet: %s", path, error)

    def _is_committed_by_now(self, run: RunDirectory, job: Job) -> bool:
        """Return whether the pending commit that kept a run's directory on this node has since succeeded."""
        folder = job.folder
        if folder is None or any(record.node == self._node for record in job.unstored):
            return False
        if self._state().level < Feature.FILES_SET_ASIDE or len(folder.set_aside) >= MAX_SET_ASIDE:
            return False  # the log may have dropped that commit's displaced files
        awaited = run.awaited_commit()
        return awaited is not None and folder.has_commit(self._node, *awaited)

    def _vacate(self, run_dir: Path) -> None:
        # Only the launcher knows whether what a finished rank has left running may stay.
        finished = finished_starts(Path(os.environ[LAUNCHER])) if LAUNCHER in os.environ else []
        kill_marked(run_dir, but_for=finished)  # processes that left their worker's process group
        if self._handover is not None:
            self._handover.clear(run_dir.name)
        else:  # isolated runs have no containers, and could name another run's
            self._remove_containers(run_dir)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _remove_run(run_dir: Path) -> None:
    if run_dir.lstat().st_uid == os.geteuid():
        remove(run_dir)
    else:
        remove_tree(run_dir)
