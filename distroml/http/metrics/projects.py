"""Prometheus metrics of the usage and quotas of projects."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import asdict
from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.http.views.projects import project_view
from distroml.model import Job
from distroml.model.projects import Project

ProjectJobs = Sequence[tuple[Project, Sequence[Job]]]
"""Projects, each with all its jobs."""


def quota_metrics(
    projects: ProjectJobs, leftover_bytes: Counter[str], loose_bytes: Counter[str]
) -> Iterator[Metric]:
    """Yield gauges of each project's usage, quota and queued jobs, as ``distroml project ls`` shows them."""
    labels = ("project", "resource")
    used = GaugeMetricFamily(
        "distroml_project_usage", "Usage counted against a project's quota.", labels=labels
    )
    quota = GaugeMetricFamily(
        "distroml_project_quota", "A project's limit, if it has one.", labels=labels
    )
    queued = GaugeMetricFamily(
        "distroml_project_queued_jobs", "Jobs in the queue.", labels=("project",)
    )
    for project, jobs in projects:
        usage = project_view(
            project, jobs, leftover_bytes[project.name], loose_bytes[project.name]
        ).usage
        queued.add_metric((project.name,), usage.queued_jobs)
        for resource, limit in asdict(project.quota).items():
            used.add_metric((project.name, resource), getattr(usage, resource))
            if limit is not None:
                quota.add_metric((project.name, resource), limit)
    yield from (used, quota, queued)
