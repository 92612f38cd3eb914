"""API representations of a node's details and load history."""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.common.text.shortening import shortened
from distroml.consensus.accounting.inventory import only_copies
from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode, RaftView
from distroml.http.views.cluster import ClusterWorker, NodeView, node_view, worker_list
from distroml.http.views.diagnosis import Diagnosis, Finding
from distroml.http.views.gpus import GpuNodeView, GpuView, gpu_list
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model import FailureKind, Incident, Job
from distroml.model.accounts import Caller
from distroml.model.nodes.gpus import Gpu
from distroml.model.reports import Condition, DiskFact
from distroml.runtime.coordinator.monitoring.load_history import GpuLoad, Load
from distroml.security.renewal import TITLES, expiry

MAX_INCIDENTS: Final = 50
MAX_REASON_BYTES: Final = 400
GAP_INTERVALS: Final = 2.5
"""The distance between samples, in sampling intervals, beyond which the history shows a gap."""


class CertificateView(Struct, frozen=True, kw_only=True):
    """A certificate that a node uses."""

    use: Annotated[str, Meta(description="purpose: api, links or links_ca")]
    title: str
    expires_at: Timestamp
    ends_soon: Annotated[
        bool, Meta(description="whether the certificate has expired or expires within 14 days")
    ]


class NodeIncident(Struct, frozen=True, kw_only=True):
    """A job failure that originated on a node."""

    job_id: str
    job_name: str
    project: str
    number: Annotated[int, Meta(description="number of the incident within its job")]
    kind: FailureKind
    rank: int | None
    reason: str
    observed_at: Timestamp
    steps_lost: int | None


class NodeDetail(Struct, frozen=True, kw_only=True):
    """The details of one node. Measured values come from its latest report, whose age is ``node.heartbeat_age_s``."""

    node: NodeView
    disks: list[DiskFact]
    gpus: list[GpuView]
    driver: Annotated[
        GpuNodeView | None,
        Meta(description="GPU driver details; null if the node has not looked for GPUs"),
    ]
    workers: list[ClusterWorker]
    incidents: Annotated[
        list[NodeIncident],
        Meta(
            description=f"up to {MAX_INCIDENTS} retained incidents of the caller's jobs, newest first"
        ),
    ]
    incident_count: Annotated[int, Meta(description="number of incidents, including unlisted ones")]
    certificates: Annotated[
        list[CertificateView] | None,
        Meta(description="the node's certificates; null unless the caller is a cluster admin"),
    ]
    findings: Annotated[
        list[Finding] | None,
        Meta(description="diagnosis findings; null unless the caller is a cluster admin"),
    ]


_Percents = Annotated[list[float | None], Meta(description="percentages; null where not reported")]


class GpuHistory(Struct, frozen=True, kw_only=True):
    """The load of one GPU at each time in its node's history. Values that the driver did not report are null."""

    uuid: str
    index: int
    utilization_percent: list[float | None]
    memory_used_bytes: Annotated[
        list[int | None], Meta(description="memory in use, to three significant digits")
    ]


class NodeHistory(Struct, frozen=True, kw_only=True):
    """A node's load as parallel arrays, oldest first. A point whose values are all null marks a gap in reports."""

    node: str
    recorded_by: Annotated[
        str, Meta(description="the responding node, which holds this history in memory")
    ]
    recorded_since: Annotated[Timestamp, Meta(description="when the recording node started")]
    interval_s: float
    at: Annotated[list[float], Meta(description="sample times in Unix seconds")]
    cpu_percent: _Percents
    memory_percent: _Percents
    disk_percent: Annotated[
        list[float | None], Meta(description="usage of the node's fullest disk")
    ]
    slots_used: Annotated[list[float | None], Meta(description="active ranks of all projects")]
    gpus: list[GpuHistory] = []


