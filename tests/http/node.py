"""A node in memory for HTTP tests: the real replica and state machine, without Raft, peers or workers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

import aiohttp
import msgspec
from msgspec.structs import replace

from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState, digest_state
from distroml.errors import InvalidSpec, NotFound, Unavailable
from distroml.http.app import HttpServer
from distroml.http.auth.authenticator import Authenticator
from distroml.http.metrics.tally import Tally
from distroml.http.routes.served import ROUTES
from distroml.http.server.group_waits import GroupWaits
from distroml.http.server.limits import HttpSettings
from distroml.http.services import (
    Counter,
    HistoryBatch,
    JobSummary,
    LatestMetrics,
    LogLine,
    MetricPoint,
    Series,
)
from distroml.http.streams.job_events import JobEvents
from distroml.model import Generation, Job, Member, levels
from distroml.model.commands import (
    MAX_ENTRY_BYTES,
    AnyCommand,
    Entry,
    FormGeneration,
    MarkRunning,
    Outcome,
    RegisterNode,
    SubmitJob,
    encode_entry,
)
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.node.services.job_files import JobFiles
from distroml.runtime.coordinator.autoscaling.forecaster import Forecaster
from distroml.runtime.coordinator.monitoring.load_history import LoadHistory
from distroml.runtime.coordinator.scheduling.scheduler import Schedule
from distroml.runtime.history.log_pages import LogPage, LogRequest
from distroml.runtime.history.newest import Newest
from distroml.spec import JobSpec
from tests.http.inspection import Inspection
from tests.http.scheduling import schedule_in
from tests.http.stored_logs import StoredLogs

WAIT_S = 20.0
"""Bound of every wait in these tests."""


class Observed(msgspec.Struct, frozen=True):
    report: NodeReport
    age_s: float = 0.1
    connected: bool = True


class Raft(msgspec.Struct, frozen=True, kw_only=True):
    role: str = "leader"
    term: int = 3
    leader: str | None = "a"
    voters: tuple[str, ...] = ("a", "b")
    commit_index: int = 0
    applied_index: int = 0
    healthy: bool = True
    reason: str = ""


class MemoryHistory:
    """Records of jobs in lists; a position is how many were read."""

    def __init__(self) -> None:
        self.records: dict[str, list[MetricPoint | LogLine]] = {}
        self.wakes: dict[str, set[asyncio.Event]] = {}
        self.stored_logs = StoredLogs()

    def add(self, job_id: str, *records: MetricPoint | LogLine) -> None:
        self.records.setdefault(job_id, []).extend(records)
        for wake in self.wakes.get(job_id, ()):
            wake.set()

    def _points(self, job_id: str) -> list[MetricPoint]:
        return [r for r in self.records.get(job_id, []) if isinstance(r, MetricPoint)]

    async def caught_up(self, job_id: str) -> None:
        """Return at once, since this node never falls behind."""

    async def latest_metrics(self, job_id: str) -> LatestMetrics:
        values = dict(sorted(self.newest_known(job_id).values.items()))
        ranks = tuple(sorted({point.rank for point in self._points(job_id)}))
        return LatestMetrics(values=values, complete=True, ranks=ranks)

    async def metric_series(
        self,
        job_id: str,
        name: str,
        from_step: int,
        to_step: int | None,
        max_points: int,
        rank: int | None = None,
    ) -> Series:
        points = [
            p
            for p in self._points(job_id)
            if name in p.values and from_step <= p.step and (to_step is None or p.step <= to_step)
            if rank in (None, p.rank)
        ]
        kept = points[:: max(1, -(-len(points) // max_points))]
        return Series(
            steps=tuple(p.step for p in kept),
            values=tuple(p.values[name] for p in kept),
            times=tuple(p.at for p in kept),
            total=len(points),
        )

    async def metric_extreme(
        self, job_id: str, name: str, *, highest: bool
    ) -> tuple[int, float] | None:
        points = [(p.step, p.values.get(name, math.nan)) for p in self._points(job_id)]
        finite = [point for point in points if math.isfinite(point[1])]
        return (max if highest else min)(finite, key=lambda point: point[1], default=None)

    def newest_known(self, job_id: str) -> Newest:
        points = self._points(job_id)
        step, epoch = max(((point.step, point.epoch) for point in points), default=(0, 0))
        return Newest(step, epoch, {n: v for point in points for n, v in point.values.items()})

    async def newest(self, job_id: str) -> Newest:
        return self.newest_known(job_id)

    async def newest_of_all(
        self, job_ids: Sequence[str], *, one_of_many: bool = False
    ) -> list[Newest]:
        return [await self.newest(job_id) for job_id in job_ids]

    async def log_lines(self, job_id: str, rank: int | None, tail: int) -> Sequence[LogLine]:
        lines = [
            r
            for r in self.records.get(job_id, [])
            if isinstance(r, LogLine) and rank in (None, r.rank)
        ]
        return lines[len(lines) - min(tail, len(lines)) :]

    async def log_page(self, job_id: str, request: LogRequest) -> LogPage:
        return await self.stored_logs.read(job_id, self.records.get(job_id, []), request)

    async def end_position(self, job_id: str) -> str:
        return str(len(self.records.get(job_id, [])))

    async def read_after(self, job_id: str, position: str | None, limit: int) -> HistoryBatch:
        start = int(position or 0)
        known = self.records.get(job_id, [])
        some = known[start : start + limit]
        end = start + len(some)
        return HistoryBatch(
            records=tuple((r, str(start + n + 1)) for n, r in enumerate(some)),
            position=str(end),
            more=end < len(known),
        )

    @contextlib.contextmanager
    def watch(self, job_id: str, wake: asyncio.Event) -> Iterator[None]:
        self.wakes.setdefault(job_id, set()).add(wake)
        try:
            yield
        finally:
            self.wakes[job_id].discard(wake)


class Backups:
    """Archives with nothing in them."""

    async def archive(self, begin: Callable[[], Any], *, with_files: bool) -> Any:
        await begin()
        yield bytes(1024)


class MemoryNode:
    """Implements ``Services``. ``fault`` is raised by the next ``propose`` instead of applying."""

    version = "0.0-test"

    def __init__(
        self,
        settings: HttpSettings | None = None,
        *,
        name: str = "a",
        history: MemoryHistory | None = None,
    ) -> None:
        self.name = name
        self.settings = settings or HttpSettings()
        self.replica = Replica()
        self.replica.state = ClusterState(level=levels.NEWEST)
        self.history = history or MemoryHistory()
        self.events = JobEvents(self.replica.recent_events)
        self.replica.listen(self.events.applied)
        self.groups = GroupWaits(self.replica, self.settings, lambda heartbeat: None)
        self.knows_all = True
        self.tally = Tally(self.state, self.caught_up)
        self.replica.listen(self.tally.applied)
        self.authenticator = Authenticator(self)
        self.replica.listen(self.authenticator.applied)
        self.files: Any = None
        """What a test gives it that looks at files of checkpoints."""
        self.uploads: Any = None
        self.archive: Any = None
        self.datasets: Any = None
        self.inspection = Inspection()
        self.backups = Backups()
        self.loads = LoadHistory(time.monotonic)
        self.forecaster = Forecaster(self.state, self.newest_report)
        self.job_files = JobFiles(cast(Any, None))
        """Enough for jobs that have written nothing."""
        self.raft_view = Raft(leader=name)
        self.reports: dict[str, Observed] = {}
        self._report_numbers = itertools.count(1)
        self.barriers = self.gatherings = 0
        self.job_summaries: dict[str, JobSummary] | None = None
        self.behind: Callable[[], object] = lambda: None
        """Applies what others have committed and this node has not heard of."""
        self.readiness = (True, "")
        self.fault: BaseException | None = None
        self.hold: asyncio.Event | None = None
        self.proposed: list[AnyCommand] = []
        self.differs: dict[str, int] = {}
        self.waits_for: dict[str, str] = {}
        self._sequence = 0

    def differing(self) -> Mapping[str, int]:
        return self.differs

    def waiting(self) -> Mapping[str, str]:
        return self.waits_for

    def schedule(self) -> Schedule:
        return schedule_in(self.state())

    def state(self) -> ClusterState:
        return self.replica.state

    async def state_digest(self) -> tuple[int, str]:
        return self.state().index, digest_state(self.state())

    def raft(self) -> Raft:
        index = self.state().index
        return replace(self.raft_view, commit_index=index, applied_index=index)

    def observed(self) -> Mapping[str, Observed]:
        return self.reports

    async def gather_reports(self) -> None:
        self.gatherings += 1

    def keep_reports(self) -> None:
        pass

    def summaries(self) -> Mapping[str, JobSummary] | None:
        return self.job_summaries

    def newest_report(self, node: str) -> NodeReport | None:
        return self.reports[node].report if node in self.reports else None

    async def read_barrier(self, timeout_s: float) -> None:
        self.barriers += 1
        if self.raft_view.leader is None:
            raise Unavailable("no leader confirmed the read")
        self.behind()

    async def transfer_leadership(self, target: str | None, timeout_s: float) -> str:
        if target not in (None, "a", "b"):
            raise NotFound(f"There is no node '{target}'.", field="node")
        self.raft_view = replace(self.raft_view, leader=target or "b")
        return target or "b"

    def caught_up(self) -> bool:
        return self.knows_all

    async def change_voters(self, name: str, *, votes: bool, timeout_s: float) -> None:
        voters = {*self.raft_view.voters, name} if votes else set(self.raft_view.voters) - {name}
        self.raft_view = replace(self.raft_view, voters=tuple(sorted(voters)))

    def doubt(self) -> str:
        return ""

    def ready(self, *, leader_optional: bool = False) -> tuple[bool, str]:
        return self.readiness

    def health(self) -> Mapping[str, Any]:
        return {"uptime_s": 1.5}

    def counters(self) -> Iterable[Counter]:
        yield Counter(name="peer_frames_sent_total", value=7, labels={"peer": "b"}, help="Frames.")
        yield Counter(name="peer_queue_bytes", value=12, labels={"peer": "b"})

    async def propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        if self.hold is not None:
            await self.hold.wait()
        if self.fault is not None:
            fault, self.fault = self.fault, None
            raise fault
        if (early := levels.refusal(self.state().level, command)) is not None:
            raise early
        if len(encode_entry(Entry(self.name, 1, 1, 1, 0.0, command))) > MAX_ENTRY_BYTES:
            raise InvalidSpec("too large for the log")  # as consensus.proposer does
        return self.apply(command)

    def apply(self, command: AnyCommand) -> Outcome:
        """What the log would do."""
        self.proposed.append(command)
        self._sequence += 1
        seen: list[Outcome] = []
        entry = Entry(self.name, 1, self._sequence, self._sequence, time.time(), command)
        listener = lambda e, outcome, events: seen.append(outcome)  # noqa: E731
        self.replica.listen(listener)
        self.replica.apply(self.state().index + 1, encode_entry(entry))
        self.replica._listeners.remove(listener)
        return seen[0]

    # --- putting it in a state -------------------------------------------------------------------

    def job(self, job_id: str) -> Job:
        return self.state().jobs[job_id]

    def register(self, name: str = "a", slots: int = 4) -> None:
        self.apply(RegisterNode(name=name, incarnation=1, http=f"http://{name}:1", slots=slots))

    def submit(self, job_id: str = "job-1", **spec: Any) -> str:
        spec.setdefault("name", "demo")
        outcome = self.apply(
            SubmitJob(job_id=job_id, run_id=f"run-{job_id}", spec=msgspec.convert(spec, JobSpec))
        )
        assert not outcome.error, outcome
        return job_id

    def form(self, job_id: str, workers: int = 2, node: str = "a", **more: Any) -> None:
        """The next generation, with its workers reported as training; from the newest checkpoint, unless ``more`` says otherwise."""
        job = self.job(job_id)
        number, newest = job.generation_number + 1, job.newest_checkpoint()
        if newest is not None:
            more = {"checkpoint_step": newest.step, "resume_step": newest.step} | more
        members = tuple(Member(rank, rank, node, 1) for rank in range(workers))
        generation = Generation(
            number=number, members=members, formed_at=time.time(), reason="placed", **more
        )
        outcome = self.apply(FormGeneration(job_id=job_id, generation=generation))
        assert not outcome.error, outcome
        self.report(job_id, node, step=generation.resume_step)

    def run(self, job_id: str, workers: int = 2, total_steps: int = 100) -> None:
        self.form(job_id, workers)
        number = self.job(job_id).generation_number
        self.apply(MarkRunning(job_id=job_id, generation=number, total_steps=total_steps))

    def report(self, job_id: str, node: str = "a", step: int = 0, epoch: int = 0) -> None:
        job = self.job(job_id)
        assert job.generation is not None
        workers = tuple(
            WorkerFact(
                job_id=job_id,
                run_id=job.run_id,
                generation=job.generation.number,
                rank=member.rank,
                phase=WorkerPhase.TRAINING,
                pid=1000 + member.rank,
                step=step,
                epoch=epoch,
            )
            for member in job.generation.members
        )
        self.reports[node] = Observed(
            NodeReport(
                node=node,
                incarnation=1,
                sequence=next(self._report_numbers),
                at=time.time(),
                slots=4,
                workers=workers,
            )
        )


async def until(condition: Callable[[], object], what: str) -> None:
    """Let others run until ``condition`` holds."""
    try:
        async with asyncio.timeout(WAIT_S):
            while not condition():  # noqa: ASYNC110 - conditions of many kinds, none with an Event
                await asyncio.sleep(0.002)
    except TimeoutError:
        raise AssertionError(f"waited {WAIT_S} s in vain until {what}") from None


def metric(step: int, /, rank: int = 0, generation: int = 1, **values: float) -> MetricPoint:
    return MetricPoint(
        step=step, epoch=0, generation=generation, rank=rank, at=1.0, values=values or {"loss": 1.0}
    )


def log_line(line: str, rank: int = 0) -> LogLine:
    return LogLine(generation=1, rank=rank, at=1.0, line=line)


class Reply(msgspec.Struct, frozen=True):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)


class Api:
    """A client of one served node."""

    def __init__(
        self, node: MemoryNode, server: HttpServer, base: str, http: aiohttp.ClientSession
    ):
        self.answers = watch_answers(server)
        """All that the server has answered; what its description leaves out fails the test."""
        self.node = node
        self.server = server
        self.base = base
        self.http = http

    async def call(self, method: str, path: str, **options: Any) -> Reply:
        async with asyncio.timeout(WAIT_S):
            async with self.http.request(method, self.base + path, **options) as response:
                return Reply(response.status, response.headers, await response.read())

    async def get(self, path: str, **options: Any) -> Reply:
        return await self.call("GET", path, **options)


_Answered = tuple[str, str, int]


def watch_answers(server: HttpServer) -> set[_Answered]:
    """Every answer that a server gives at one of its paths from now on: method, path as in the document, status."""
    seen: set[_Answered] = set()
    routes, counts = {route.name: route for route in ROUTES}, server.shared.telemetry.requests
    count = counts.count

    def note(method: str, name: str, status: int, duration_s: float | None) -> None:
        if route := routes.get(name):
            seen.add((route.method, route.path, status))
        count(method, name, status, duration_s)

    counts.count = note  # type: ignore[assignment]
    return seen


def undocumented(server: HttpServer, answers: set[_Answered]) -> list[_Answered]:
    """Return the responses that the server's OpenAPI description omits."""
    paths = msgspec.json.decode(server._openapi)["paths"]
    return sorted(
        (method, path, status)
        for method, path, status in answers
        if str(status) not in paths[path][method.lower()]["responses"]
    )


@contextlib.asynccontextmanager
async def served(node: MemoryNode) -> AsyncIterator[Api]:
    server = HttpServer(node)
    async with aiohttp.ClientSession(auto_decompress=True) as http:
        api = Api(node, server, "", http)
        host, port = await server.start("127.0.0.1", 0)
        api.base = f"http://{host}:{port}"
        try:
            yield api
        finally:
            await server.stop()
    assert not undocumented(server, api.answers), "answered, and not in /openapi.json"
