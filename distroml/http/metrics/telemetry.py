"""Assembly of the ``/metrics`` response from running counters and from state that is read at each scrape.

Label cardinality is bounded: labels name routes instead of paths, and only active jobs and registered nodes.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from prometheus_client import disable_created_metrics, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from distroml.consensus.accounting.inventory import leftover_bytes, loose_bytes
from distroml.consensus.state import ClusterState
from distroml.http.metrics.gpus import gpu_metrics
from distroml.http.metrics.health import anomaly_metrics, node_marks
from distroml.http.metrics.host_failures import set_aside
from distroml.http.metrics.jobs import job_metrics, shown_jobs
from distroml.http.metrics.nodes import node_metrics
from distroml.http.metrics.pools import forecast_metrics, pool_metrics
from distroml.http.metrics.projects import ProjectJobs, quota_metrics
from distroml.http.metrics.request_counts import RequestCounts
from distroml.http.metrics.timesheets import node_failures, timesheet_metrics
from distroml.http.server.throttling import Gate, RateLimit
from distroml.http.services import Services
from distroml.model import Job
from distroml.model.accounts import ALL_PROJECTS, Caller, Role
from distroml.model.levels import Feature
from distroml.spec.names import DEFAULT_PROJECT


class Telemetry:
    """Collects and renders all Prometheus metrics that a node exports."""

    def __init__(self, throttles: Sequence[Gate | RateLimit]) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]  # start times of series: a third more lines that nobody reads
        self.requests = RequestCounts()
        self._throttles = throttles

    async def exposition(self, services: Services, caller: Caller) -> bytes:
        """Render the metrics visible to a caller in Prometheus text format.

        ``services`` must already be restricted to the caller's projects.
        """
        jobs = shown_jobs(services.state())
        newest = await services.history.newest_of_all(
            [job.job_id for job in jobs], one_of_many=True
        )
        texts = []
        job_families = chain(job_metrics(services, jobs, newest), anomaly_metrics(jobs))
        families = self._families(services, caller, job_families)
        for family in chain(families, await _scaling(services, caller)):
            texts.append(generate_latest(_Single(family)))
            await asyncio.sleep(0)  # a large cluster has tens of thousands of series
        return b"".join(texts)

    def _families(
        self, services: Services, caller: Caller, job_families: Iterable[Metric]
    ) -> Iterator[Metric]:
        state, has_timesheets = services.state(), _has_current_timesheets(services)
        projects = _projects_of(state, caller)
        if has_timesheets:
            yield from timesheet_metrics(state, projects, time.time())
        yield from quota_metrics(projects, leftover_bytes(state), loose_bytes(state))
        yield from node_metrics(services)
        yield from gpu_metrics(services)
        yield from job_families
        if not caller.may(Role.READ, ALL_PROJECTS):
            return  # the remaining metrics include data from other projects
        if has_timesheets:
            yield node_failures(state)
        yield set_aside(state)
        yield node_marks(state, time.time())
        yield from self.requests.collect()
        yield from self._server(services)
        yield from _counters(services)
        yield from services.tally.collect()

    def _server(self, services: Services) -> Iterator[Metric]:
        refused = CounterMetricFamily(
            "distroml_http_throttled_total", "Requests refused with 429.", labels=("limit",)
        )
        for throttle in self._throttles:
            refused.add_metric((throttle.what,), throttle.refused)
        yield refused
        if certificate := services.settings.certificate:
            yield GaugeMetricFamily(
                "distroml_http_certificate_expiry_timestamp_seconds",
                "When the API's certificate expires.",
                value=certificate.expires_at,
            )


class _Single(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        return (self._family,)


async def _scaling(services: Services, caller: Caller) -> Iterable[Metric]:
    """Return the autoscaling metrics if this node is the leader and the caller may read all projects.

    Followers export none, so that only one node computes the forecast.
    """
    if services.raft().leader != services.name or not caller.may(Role.READ, ALL_PROJECTS):
        return ()
    result = await services.forecaster.get()
    return chain(forecast_metrics(result.forecast), pool_metrics(services.state()))


def _has_current_timesheets(services: Services) -> bool:
    """Return whether this node's timesheets are current enough to export as counters, which must never fall.

    A node that is replaying its log would report too little time, and a partitioned node too much.
    """
    follows = services.caught_up() and services.raft().leader is not None
    return follows and services.state().level >= Feature.TIMESHEETS


def _projects_of(state: ClusterState, caller: Caller) -> ProjectJobs:
    jobs: defaultdict[str, list[Job]] = defaultdict(list)
    for job in state.jobs.values():
        jobs[job.project].append(job)
    return [
        (project, jobs[name])
        for name in sorted({DEFAULT_PROJECT, *state.projects})
        if caller.may(Role.READ, name) and (project := state.project(name))
    ]


def _counters(services: Services) -> Iterator[Metric]:
    families: dict[str, Metric] = {}
    for counter in services.counters():
        kind = "counter" if counter.name.endswith("_total") else "gauge"
        name = counter.name if counter.name.startswith("distroml_") else f"distroml_{counter.name}"
        family = families.setdefault(
            name, Metric(name.removesuffix("_total"), counter.help or counter.name, kind)
        )
        family.add_sample(name, counter.labels, counter.value)
    yield from families.values()
