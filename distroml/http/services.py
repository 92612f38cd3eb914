"""The protocols through which the HTTP layer uses a node. They are its only interface to the rest.

``distroml.node`` implements ``Services`` over the replica, the proposer, the observed reports and the history
store; tests implement it in memory. Everything here is called in the event loop and must not block it.
"""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.http.auth.authenticator import Authenticator
from distroml.http.metrics.tally import Tally
from distroml.http.server.group_waits import GroupWaits
from distroml.http.server.limits import HttpSettings
from distroml.http.streams.job_events import JobEvents
from distroml.model import Checkpoint, Job
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.datasets.dataset import DatasetVersion
from distroml.model.jobs.evidence.replicas import Checked
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.layout.protection import Protection
from distroml.model.reports import NodeReport
from distroml.model.trees import Entry, Tree
from distroml.runtime.checkpoint.format.manifest import Manifest
from distroml.runtime.checkpoint.inspection import FileCheck, Survey
from distroml.runtime.coordinator.autoscaling.forecaster import Forecaster
from distroml.runtime.coordinator.monitoring.load_history import LoadHistory
from distroml.runtime.coordinator.scheduling.scheduler import Schedule
from distroml.runtime.datasets.previews.documents import Preview, Wanted
from distroml.runtime.history.log_pages import LogPage, LogRequest
from distroml.runtime.history.newest import Newest
from distroml.runtime.inspection import wire
from distroml.runtime.integrations.postgres.found import ArchivedRun, Points, Search
from distroml.runtime.storage.blobs.possession import Sender
from distroml.runtime.storage.blobs.uploads import Upload

if TYPE_CHECKING:  # a node without slots may have no numpy
    from distroml.runtime.datasets.index import Index