def node_detail(
    name: str,
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    raft: RaftView,
    *,
    self_name: str,
    caller: Caller,
    now: float,
    found: Diagnosis | None,
) -> NodeDetail:
    """Build the detailed view of a registered node. ``found`` is the diagnosis, if the caller may see it."""
    node = state.nodes[name]
    used, loose = state.slots_used().get(name, 0), list(only_copies(state, name).values())
    view = node_view(
        node, observed, raft, self_name, caller, used, now, state=state, only_copies=loose
    )
    observations = {name: observed[name]} if view.heartbeat_age_s is not None else {}
    condition = (observations[name].report.condition if observations else None) or Condition()
    gpus = gpu_list(state, observations, only=name)
    incidents = [
        (job, incident)
        for job in state.jobs.values()
        for incident in job.all_incidents
        if incident.cause.node == name
    ]
    newest = heapq.nlargest(MAX_INCIDENTS, incidents, key=lambda pair: pair[1].observed_at)
    return NodeDetail(
        node=view,
        disks=list(condition.disks),
        gpus=gpus.gpus,
        driver=next(iter(gpus.nodes), None),
        workers=worker_list(state, observations).workers,
        incidents=[_incident(job, incident) for job, incident in newest],
        incident_count=len(incidents),
        certificates=_certificates(condition, now) if found else None,
        findings=[
            finding
            for findings in found.checks.values()
            for finding in findings
            if finding.node == name
        ]
        if found
        else None,
    )


def _certificates(condition: Condition, now: float) -> list[CertificateView]:
    return [
        CertificateView(
            use=credential.use,
            title=TITLES[credential.use],
            expires_at=timestamp(credential.expires_at),
            ends_soon=bool(expiry(credential, now)),
        )
        for credential in condition.credentials
        if credential.expires_at is not None
    ]


def _incident(job: Job, incident: Incident) -> NodeIncident:
    return NodeIncident(
        job_id=job.job_id,
        job_name=job.name,
        project=job.project,
        number=incident.number,
        kind=incident.cause.kind,
        rank=incident.cause.rank,
        reason=shortened(incident.reason, MAX_REASON_BYTES),
        observed_at=timestamp(incident.observed_at),
        steps_lost=incident.steps_lost,
    )


def node_history(
    name: str,
    loads: Sequence[Load],
    *,
    gpus: Sequence[Gpu],
    interval_s: float,
    recorded_by: str,
    began_s: float,
    zero: float,
) -> NodeHistory:
    """Convert a node's load samples to their API representation, marking gaps with null points.

    ``zero`` is the Unix time at which the monotonic clock of ``loads`` and ``began_s`` read 0.
    """
    points: list[Load] = []
    for load in loads:
        if points and load.at_s - points[-1].at_s > GAP_INTERVALS * interval_s:
            points.append(
                Load(points[-1].at_s + interval_s, math.nan, math.nan, math.nan, math.nan)
            )
        points.append(load)
    return NodeHistory(
        node=name,
        recorded_by=recorded_by,
        recorded_since=timestamp(zero + began_s),
        interval_s=interval_s,
        at=[round(zero + point.at_s, 1) for point in points],
        cpu_percent=[_known(point.cpu_percent) for point in points],
        memory_percent=[_known(point.memory_percent) for point in points],
        disk_percent=[_known(point.disk_percent) for point in points],
        slots_used=[_known(point.ranks) for point in points],
        gpus=[_gpu_history(gpu, points) for gpu in gpus],
    )


def _gpu_history(gpu: Gpu, points: Sequence[Load]) -> GpuHistory:
    loads = [point.gpus.get(gpu.uuid) or GpuLoad() for point in points]
    return GpuHistory(
        uuid=gpu.uuid,
        index=gpu.device.index,
        utilization_percent=[_known(load.utilization_percent) for load in loads],
        memory_used_bytes=[
            None if math.isnan(load.memory_gib) else round(load.memory_gib * 2**30)
            for load in loads
        ],
    )


def _known(value: float) -> float | None:
    return None if math.isnan(value) else round(value, 1)
