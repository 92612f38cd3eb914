"""Replicates the shards that local workers write, and fetches the checkpoints that they restore.

The agent reports a shard as durable only after peers have both the shard and the job's history up to its step. Training
does not wait for that. Before a restore, the worker requests the checkpoint's files.

A restarted agent receives all shards of its workers at once, possibly before its replicated state includes the job or
the other nodes. It queues the shards until it has caught up, because a node that believes it is alone would make no
copies.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from distroml.common.tasks import cancel_all
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, StoreError
from distroml.model import ASSIGNED, Checkpoint, Job
from distroml.model.reports import ShardFact, WorkerFact, WorkerPhase, kind_of
from distroml.runtime.checkpoint.format.manifest import checkpoint_directory
from distroml.runtime.checkpoint.replicas.gathering import CheckpointGatherer
from distroml.runtime.checkpoint.replicas.replication import Replicator
from distroml.runtime.checkpoint.replicas.wire import File
from distroml.runtime.control.messages import (
    CheckpointHere,
    FromWorker,
    NeedCheckpoint,
    ShardAbandoned,
    ShardDurable,
    ToWorker,
)
from distroml.runtime.storage.stores.opening import LOCAL

MAX_UNDER_WAY = 4
"""Maximum number of one rank's shards that are replicated concurrently."""
MAX_WAITING = 4
"""Maximum number of queued shards per rank. Older ones are abandoned so a backlog cannot fill disks."""
MAX_KEPT = 64
"""Queue limit used instead of ``MAX_WAITING`` if shards are not replicated or the node is catching up.

It is slightly more than the number of shards that one rank reports to a restarted agent.
"""
FINAL_RETRY_S = 5.0
SHARE_TIMEOUT_S = 2.0
"""How long a shard waits for its job's metrics and logs to be replicated before proceeding without them."""

_log = logging.getLogger(__name__)


class Line(Protocol):
    """The connection to a worker."""

    def send(self, message: ToWorker) -> None: ...


class Saver(Protocol):
    """The interface of a local worker that shard replication depends on."""

    @property
    def fact(self) -> WorkerFact: ...

    @property
    def link(self) -> Line | None: ...

    def begin_copying(self, step: int) -> None: ...

    def end_copying(self, step: int, word: ShardDurable | ShardAbandoned) -> None: ...


class Handover(Protocol):
    """Copies checkpoint files between the stores and isolated workers, which cannot access them."""

    async def take(self, job: Job, shard: File, /) -> None: ...

    async def give(self, job: Job, need: NeedCheckpoint, /) -> None: ...


class _Shard(NamedTuple):
    """A shard that is durable on this node."""

    job_id: str
    step: int
    file: File
    then: Callable[[str], None]
    """The callback that receives "" once the shard is replicated, or the reason why it was abandoned."""


class _ShardQueue:
    """One rank's queue of shards to replicate, oldest first."""

    def __init__(self) -> None:
        self.waiting: deque[_Shard] = deque()
        self.under_way = 0