class RaftView(Protocol):
    """The part of a node's Raft status that the API exposes."""

    @property
    def role(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def leader(self) -> str | None: ...
    @property
    def voters(self) -> tuple[str, ...]: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def healthy(self) -> bool: ...
    @property
    def reason(self) -> str: ...


class JobSummary(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the reports of all ranks and the history say about an active job."""

    generation: int
    step: int = 0
    total_steps: int | None = None
    epoch: int = 0
    eta_s: float | None = None
    not_finite_step: int | None = None
    protection: Protection | None = None
    checked: Checked | None = None
    newest: Newest = Newest()
    waits_for: str = ""


class ObservedNode(Protocol):
    """The latest report received from a node, with its age and the state of the connection."""

    @property
    def report(self) -> NodeReport: ...
    @property
    def age_s(self) -> float: ...
    @property
    def connected(self) -> bool: ...


class Counter(Struct, frozen=True, kw_only=True):
    """A sample that another part of the node exports to ``/metrics``: a counter if named ``*_total``, else a gauge."""

    name: str
    value: float
    help: str = ""
    labels: dict[str, str] = {}


class MetricPoint(Struct, frozen=True, kw_only=True):
    """The values of one completed step, as one rank reported them."""

    step: int
    epoch: int
    generation: int
    rank: int
    at: float
    values: dict[str, float]


class LogLine(Struct, frozen=True, kw_only=True):
    """One line that a worker wrote."""

    generation: int
    rank: int
    at: float
    line: str


class Series(Struct, frozen=True, kw_only=True):
    """One metric over steps, downsampled to a bounded number of points that include the first and last."""

    steps: tuple[int, ...]
    values: tuple[float, ...]
    total: int
    """The number of points before downsampling."""
    whole_from_step: int = 0
    """The first step that is stored at full resolution, or 0 if the whole range is."""
    times: tuple[float | None, ...] = ()
    """The Unix time of each point."""
    means: tuple[float, ...] = ()
    """The mean of the values since the previous point, per point. Empty if not downsampled, or unknown."""


ReadSeries = Callable[[str, int, int | None, int], Awaitable[Series]]
"""A function like ``History.metric_series`` that is bound to one job."""


class LatestMetrics(Struct, frozen=True, kw_only=True):
    """The latest value of each of a job's metrics."""

    values: dict[str, float]
    """The latest values, keyed and sorted by metric name."""
    complete: bool
    """Whether all metrics are included. False if the job has more than the history tracks."""
    ranks: tuple[int, ...] | None = None
    """The ranks that have reported metrics, or None if the source does not record ranks."""


class HistoryBatch(Struct, frozen=True, kw_only=True):
    """A batch of metric and log records, each paired with the position that follows it."""

    records: tuple[tuple[MetricPoint | LogLine, str], ...]
    position: str
    """The position from which to continue reading. It skips records that are no longer retained."""
    more: bool
    """Whether another batch is available immediately."""


class History(Protocol):
    """Read access to the metrics and logs of jobs.

    If this node has to query a voter, every read except those of the newest values may raise Unavailable.
    """

    async def caught_up(self, job_id: str) -> None:
        """Wait a bounded time for the job's records that this node missed while it was unavailable."""
        ...

    async def latest_metrics(self, job_id: str) -> LatestMetrics:
        """Return the latest value of each of a job's metrics. This reads the job's whole history."""
        ...

    async def metric_series(
        self,
        job_id: str,
        name: str,
        from_step: int,
        to_step: int | None,
        max_points: int,
        rank: int | None = None,
    ) -> Series:
        """Return a metric over a range of steps, downsampled to ``max_points``.

        Without ``rank``, each step has the value of the lowest rank that reported it.
        """
        ...

    async def metric_extreme(
        self, job_id: str, name: str, *, highest: bool
    ) -> tuple[int, float] | None:
        """Return the step and value of a metric's lowest or highest finite point, if it has one."""
        ...

    async def newest(self, job_id: str) -> Newest:
        """Return the latest metrics that the job's rank 0 reported. They are empty if nothing is known."""
        ...

    async def newest_of_all(
        self, job_ids: Sequence[str], *, one_of_many: bool = False
    ) -> list[Newest]:
        """Return the latest metrics of several jobs, in the order of ``job_ids``.

        Args:
            one_of_many: return empty metrics for old jobs that are not cached, instead of reading them from disk.
        """
        ...

    async def log_lines(self, job_id: str, rank: int | None, tail: int) -> Sequence[LogLine]: ...
    async def log_page(self, job_id: str, request: LogRequest) -> LogPage: ...
    async def end_position(self, job_id: str) -> str:
        """Return the position after the job's last known record. Positions are URL-safe strings."""
        ...

    async def read_after(self, job_id: str, position: str | None, limit: int) -> HistoryBatch:
        """Return the records after ``position`` in a stable order. None starts at the oldest retained record.

        Positions are the same on every node.

        Raises:
            ValueError: ``position`` is not one of this store's.
        """
        ...

    def watch(self, job_id: str, wake: asyncio.Event) -> AbstractContextManager[None]:
        """Return a context in which ``wake`` is set whenever a record of the job arrives."""
        ...


class CheckpointFiles(Protocol):
    """Read access to checkpoint files, implemented by ``distroml.node.services.checkpoint_files``."""

    async def describe(self, checkpoint: Checkpoint) -> Manifest: ...
    async def verify(
        self, checkpoint: Checkpoint, others: Collection[Checkpoint]
    ) -> list[FileCheck]: ...
    async def survey(self, store: str, *, thorough: bool) -> Survey: ...
    def export(
        self, checkpoint: Checkpoint, *, everything: bool, values: bool = False
    ) -> AbstractAsyncContextManager[Path]: ...


class Uploads(Protocol):
    """Receives and replicates uploaded code; implemented by ``distroml.runtime.storage.blobs.uploads``."""

    async def offer(self, encoded: bytes, sender: Sender | None) -> Upload: ...
    async def receive(
        self, name: str, chunks: AsyncIterator[bytes], sender: Sender | None
    ) -> Upload: ...
    async def secure(
        self, name: str, replicas: int | None = None, sender: Sender | None = None
    ) -> int: ...


class JobFiles(Protocol):
    """Read access to jobs' code and output files on any node or store. May raise ``FilesAway`` or ``FilesLost``."""

    async def tree(self, job: Job) -> Tree: ...
    async def code(self, job: Job) -> Tree: ...
    async def loose_tree(self, name: str) -> Tree: ...
    def contents(self, job: Job | None, entry: Entry) -> AsyncGenerator[bytes]: ...


class Datasets(Protocol):
    """Read access to registered datasets. Reading an index may raise ``FilesAway``, ``FilesLost`` or ``NotBuilt``."""

    async def index(self, version: DatasetVersion) -> Index: ...
    async def encoded(self, version: DatasetVersion) -> bytes: ...
    async def preview(self, version: DatasetVersion, wanted: Wanted) -> Preview: ...


class Inspection(Protocol):
    """Captures stacks and runs commands in running jobs, on any node.

    The methods for commands may raise ``Conflict``, ``NotFound`` or ``Unavailable``.
    """

    async def stacks(self, job: Job, *, force: bool) -> Stacks: ...
    async def glance(self, job: Job, *, force: bool) -> wire.Glance: ...
    async def start_exec(self, node: str, request: wire.StartExec) -> None: ...
    async def read_output(self, node: str, request: wire.ReadOutput) -> wire.Output: ...
    async def write_input(self, node: str, request: wire.WriteInput) -> wire.Written: ...
    async def end_exec(self, node: str, request: wire.EndExec) -> None: ...


class Backups(Protocol):
    """Backups of the whole cluster; see ``distroml.node.disaster_recovery.backups``."""

    def archive(
        self, begin: Callable[[], Awaitable[object]], *, with_files: bool
    ) -> AsyncGenerator[bytes]: ...


class Archive(Protocol):
    """Access to the runs archived in PostgreSQL. Any method may raise ``Unavailable``."""

    async def runs(self, search: Search) -> list[ArchivedRun]: ...
    async def latest_metrics(self, run: ArchivedRun, limit: int) -> dict[str, float]: ...
    async def metric_series(
        self, run: ArchivedRun, name: str, from_step: int, to_step: int | None, max_points: int
    ) -> Points: ...
    async def erase(self, run: ArchivedRun) -> None: ...


class Services(Protocol):
    """Everything that the HTTP layer needs from a node: its state, its stores and the Raft log."""

    @property
    def name(self) -> str: ...
    @property
    def version(self) -> str: ...
    @property
    def settings(self) -> HttpSettings: ...
    @property
    def events(self) -> JobEvents: ...
    @property
    def history(self) -> History: ...
    @property
    def files(self) -> CheckpointFiles: ...
    @property
    def uploads(self) -> Uploads: ...
    @property
    def job_files(self) -> JobFiles: ...
    @property
    def datasets(self) -> Datasets: ...
    @property
    def inspection(self) -> Inspection: ...
    @property
    def archive(self) -> Archive | None: ...
    @property
    def backups(self) -> Backups: ...
    @property
    def tally(self) -> Tally: ...
    @property
    def loads(self) -> LoadHistory: ...
    @property
    def forecaster(self) -> Forecaster: ...
    @property
    def groups(self) -> GroupWaits: ...
    @property
    def authenticator(self) -> Authenticator: ...
    def state(self) -> ClusterState:
        """Return the latest applied cluster state, which is immutable."""
        ...

    async def state_digest(self) -> tuple[int, str]:
        """Return the log index and SHA-256 of a state at least as new as the call, without blocking other work."""
        ...

    def raft(self) -> RaftView: ...
    def observed(self) -> Mapping[str, ObservedNode]:
        """Return the latest report of every node, including this one."""
        ...

    async def gather_reports(self) -> None:
        """Wait a bounded time until ``observed`` has all nodes. Only a learner of a large ``distroml-run`` lacks some."""
        ...

    def keep_reports(self) -> None:
        """Keep ``observed`` complete for a while longer, as a stream needs it."""
        ...

    def summaries(self) -> Mapping[str, JobSummary] | None:
        """Return the summaries of the active jobs by id, or None unless the cluster is a large ``distroml-run``."""
        ...

    def newest_report(self, node: str) -> NodeReport | None:
        """Return the latest report of one node, in constant time."""
        ...

    def waiting(self) -> Mapping[str, str]:
        """Return the reason why each job is waiting to start or resume, by job id."""
        ...

    def schedule(self) -> Schedule:
        """Return the scheduler's plan for the head of the queue. It may be slightly older than ``state``."""
        ...

    async def propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        """Propose a command to the Raft log, and return its outcome once *this* node has applied it.

        Raises:
            Unavailable: the command had no effect.
            OutcomeUnknown: the command may still be applied.
        """
        ...

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until this node has applied every write that any node acknowledged before the call.

        Raises:
            Unavailable: no leader with a majority confirmed the commit index in time.
        """
        ...

    async def transfer_leadership(self, target: str | None, timeout_s: float) -> str:
        """Transfer leadership to ``target``, or to the most up-to-date voter if None, and return the new leader.

        Raises:
            NotFound: there is no such node.
            Conflict: the target cannot lead, or did not take over in time. The old leader still leads.
            Unavailable: there is no leader now.
        """
        ...

    async def change_voters(self, name: str, *, votes: bool, timeout_s: float) -> None:
        """Make a node a voter (``votes=True``) or a learner. This is idempotent.

        Raises:
            Conflict: the leader rejected the change.
            OutcomeUnknown: the change was not confirmed in time.
        """
        ...

    def doubt(self) -> str:
        """Return why ``state`` may have diverged from the cluster's and must not be served, or an empty string."""
        ...

    def caught_up(self) -> bool:
        """Return whether ``state`` includes every write acknowledged before this node started. Once true, it stays
        true.
        """
        ...

    def ready(self, *, leader_optional: bool = False) -> tuple[bool, str]:
        """Return whether this node can serve requests, and the reason if not."""
        ...

    def health(self) -> Mapping[str, Any]:
        """Return additional JSON-serializable details for ``/health``."""
        ...

    def differing(self) -> Mapping[str, int]:
        """Return the nodes whose replicated state differs from this node's, with the index of the last mismatch."""
        ...

    def counters(self) -> Iterable[Counter]:
        """Return additional samples for ``/metrics``: peer links, write-ahead log, rejected entries."""
        ...
