"""Periodic and change-triggered reports of this node's complete state to its peers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec
from msgspec import Struct

from distroml import __version__
from distroml.common.host.capacity import capacity
from distroml.common.host.usage import Usage
from distroml.common.tasks import cancel_all
from distroml.common.wakeups import wait_and_clear
from distroml.consensus.transport import compression
from distroml.consensus.transport.peers import Channel
from distroml.model import levels
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import GpuReadings
from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import Condition, NodeReport, Reach, WorkerFact
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from distroml.runtime.coordinator.monitoring.facts import has_dropped_out
from distroml.runtime.coordinator.monitoring.worker_versions import for_others

GATHER_S = 0.001
"""The delay that batches related changes, such as workers killed together, into one report."""
PAUSE_PER_REPORT = 4.0
"""The minimum pause after a report, as a multiple of the time that it took to build and send."""
MAX_REPORT_BYTES = 3 * 1024 * 1024
"""The size limit of a report, below the peer links' frame limit; see ``_encoded``."""
_log = logging.getLogger(__name__)


class _Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class ReporterSources(Struct, frozen=True, kw_only=True):
    """Callbacks that supply the fields of a node report."""

    workers: Callable[[], tuple[WorkerFact, ...]]
    applied_index: Callable[[], int]
    ready: Callable[[], bool]
    workers_since: Callable[[], int] = lambda: 0
    state_digest: Callable[[], tuple[int, str]] = lambda: (0, "")
    reach: Callable[[], Reach] = Reach
    inventory: Callable[[], Inventory] = Inventory
    gpus: Callable[[], GpuReadings | None] = lambda: None
    must_reserve: Callable[[], bool] = lambda: False
    """Callback for whether to hide this node's free slots from leaders of the first version."""
    level: Callable[[], int] = lambda: levels.FIRST
    """Callback for the cluster's feature level."""
    unfit: Callable[[], str] = lambda: ""
    unfit_for_adapters: Callable[[], str] = lambda: ""
    torch_warning: Callable[[], str] = lambda: ""
    notice_s: Callable[[], float | None] = lambda: None
    wants_reports: Callable[[], bool] = lambda: True
    known_keys: Callable[[], tuple[tuple[str, int, int], ...]] = tuple
    data_cache_bytes: int = 0
    condition: Callable[[], tuple[str, Condition | None]] = lambda: ("", None)
    """Callback for ``NodeReport.broken`` and ``NodeReport.condition``."""
    worker_failed: Callable[[], None] = lambda: None
    """Callback that precedes ``condition`` in the first report after a worker has failed or left its generation."""


