"""The loop that commits the results of dataset tasks whose jobs have completed.

All its inputs are in the Raft log and the job's folder, and only its last step changes the state. So it can be
interrupted at any point and repeated by any node, even by two at once: the first outcome in the log wins.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Final

from distroml.common.text.shortening import shortened
from distroml.common.wakeups import wait_and_clear
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, FilesLost, InvalidDataset
from distroml.model import Job, JobStatus, Node, NodeStatus, levels
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.commands.datasets import FailDatasetTask, FinishDatasetTask, Indexed
from distroml.model.datasets.task_jobs import Order
from distroml.model.levels import Feature

if TYPE_CHECKING:  # a node without slots may have no numpy
    from distroml.runtime.datasets.index import Index
    from distroml.runtime.datasets.registry import results

POLL_INTERVAL_S: Final = 1.0
MAX_FINISHING: Final = 4
"""The maximum number of tasks being finished concurrently, since each holds an index in memory."""
RETRY_S: Final = 2.0
MAX_RETRY_S: Final = 60.0
GIVE_UP_S: Final = 3600.0
"""How long a node keeps retrying while other nodes or disks are unavailable."""
PROPOSE_TIMEOUT_S: Final = 10.0
MAX_REASON_BYTES: Final = 4000

_log = logging.getLogger(__name__)


def finisher_of(nodes: Mapping[str, Node], leader: str | None) -> str | None:
    """Choose the node that finishes dataset tasks.

    This is the leader, unless it has no slots (and so may not have numpy) and another live node has some.
    """
    candidates = [
        name for name, node in nodes.items() if node.slots and node.status is NodeStatus.ALIVE
    ]
    return leader if leader is None or leader in candidates else min(candidates, default=leader)


class Finisher:
    """Commits the results of completed dataset jobs. It runs on every node but acts on only one.

    Args:
        acts: returns whether this node is currently responsible.
        outcome_of: reads a completed job's results, raising the same errors as ``results.outcome_of``.
        store: durably stores an index and its file scans, and returns the name of their blob tree.
    """

    def __init__(
        self,
        *,
        state: Callable[[], ClusterState],
        acts: Callable[[], bool],
        propose: Callable[[AnyCommand, float], Awaitable[Outcome]],
        outcome_of: Callable[[Job, Order], Awaitable[results.Outcome]],
        store: Callable[[Index, bytes], Awaitable[str]],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._state, self._acts, self._propose = state, acts, propose
        self._outcome_of, self._store, self._monotonic = outcome_of, store, monotonic
        self._finishing: set[str] = set()
        self._troubles: dict[str, tuple[float, float]] = {}
        """The time of the first failed attempt and of the next retry, by job id."""
        self._wake = asyncio.Event()

    def on_applied(self, job_id: str | None) -> None:
        """Wake the loop if an applied log entry concerns the job of a dataset task."""
        if job_id in self._state().dataset_tasks:
            self._wake.set()

    async def run(self) -> None:
        """Finish tasks as they become due, until cancelled."""
        async with asyncio.TaskGroup() as attempts:
            while True:
                for job, order in islice(self.due(), MAX_FINISHING - len(self._finishing)):
                    self._finishing.add(job.job_id)
                    attempts.create_task(self.finish(job, order))
                await wait_and_clear(self._wake, POLL_INTERVAL_S)

    def due(self) -> list[tuple[Job, Order]]:
        """Return the completed dataset jobs, with their task parameters, that this node should try to finish now."""
        state, now_s = self._state(), self._monotonic()
        tasks = state.dataset_tasks.values() if self._acts() else ()
        running = {task.job_id: task.order for task in tasks if task.is_running}
        self._troubles = {key: times for key, times in self._troubles.items() if key in running}
        return [
            (state.jobs[job_id], order)
            for job_id, order in running.items()
            if state.jobs[job_id].status is JobStatus.COMPLETED
            and job_id not in self._finishing
            and self._troubles.get(job_id, (now_s, now_s))[1] <= now_s
        ]

    async def finish(self, job: Job, order: Order) -> None:
        """Make one attempt to commit a task's outcome, and schedule a retry with backoff if it fails."""
        try:
            await self._propose(await self._verdict(job, order), PROPOSE_TIMEOUT_S)
        except DistroMLError as error:
            _log.warning("the task of job %s is not finished yet: %s", job.job_id, error)
            now_s = self._monotonic()
            since_s, _ = self._troubles.get(job.job_id, (now_s, now_s))
            pause_s = min(MAX_RETRY_S, max(RETRY_S, now_s - since_s))
            self._troubles[job.job_id] = (since_s, now_s + pause_s)
        finally:
            self._finishing.discard(job.job_id)

    async def _verdict(self, job: Job, order: Order) -> FinishDatasetTask | FailDatasetTask:
        """Return the command that finishes or fails a task. Transient errors are raised so that it is retried."""
        try:
            outcome = await self._outcome_of(job, order)
            indexed = None if outcome.index is None else await self._indexed(outcome, outcome.index)
            return FinishDatasetTask(job_id=job.job_id, indexed=indexed, notes=outcome.notes)
        except (InvalidDataset, FilesLost) as error:
            reason = error.detail
        except DistroMLError as error:
            now_s = self._monotonic()
            if now_s - self._troubles.get(job.job_id, (now_s, now_s))[0] < GIVE_UP_S:
                raise
            reason = f"Its job's results could not be committed for {GIVE_UP_S / 60:.0f} minutes: {error.detail}"
        except Exception as error:  # one bad task must not crash node after node
            _log.exception("the task of job %s cannot be finished", job.job_id)
            reason = f"Its job's output cannot be read ({type(error).__name__}); the nodes' logs have more."
        return FailDatasetTask(job_id=job.job_id, reason=shortened(reason, MAX_REASON_BYTES))

    async def _indexed(self, outcome: results.Outcome, index: Index) -> Indexed:
        if problem := levels.unreadable(
            self._state().level, index.summary.format, index.summary.settings
        ):
            raise InvalidDataset(problem)
        # Older nodes, which cannot reuse scans, open only trees with a single file.
        keeps_scans = self._state().level >= Feature.REUSED_SCANS
        digest, extent = await asyncio.to_thread(lambda: (index.digest, index.extent))
        return Indexed(
            url=outcome.url,
            format=index.summary.format,
            digest=digest,
            index=await self._store(index, outcome.scans if keeps_scans else b""),
            extent=extent,
            skipped=index.summary.skipped,
        )
