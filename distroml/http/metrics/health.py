"""Prometheus metrics of anomalies (failures that crash nothing), read from the replicated state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from distroml.common import step_ranges
from distroml.common.text.shortening import shortened
from distroml.consensus.state import ClusterState
from distroml.http.metrics.jobs import JOB_LABELS, job_labels
from distroml.http.views.jobs import audits_everything, skipped_steps
from distroml.model import Job
from distroml.model.jobs.incidents import ANOMALIES

MAX_REASON_BYTES = 300


def node_marks(state: ClusterState, now: float) -> Metric:
    """Return a gauge of the unexpired anomalies attributed to each node, across all projects."""
    gauge = GaugeMetricFamily(
        "distroml_node_marks",
        "Unexpired anomalies attributed to a node. Absent if there are none.",
        labels=("node", "kind"),
    )
    for name, node in sorted(state.nodes.items()):
        for kind, count in Counter(mark.kind for mark in node.failures.marks_at(now)).items():
            gauge.add_metric((name, kind.value), count)
    return gauge


def anomaly_metrics(jobs: Sequence[Job]) -> Iterator[Metric]:
    """Yield the anomaly metrics of the given jobs. Most jobs never have an anomaly, and so have no series."""
    counts = CounterMetricFamily(
        "distroml_job_anomalies", "Anomalies found by health checks.", labels=(*JOB_LABELS, "kind")
    )
    newest = GaugeMetricFamily(
        "distroml_job_anomaly_timestamp_seconds",
        "Time of the latest anomaly of each kind, labeled with its node and reason.",
        labels=(*JOB_LABELS, "kind", "node", "reason"),
    )
    skipped, audits_all = (
        GaugeMetricFamily(f"distroml_job_{name}", help_, labels=JOB_LABELS)
        for name, help_ in (
            ("skipped_steps", "Steps whose batches are skipped."),
            ("audits_all", "1 while every step is recomputed because the job needs a faulty host."),
        )
    )
    for job in jobs:
        labels = job_labels(job)
        for kind, count in job.health.counts.items():
            counts.add_metric((*labels, kind.value), count)
        by_kind = {
            incident.cause.kind: incident
            for incident in job.all_incidents
            if incident.cause.kind in ANOMALIES
        }
        for kind, incident in by_kind.items():
            cause_labels = (
                kind.value,
                incident.cause.node or "",
                shortened(incident.reason, MAX_REASON_BYTES),
            )
            newest.add_metric((*labels, *cause_labels), incident.observed_at)
        if ranges := skipped_steps(job):
            skipped.add_metric(labels, step_ranges.count(ranges))
        if audits_everything(job):
            audits_all.add_metric(labels, 1.0)
    yield from (counts, newest, skipped, audits_all)