class WorkerReplication:
    """Replicates shards and fetches checkpoints for the local workers. Runs entirely in the event loop.

    Args:
        keeper: replicates files to peers. None, like ``gatherer``, if there are no other nodes.
        state: returns this node's view of the replicated state.
        current: returns whether ``state`` includes everything acknowledged before this node started. Once true, it
            stays true.
        shared: waits until peers have the history that this node has recorded for a job so far.
        handover: None if workers access the stores directly.
    """

    def __init__(
        self,
        keeper: Replicator | None,
        gatherer: CheckpointGatherer | None,
        state: Callable[[], ClusterState] = ClusterState,
        current: Callable[[], bool] = lambda: True,
        shared: Callable[[str], Awaitable[None]] | None = None,
        handover: Handover | None = None,
    ) -> None:
        self._keeper, self._gatherer, self._handover = keeper, gatherer, handover
        self._caught_up = asyncio.Event()
        self._state, self._current, self._shared = state, current, shared
        self._lines: dict[tuple[str, int], _ShardQueue] = {}
        """Replication queues by run id and rank."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopped = False

    async def stop(self) -> None:
        """Cancel pending work. Workers report all their shards again to the next agent."""
        self._stopped = True
        await cancel_all(self._tasks)

    def takes(self, local: Saver, message: FromWorker, changed: Callable[[], None]) -> bool:
        """Handle a worker's message if it concerns checkpoint replicas; return whether it was handled.

        Args:
            local: the worker that sent the message.
            changed: called when the worker's reported state has changed.
        """
        match message:
            case ShardDurable() if self.must_replicate(local.fact.job_id):
                self._take_shard(local, message, changed)
            case NeedCheckpoint():
                self.supply(message, partial(_answer, local), local.fact.job_id)
            case _:
                return False
        return True

    def _take_shard(self, local: Saver, message: ShardDurable, changed: Callable[[], None]) -> None:
        """Queue a shard for replication, and report it as durable or abandoned only once that has finished."""
        step = message.shard.step

        def settled(problem: str) -> None:
            outcome: ShardDurable | ShardAbandoned = message
            if problem:
                outcome = ShardAbandoned(generation=message.generation, step=step, reason=problem)
            local.end_copying(step, outcome)
            if problem and self._is_awaited(local.fact, message):
                self._start(retry())
                local.begin_copying(step)
            changed()

        async def retry() -> None:
            await asyncio.sleep(FINAL_RETRY_S)
            self.secure(local.fact.job_id, local.fact.run_id, message.shard, settled)

        local.begin_copying(step)
        changed()
        self.secure(local.fact.job_id, local.fact.run_id, message.shard, settled)

    def _is_awaited(self, fact: WorkerFact, message: ShardDurable) -> bool:
        """Return whether a run waits for this final shard, which its isolated worker cannot store by itself."""
        job = self._state().jobs.get(fact.job_id)
        if self._handover is None or job is None or job.status not in ASSIGNED:
            return False
        is_done = fact.phase is WorkerPhase.FINISHING or fact.outcome is not None
        return is_done and (fact.step, job.generation_number) == (
            message.shard.step,
            message.generation,
        )

    def must_replicate(self, job_id: str) -> bool:
        """Return whether a job's shards may need copying before they can be reported as durable."""
        if self._keeper is None:
            return False
        if not self._current():
            return True
        return job_id in self._state().jobs and (
            self._keeper.has_others or self._handover is not None
        )

    def secure(
        self, job_id: str, run_id: str, shard: ShardFact, then: Callable[[str], None]
    ) -> None:
        """Queue a shard for replication; ``then`` is later called with "" or the reason for failure."""
        directory = checkpoint_directory(job_id, run_id, shard.step)
        file = File(f"{directory}/{shard.file}", shard.sha256, shard.size_bytes)
        owner = (run_id, shard.rank)
        queue = self._lines.setdefault(owner, _ShardQueue())
        queue.waiting.append(_Shard(job_id, shard.step, file, then))
        self._start_ready(owner, queue)

    def on_applied(self) -> None:
        """Resume work that was waiting for the node to catch up. Called after log entries are applied."""
        if self._current():
            self._caught_up.set()
            for owner, queue in list(self._lines.items()):
                self._start_ready(owner, queue)

    def _start_ready(self, owner: tuple[str, int], queue: _ShardQueue) -> None:
        """Start replicating queued shards up to the concurrency limit, and abandon any excess backlog."""
        if self._stopped:
            return
        if self._current():
            self._settle_needless(queue)
            while queue.waiting and queue.under_way < MAX_UNDER_WAY:
                queue.under_way += 1
                self._start(self._secure(owner, queue, queue.waiting.popleft()))
        while queue.waiting and len(queue.waiting) > self._queue_limit(queue.waiting[0].job_id):
            queue.waiting.popleft().then(
                f"rank {owner[1]}: too many newer shards are still to be copied to other nodes"
            )
        if not queue.waiting and not queue.under_way:
            self._lines.pop(owner, None)

    def _queue_limit(self, job_id: str) -> int:
        """Return the maximum number of queued shards per rank for a job."""
        return MAX_WAITING if self._current() and self._is_copied(job_id) else MAX_KEPT

    def _is_copied(self, job_id: str) -> bool:
        job = self._state().jobs.get(job_id)
        return job is not None and job.spec.checkpointing.store == LOCAL

    def _settle_needless(self, queue: _ShardQueue) -> None:
        """Complete queued shards that need no replication, such as those up to the newest committed step.

        Their files may already be deleted. This applies to most shards reported again after an agent restart.
        """
        settled = [shard for shard in queue.waiting if self._is_needless(shard)]
        queue.waiting = deque(shard for shard in queue.waiting if shard not in settled)
        for shard in settled:
            shard.then("")

    def _is_needless(self, shard: _Shard) -> bool:
        if not self.must_replicate(shard.job_id):
            return True
        newest = self._state().jobs[shard.job_id].newest_checkpoint()
        return newest is not None and shard.step <= newest.step

    def supply(
        self, need: NeedCheckpoint, reply: Callable[[CheckpointHere], None], job_id: str = ""
    ) -> None:
        """Fetch the checkpoint files that a worker requested in ``need``, then pass the result to ``reply``."""
        if self._gatherer is None:
            reply(CheckpointHere(number=need.number))
        else:
            self._start(self._supply(job_id, need, reply))

    async def _secure(self, owner: tuple[str, int], queue: _ShardQueue, shard: _Shard) -> None:
        problem = ""
        try:
            await self._copy(shard)
        except StoreError as error:
            problem = f"rank {owner[1]}: {error}"
        except Exception as error:  # a bug; fail the shard rather than leave it pending
            problem = f"rank {owner[1]}: {type(error).__name__}: {error}"
            raise
        finally:
            queue.under_way -= 1
            self._start_ready(owner, queue)
            if not self._stopped:
                shard.then(problem)

    async def _copy(self, shard: _Shard) -> None:
        assert self._keeper is not None  # must_replicate is False without a keeper
        if self._handover is not None:
            await self._handover.take(await self._job(shard.job_id), shard.file)
            if not self._keeper.has_others:
                return
        duties: list[Awaitable[object]] = [self._records_shared(shard.job_id)]
        if self._is_copied(shard.job_id):
            duties.append(self._keeper.keep(shard.file, shard.job_id))
        await asyncio.gather(*duties)

    async def _job(self, job_id: str) -> Job:
        if not self._current():
            await self._caught_up.wait()
        if (job := self._state().jobs.get(job_id)) is None:
            raise StoreError(f"There is no job '{job_id}' any more.")
        return job

    async def _records_shared(self, job_id: str) -> None:
        if self._shared is None:
            return
        try:
            async with asyncio.timeout(SHARE_TIMEOUT_S):
                await self._shared(job_id)
        except TimeoutError:
            _log.warning(
                "job %s: no other node has received its newest records within %g s",
                job_id,
                SHARE_TIMEOUT_S,
            )

    async def _supply(
        self, job_id: str, need: NeedCheckpoint, reply: Callable[[CheckpointHere], None]
    ) -> None:
        response = CheckpointHere(number=need.number)
        try:
            if self._handover is None:
                await self._gather(need)
            else:
                job = await self._job(job_id)
                need = replace(need, checkpoint=_own_checkpoint(job, need.checkpoint))
                await self._gather(need)
                await self._handover.give(job, need)
        except DistroMLError as error:
            _log.error("a worker's checkpoint is not here: %s", error.detail)
            response = CheckpointHere(number=need.number, problem=error.detail, kind=kind_of(error))
        reply(response)

    async def _gather(self, need: NeedCheckpoint) -> None:
        if self._gatherer is None or need.checkpoint.store != LOCAL:
            return
        if need.manifest_only:
            await self._gatherer.manifest(need.checkpoint)
        else:
            await self._gatherer.gather(need.checkpoint, mend=need.mend)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("checkpoint replication for a worker failed", exc_info=error)


def _own_checkpoint(job: Job, requested: Checkpoint) -> Checkpoint:
    """Return the job's committed record of the requested checkpoint.

    The record sent by the worker is not trusted, because it could name any store and path.
    """
    for checkpoint in (*job.checkpoints, job.initial):
        if checkpoint is not None and checkpoint.manifest_sha256 == requested.manifest_sha256:
            return checkpoint
    raise StoreError(f"Job '{job.job_id}' has no such checkpoint of step {requested.step}.")


def _answer(local: Saver, here: CheckpointHere) -> None:
    if local.link is not None:
        local.link.send(here)


ALONE = WorkerReplication(None, None)
"""The instance for a node without peers, where nothing needs to be replicated or fetched."""
