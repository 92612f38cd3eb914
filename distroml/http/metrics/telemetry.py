"""Prometheus: what is counted as it happens (``request_counts``, ``tally``), and facts read at each scrape.

Labels are bounded: route names instead of paths, active jobs only, registered nodes only.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import (
    CollectorRegistry,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from distroml.http.metrics.request_counts import RequestCounts
from distroml.http.server.throttling import Gate, RateLimit
from distroml.http.services import Services
from distroml.http.views import jobs as views
from distroml.model import WITHOUT_SLOTS, NodeStatus

MAX_JOBS = 256
"""Active jobs with series of their own: those that have left the queue, then the oldest."""
_JOB_METRICS = ("loss", "throughput", "accuracy")
MAX_RANKS = 1024
"""Ranks with series of their own, of all active jobs together."""
_STEP_PARTS = ("step", "data", "compute", "communication", "idle")


class Telemetry:
    """The registry of one node's HTTP server."""

    def __init__(self, services: Services, throttles: Sequence[Gate | RateLimit]) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]  # start times of series: a third more lines that nobody reads
        self._registry = CollectorRegistry()
        self.requests = RequestCounts()
        self._registry.register(self.requests)
        self._registry.register(_ClusterFacts(services))
        self._registry.register(_NodeCounts(services, throttles))
        self._registry.register(services.tally)

    def exposition(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return generate_latest(self._registry)


def scoped_exposition(services: Services) -> bytes:
    """The metrics for a member of some projects: without the counts to which other projects contribute."""
    return generate_latest(_ClusterFacts(services))


class _NodeCounts(Collector):
    def __init__(self, services: Services, throttles: Sequence[Gate | RateLimit]) -> None:
        self._services, self._throttles = services, throttles

    def collect(self) -> Iterator[Metric]:
        refused = CounterMetricFamily(
            "distroml_http_throttled_total", "Requests refused with 429.", labels=("limit",)
        )
        for throttle in self._throttles:
            refused.add_metric((throttle.what,), throttle.refused)
        yield refused
        if certificate := self._services.settings.certificate:
            yield GaugeMetricFamily(
                "distroml_http_certificate_expiry_timestamp_seconds",
                "When the API's certificate expires.",
                value=certificate.expires_at,
            )
        yield from _counters(self._services)


class _ClusterFacts(Collector):
    def __init__(self, services: Services) -> None:
        self._services = services

    def describe(self) -> Iterable[Metric]:
        return ()  # nothing to read before the node is up

    def collect(self) -> Iterator[Metric]:
        yield from _raft(self._services)
        yield from _nodes(self._services)
        yield from _jobs(self._services)


def _raft(services: Services) -> Iterator[Metric]:
    raft = services.raft()
    gauges = {
        "raft_term": ("Raft term.", raft.term),
        "raft_is_leader": ("1 on the leader.", raft.leader == services.name),
        "raft_has_leader": ("1 where a leader is known.", raft.leader is not None),
        "raft_commit_index": ("Highest log index known to be committed.", raft.commit_index),
        "raft_applied_index": ("Highest log index applied here.", raft.applied_index),
        "raft_healthy": ("1 while consensus is healthy here.", raft.healthy),
    }
    for name, (help_, value) in gauges.items():
        yield GaugeMetricFamily(f"distroml_{name}", help_, value=float(value))
    info = GaugeMetricFamily(
        "distroml_node_info", "Name and version of this node.", labels=("node", "version")
    )
    info.add_metric((services.name, services.version), 1.0)
    yield info


def _nodes(services: Services) -> Iterator[Metric]:
    state = services.state()
    up = GaugeMetricFamily("distroml_node_up", "1 where the node is ALIVE.", labels=("node",))
    age = GaugeMetricFamily(
        "distroml_node_heartbeat_age_seconds", "Age of the last heartbeat here.", labels=("node",)
    )
    slots = GaugeMetricFamily(
        "distroml_slots", "Places for workers of living nodes.", labels=("node", "state")
    )
    used = state.slots_used()
    observed = services.observed()
    for name, node in sorted(state.nodes.items()):
        alive = node.status is NodeStatus.ALIVE
        busy = used.get(name, 0)
        up.add_metric((name,), float(alive))
        slots.add_metric((name, "used"), float(busy))
        slots.add_metric((name, "free"), float(max(0, node.slots - busy) if alive else 0))
        if name in observed:
            age.add_metric((name,), observed[name].age_s)
    yield from (up, age, slots)


def _jobs(services: Services) -> Iterator[Metric]:
    state = services.state()
    by_status = GaugeMetricFamily("distroml_jobs", "Jobs by status.", labels=("status",))
    for status, count in state.counts().items():
        by_status.add_metric((status.value,), float(count))
    yield by_status
    yield GaugeMetricFamily(
        "distroml_jobs_stored", "Jobs kept, finished ones included.", value=float(len(state.jobs))
    )
    yield from _active_jobs(services)


def _active_jobs(services: Services) -> Iterator[Metric]:
    labels = ("job", "name")
    position = {
        name: GaugeMetricFamily(f"distroml_job_{name}", help_, labels=labels)
        for name, help_ in (
            ("step", "Steps completed."),
            ("total_steps", "Steps in total."),
            ("generation", "Current generation."),
            ("restarts", "Failed generations."),
            ("workers", "Ranks that report."),
        )
    }
    measured = {
        name: GaugeMetricFamily(f"distroml_job_{name}", f"Newest {name}.", labels=labels)
        for name in _JOB_METRICS
    }
    step_time = GaugeMetricFamily(
        "distroml_worker_step_seconds",
        "Moving mean of a step's duration and of where it goes; a straggler idles least.",
        labels=(*labels, "rank", "part"),
    )
    ranks_left = MAX_RANKS
    facts = views.facts_of(services.observed())
    jobs = sorted(services.state().active_jobs(), key=lambda job: job.status in WITHOUT_SLOTS)
    for job in jobs[:MAX_JOBS]:
        key = (job.job_id, job.name)
        newest = services.history.newest_known(job.job_id)
        view = views.job_view(job, facts, newest, 0.0)
        reporting = sum(worker.phase != views.PENDING for worker in view.workers)
        position["step"].add_metric(key, float(view.step))
        if view.total_steps is not None:
            position["total_steps"].add_metric(key, float(view.total_steps))
        position["generation"].add_metric(key, float(view.generation))
        position["restarts"].add_metric(key, float(view.restarts))
        position["workers"].add_metric(key, float(reporting))
        for name, family in measured.items():
            if name in newest.values:
                family.add_metric(key, newest.values[name])
        timed = [worker for worker in view.workers if worker.timing is not None][:ranks_left]
        ranks_left -= len(timed)
        for worker in timed:
            for part in _STEP_PARTS:
                value = getattr(worker.timing, f"{part}_s")
                step_time.add_metric((*key, str(worker.rank), part), value)
    yield from (*position.values(), *measured.values(), step_time)


def _counters(services: Services) -> Iterator[Metric]:
    families: dict[str, Metric] = {}
    for one in services.counters():
        kind = "counter" if one.name.endswith("_total") else "gauge"
        name = one.name if one.name.startswith("distroml_") else f"distroml_{one.name}"
        family = families.setdefault(
            name, Metric(name.removesuffix("_total"), one.help or one.name, kind)
        )
        family.add_sample(name, one.labels, one.value)
    yield from families.values()
