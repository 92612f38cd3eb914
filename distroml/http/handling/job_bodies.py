"""A cache of jobs serialized as JSON. Clients poll jobs, so a body is rebuilt only when its inputs change."""

from __future__ import annotations

import time
from collections import OrderedDict

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.http.services import JobSummary, Services
from distroml.http.views import briefs
from distroml.http.views import jobs as views
from distroml.http.views.positions import Facts
from distroml.model import ACTIVE, WAITING, Job
from distroml.model.reports import NodeReport
from distroml.runtime.history.newest import Newest

MAX_BYTES = 64 * 1024 * 1024
"""The size limit of the cache, enough for about 15,000 finished jobs. The oldest body is evicted first."""


class _CacheEntry(Struct, frozen=True, gc=False):
    """A cache entry: a serialized job and the inputs that it was built from."""

    job: Job
    level: int
    waits_for: str | None
    nodes: tuple[str, ...]
    """The nodes whose reports contribute to the body."""
    view: views.JobView | None = None
    """The view, retained while ``nodes`` is not empty, because a report changes only a few of its fields."""
    observed: object = None
    body: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The size of the entry, including the job record, which the entry keeps alive after the job's removal."""
        return len(self.body) + self.job.size_bytes


class JobBodies:
    """A cache of serialized job views. All callers share it, since a job looks the same to every reader."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._kept: OrderedDict[str, _CacheEntry] = OrderedDict()
        self._size_bytes = 0
        self._excerpt: briefs.Excerpt | None = None

    def of(self, job: Job, newest: Newest, *, keep: bool = True) -> bytes:
        """Return the job's view as JSON, from the cache if it is current.

        With ``keep=False`` a new body is not cached, so that a scan of many jobs evicts nothing.
        """
        services = self._services
        level = services.state().level
        waits_for = services.waiting().get(job.job_id) if job.status in WAITING else None
        entry = self._kept.get(job.job_id)
        if not (
            entry and entry.job is job and entry.level == level and entry.waits_for == waits_for
        ):
            entry = _CacheEntry(job, level, waits_for, _nodes_of(job))
        observed: object = newest
        reports: list[NodeReport | None] = []
        if entry.nodes:
            reports += map(services.newest_report, entry.nodes)
            versions = [report and (report.incarnation, report.sequence) for report in reports]
            observed = (newest, versions, int(time.time()))  # the ETA depends on the time
        if entry.observed != observed:
            view = _view(entry, reports, newest)
            body = msgspec.json.encode(view)
            entry = replace(entry, view=view if entry.nodes else None, observed=observed, body=body)
            if keep:
                self._keep(entry)
        return entry.body

    def brief_of(self, job: Job, summary: JobSummary | None) -> bytes:
        """Return the job's brief view as JSON, which lists only this node's ranks."""
        services = self._services
        if self._excerpt is None or self._excerpt.whole is not job:
            self._excerpt = briefs.excerpt_of(job, services.name)
        facts = _facts(job, [services.newest_report(services.name)])
        view = briefs.brief_view(self._excerpt, facts, summary, time.time(), services.state().level)
        return msgspec.json.encode(view)

    def _keep(self, entry: _CacheEntry) -> None:
        previous = self._kept.pop(entry.job.job_id, None)
        self._kept[entry.job.job_id] = entry
        self._size_bytes += entry.size_bytes - (previous.size_bytes if previous else 0)
        while self._size_bytes > MAX_BYTES:
            self._size_bytes -= self._kept.popitem(last=False)[1].size_bytes


def _nodes_of(job: Job) -> tuple[str, ...]:
    generation = job.training_generation if job.status in ACTIVE else None
    places = (*generation.members, *generation.spares) if generation else ()
    return tuple({place.node for place in places})


def _facts(job: Job, reports: list[NodeReport | None]) -> Facts:
    return {
        (fact.job_id, fact.generation, (fact.spare or fact).rank, report.node): fact
        for report in filter(None, reports)
        for fact in report.workers
        if fact.job_id == job.job_id
    }


def _view(entry: _CacheEntry, reports: list[NodeReport | None], newest: Newest) -> views.JobView:
    job, facts, now = entry.job, _facts(entry.job, reports), time.time()
    if entry.view is not None:
        return replace(entry.view, **views.progress_of(job, facts, newest, now, entry.level))
    waiting = {job.job_id: entry.waits_for or ""}
    return views.job_view(job, facts, newest, now, lambda: waiting, entry.level)
