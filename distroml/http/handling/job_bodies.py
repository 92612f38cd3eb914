"""The JSON of one job. Clients poll it, so it is made again only when something that it shows has changed."""

from __future__ import annotations

import time
from collections import OrderedDict

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.http.services import Services
from distroml.http.views import jobs as views
from distroml.model import ACTIVE, WAITING, Job
from distroml.model.reports import NodeReport
from distroml.runtime.history.newest import Newest

MAX_BYTES = 64 * 1024 * 1024
"""Capacity for about 15,000 ended jobs. Beyond it, the body that was made longest ago is dropped."""


class _Kept(Struct, frozen=True, gc=False):
    """A body, and all that it was made from."""

    job: Job
    level: int
    waits_for: str | None
    nodes: tuple[str, ...]
    """Those whose reports it shows."""
    view: views.JobView | None = None
    """Kept while there are such nodes: a report changes only a few of its fields."""
    observed: object = None
    body: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The job counts too, since it stays in memory here after it was removed."""
        return len(self.body) + self.job.size_bytes


class JobBodies:
    """A job looks the same to all who may read it, so they share its body."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._kept: OrderedDict[str, _Kept] = OrderedDict()
        self._size_bytes = 0

    def of(self, job: Job, newest: Newest, *, keep: bool = True) -> bytes:
        """The encoded ``views.job_view``. Without ``keep`` it pushes no other body out, as those of a sweep would."""
        services = self._services
        level = services.state().level
        waits_for = services.waiting().get(job.job_id) if job.status in WAITING else None
        kept = self._kept.get(job.job_id)
        if not (kept and kept.job is job and kept.level == level and kept.waits_for == waits_for):
            kept = _Kept(job, level, waits_for, _nodes_of(job))
        observed: object = newest
        reports: list[NodeReport | None] = []
        if kept.nodes:
            reports += map(services.newest_report, kept.nodes)
            versions = [one and (one.incarnation, one.sequence) for one in reports]
            observed = (newest, versions, int(time.time()))  # the time enters the estimate
        if kept.observed != observed:
            view = _view(kept, reports, newest)
            body = msgspec.json.encode(view)
            kept = replace(kept, view=view if kept.nodes else None, observed=observed, body=body)
            if keep:
                self._keep(kept)
        return kept.body

    def _keep(self, kept: _Kept) -> None:
        before = self._kept.pop(kept.job.job_id, None)
        self._kept[kept.job.job_id] = kept
        self._size_bytes += kept.size_bytes - (before.size_bytes if before else 0)
        while self._size_bytes > MAX_BYTES:
            self._size_bytes -= self._kept.popitem(last=False)[1].size_bytes


def _nodes_of(job: Job) -> tuple[str, ...]:
    generation = job.at_work if job.status in ACTIVE else None
    return tuple({member.node for member in generation.members}) if generation else ()


def _view(kept: _Kept, reports: list[NodeReport | None], newest: Newest) -> views.JobView:
    job, now = kept.job, time.time()
    facts = {
        (fact.job_id, fact.generation, fact.rank, report.node): fact
        for report in filter(None, reports)
        for fact in report.workers
        if fact.job_id == job.job_id
    }
    if kept.view is not None:
        return replace(kept.view, **views.progress_of(job, facts, newest, now, kept.level))
    waiting = {job.job_id: kept.waits_for or ""}
    return views.job_view(job, facts, newest, now, lambda: waiting, kept.level)
