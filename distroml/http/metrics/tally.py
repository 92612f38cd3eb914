"""Counters of job failures, anomalies, checkpoint commits and recoveries, updated as the log is applied.

``node`` registers them with ``replica.listen(tally.applied)``. They count events instead of stored records, because
jobs and checkpoints get removed, and Prometheus treats a falling counter as a restart. Each node counts from its own
start, and misses whatever happened while it was down or reached it only in a Raft snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from prometheus_client import Counter, Histogram
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from distroml.consensus.state import ClusterState
from distroml.model import Event, Job
from distroml.model.commands import CommitCheckpoint, Entry, Outcome, SubmitJob
from distroml.model.commands.health import RecordAnomaly
from distroml.model.jobs.incidents import ANOMALIES, Remedy
from distroml.runtime.coordinator.traces.incidents import newly_closed

RECOVERY_BUCKETS_S = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)


class Tally(Collector):
    """A Prometheus collector that counts the failures, anomalies, commits and recoveries in applied log entries.

    Args:
        state: the replicated state as of the entry being applied.
        caught_up: false while a node that has just started applies its log again.
    """

    def __init__(self, state: Callable[[], ClusterState], caught_up: Callable[[], bool]) -> None:
        self._state, self._caught_up = state, caught_up
        self._seen = state()
        self._incidents = Counter(
            "distroml_incidents_total",
            "Failures of jobs that this node saw in the log since it started.",
            registry=None,
        )
        self._committed = Counter(
            "distroml_checkpoints_committed_total",
            "Commits of checkpoints that this node saw in the log since it started.",
            registry=None,
        )
        self._recoveries = Histogram(
            "distroml_recovery_duration_seconds",
            "Duration of recoveries completed since this node started, by phase; 'total' covers all phases.",
            ("phase",),
            buckets=RECOVERY_BUCKETS_S,
            registry=None,
        )
        self._anomalies = _by_kind("anomalies", "Anomalies found by health checks")
        self._rollbacks = _by_kind("rollbacks", "Rollbacks")
        self._undone = _by_kind("rolled_back_steps", "Steps rolled back")

    def applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Count the effects of an applied log entry. This is a replica listener.

        ``entry`` is None when a Raft snapshot replaced the state; nothing is counted then.
        """
        before, self._seen = self._seen, self._state()
        if entry is None or type(entry.command) is SubmitJob or not self._caught_up():
            return
        job = self._seen.jobs.get(outcome.job_id or "")
        if job is None:
            return
        previous = before.jobs.get(job.job_id)
        self._incidents.inc(job.incident_count - (previous.incident_count if previous else 0))
        if isinstance(entry.command, CommitCheckpoint):
            self._committed.inc(sum(event.type == "checkpoint" for event in events))
        elif isinstance(entry.command, RecordAnomaly) and any(e.type == "anomaly" for e in events):
            self._count_anomaly(entry.command, job)
        for incident in newly_closed(previous, job):
            if incident.first_step_at is not None:
                for phase, took_ms in incident.phases_ms.items():
                    self._recoveries.labels(phase).observe(took_ms / 1000)

    def _count_anomaly(self, command: RecordAnomaly, job: Job) -> None:
        kind = command.anomaly.kind.value
        self._anomalies.labels(kind).inc()
        if command.anomaly.remedy is Remedy.ROLL_BACK:
            self._rollbacks.labels(kind).inc()
            self._undone.labels(kind).inc(max(0, command.highest_step - job.highest_step))

    def collect(self) -> Iterator[Metric]:
        by_kind = (self._anomalies, self._rollbacks, self._undone)
        for collector in (self._incidents, self._committed, self._recoveries, *by_kind):
            yield from collector.collect()


def _by_kind(name: str, what: str) -> Counter:
    """Create a counter labeled by anomaly type. Series start at 0, since ``increase()`` ignores a first sample."""
    counter = Counter(
        f"distroml_{name}_total", f"{what} since this node started.", ("kind",), registry=None
    )
    for kind in sorted(ANOMALIES):
        counter.labels(kind.value)
    return counter