class Reporter:
    """A background task that builds and sends this node's reports.

    Args:
        recipients: returns the peers that should receive a report.
        took: called with each report before it is sent, to deliver it locally.
        interval_s: returns the time between reports when nothing changes.
    """

    def __init__(
        self,
        *,
        node: str,
        incarnation: int,
        slots: int,
        recipients: Callable[[NodeReport], Iterable[str]],
        links: _Links,
        sources: ReporterSources,
        took: Callable[[NodeReport], None],
        interval_s: Callable[[], float],
    ) -> None:
        self._node = node
        self._incarnation = incarnation
        self._slots = slots
        self._recipients = recipients
        self._links = links
        self._sources = sources
        self._took = took
        self._interval_s = interval_s
        self._capacity = capacity()
        self._usage = Usage(self._capacity)
        self._sequence = 0
        self._dropped_out: set[tuple[int, int]] = set()
        self._kicked = asyncio.Event()
        self._has_news = False
        self.task: asyncio.Task[None] | None = None
        """The reporting loop, which runs from ``start`` to ``stop``."""
        self.draining = False
        self.failures = 0
        """The number of reports that could not be built or sent."""

    def start(self) -> None:
        """Start reporting."""
        self.task = asyncio.create_task(self._run(), name="reporter")

    async def stop(self) -> None:
        """Stop reporting."""
        if self.task is not None:
            await cancel_all([self.task])

    def kick(self) -> None:
        """Schedule an early report because something changed."""
        self._has_news = True
        self._kicked.set()

    def send_now(self) -> None:
        """Build a report and send it to its recipients."""
        report = self._build()
        self._took(report)
        level = self._sources.level()
        body = _encoded(for_others(report, upgrading=self._sources.must_reserve(), level=level))
        if level >= Feature.COMPRESSED_MESSAGES:
            body = compression.compressed(body)
        for peer in self._recipients(report):
            self._links.send(peer, Channel.REPORT, body)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        due_s = loop.time()
        while True:
            await wait_and_clear(self._kicked, self._interval_s())
            if self._has_news:
                await asyncio.sleep(max(GATHER_S, due_s - loop.time()))
                self._kicked.clear()
                self._has_news = False
            began_s = loop.time()
            try:
                self.send_now()
            except Exception:
                # A node that falls silent for good is considered dead, and its workers with it.
                self.failures += 1
                _log.exception("a report could not be sent")
            now_s = loop.time()
            due_s = now_s + PAUSE_PER_REPORT * (now_s - began_s)

    def _build(self) -> NodeReport:
        self._sequence += 1
        use = self._usage.now()
        workers = self._sources.workers()
        dropped_out = {(fact.worker, fact.generation) for fact in workers if has_dropped_out(fact)}
        if dropped_out - self._dropped_out:
            self._sources.worker_failed()
        self._dropped_out = dropped_out
        broken, condition = self._sources.condition()
        unfit_for_adapters = self._sources.unfit_for_adapters()
        return NodeReport(
            node=self._node,
            incarnation=self._incarnation,
            sequence=self._sequence,
            at=host_time(),
            slots=self._slots,
            workers=workers,
            applied_index=self._sources.applied_index(),
            draining=self.draining,
            notice_s=self._sources.notice_s(),
            ready=self._sources.ready(),
            unfit=self._sources.unfit(),
            unfit_for_adapters=unfit_for_adapters,
            torch_warning=self._sources.torch_warning(),
            workers_since=self._sources.workers_since(),
            memory_bytes=use.memory_bytes,
            memory_limit_bytes=self._capacity.memory_bytes,
            cpu_percent=use.cpu_percent,
            cpus=self._capacity.cpus,
            version=__version__,
            worker_protocol=WORKER_PROTOCOL,
            level=levels.NEWEST,
            state_digest=self._sources.state_digest(),
            reach=self._sources.reach(),
            inventory=self._sources.inventory().with_fitness(unfit_for_adapters),
            gpus=self._sources.gpus(),
            data_cache_bytes=self._sources.data_cache_bytes,
            broken=broken,
            condition=condition,
            wants_reports=self._sources.wants_reports(),
            known_keys=self._sources.known_keys(),
        )


def _encoded(report: NodeReport) -> bytes:
    """Serialize a report, omitting worker output and then rendezvous keys to fit ``MAX_REPORT_BYTES``.

    With hundreds of ranks the keys are sent in rotation. Receivers remember them, so all are known
    after a few reports.
    """
    body = msgspec.msgpack.encode(report)
    if len(body) <= MAX_REPORT_BYTES:
        return body
    _log.warning("a report of %d bytes is truncated", len(body))
    report = msgspec.structs.replace(report, workers=tuple(map(_without_output, report.workers)))
    body = msgspec.msgpack.encode(report)
    count, parts = len(report.workers), 1
    while len(body) > MAX_REPORT_BYTES and parts <= count:
        parts *= 2
        turn = range(report.sequence % parts, count, parts)
        body = msgspec.msgpack.encode(_with_keys_of(report, turn))
    if len(body) > MAX_REPORT_BYTES:
        body = msgspec.msgpack.encode(_with_keys_of(report, range(0)))
    return body


def _without_output(fact: WorkerFact) -> WorkerFact:
    """Return a worker's state without its last log lines and traceback."""
    failure = fact.failure and msgspec.structs.replace(fact.failure, traceback="")
    return msgspec.structs.replace(fact, last_lines=(), failure=failure)


def _with_keys_of(report: NodeReport, places: range) -> NodeReport:
    """Return the report with rendezvous keys only for the workers at the indices in ``places``."""
    workers = tuple(
        fact if place in places else msgspec.structs.replace(fact, rendezvous={})
        for place, fact in enumerate(report.workers)
    )
    return msgspec.structs.replace(report, workers=workers)
