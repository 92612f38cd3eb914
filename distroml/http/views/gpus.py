"""API representations of GPUs, combining their replicated state, their jobs and their latest measurements."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.consensus.state import ClusterState
from distroml.http.services import ObservedNode
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model import GONE, Job, Node, NodeStatus
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import Gpu, GpuReadings, GpuSample, GpuState

MAX_REPORT_AGE_S: Final = 10.0
"""The age beyond which the GPU measurements in a node's report are ignored."""


class GpuView(Struct, frozen=True, kw_only=True):
    """A GPU or MIG instance. Measurements that the driver or the node does not report are null."""

    node: str
    index: Annotated[
        int, Meta(description="index in nvidia-smi; for a MIG instance, that of its parent GPU")
    ]
    uuid: str
    model: str
    memory_bytes: Annotated[
        int | None, Meta(description="total memory; null if the GPU shares host memory")
    ]
    mig: bool
    links: Annotated[list[int], Meta(description="indexes of the GPUs connected by NVLink")]
    state: GpuState
    drained: Annotated[
        bool, Meta(description="whether the GPU was drained by request, in any state")
    ]
    missing: Annotated[bool, Meta(description="whether the node no longer detects the GPU")]
    usable: Annotated[bool, Meta(description="whether the GPU and its node accept new workers")]
    reason: str
    changed_at: Timestamp
    in_use: Annotated[bool, Meta(description="whether a rank of any project uses the GPU")]
    job_id: Annotated[
        str | None,
        Meta(description="job that uses the GPU; null if none, or not visible to the caller"),
    ]
    job_name: str | None
    rank: int | None
    utilization_percent: int | None
    memory_used_bytes: int | None
    ecc_errors: Annotated[
        int | None, Meta(description="uncorrectable ECC errors since the last reset")
    ]
    recovery_action: Annotated[
        str, Meta(description="recovery action that the driver requests; empty if none")
    ]


class GpuNodeView(Struct, frozen=True, kw_only=True):
    """The driver of a node that has GPUs or has looked for them."""

    name: str
    status: NodeStatus
    driver_version: str | None
    cuda_version: Annotated[
        str | None, Meta(description="newest CUDA version that the driver supports")
    ]
    problem: Annotated[str, Meta(description="why the node's GPUs cannot be listed or measured")]
    misfit: Annotated[
        str, Meta(description="why the node's torch cannot use its GPUs, and how to fix that")
    ]


class GpuList(Struct, frozen=True):
    """All GPUs, sorted by node and index, and the GPU drivers of their nodes."""

    gpus: list[GpuView]
    nodes: list[GpuNodeView]


def gpu_list(
    state: ClusterState,
    observed: Mapping[str, ObservedNode],
    *,
    only: str | None = None,
    healthy: bool = True,
) -> GpuList:
    """List the cluster's GPUs, sorted by node and index.

    Args:
        only: list only the GPUs of the node with this name.
        healthy: if False, omit the GPUs that are usable and have no fault reported by the driver.
    """
    gpus: list[GpuView] = []
    nodes = []
    used = state.gpus_used() if any(node.gpus for node in state.nodes.values()) else {}
    for name, node in sorted(state.nodes.items()):
        if only not in (None, name):
            continue
        observation = _current(node, observed)
        readings = (observation.report.gpus if observation else None) or GpuReadings()
        faulty = {s.uuid for s in readings.samples if s.lost or s.ecc_errors or s.recovery_action}
        for gpu in node.gpus or ():
            if not healthy and gpu.is_usable and gpu.uuid not in faulty:
                continue
            user = used.get((name, gpu.uuid))
            job = state.jobs.get(user) if user else None
            gpus.append(_view(node, gpu, readings.sample(gpu.uuid), job, in_use=user is not None))
        problem = readings.problem or (_unlisted(state, node, observation) if observation else "")
        if node.gpus or readings.samples or problem:
            nodes.append(
                GpuNodeView(
                    name=name,
                    status=node.status,
                    driver_version=readings.driver_version or None,
                    cuda_version=readings.cuda_version or None,
                    problem=problem,
                    misfit=readings.misfit,
                )
            )
    return GpuList(gpus, nodes)


def _current(node: Node, observed: Mapping[str, ObservedNode]) -> ObservedNode | None:
    observation = observed.get(node.name)
    if observation is None or node.status in GONE or observation.age_s > MAX_REPORT_AGE_S:
        return None
    return observation if observation.report.incarnation >= node.incarnation else None


def _unlisted(state: ClusterState, node: Node, observation: ObservedNode) -> str:
    """Return why the scheduler cannot assign or monitor a node's GPUs, or an empty string."""
    report = observation.report
    has_gpus = report.inventory.gpus or any(not gpu.missing for gpu in node.gpus or ())
    if not has_gpus or not node.slots:
        return ""
    if state.level < Feature.GPU_ASSIGNMENT:
        return (
            f"its GPUs are assigned once the upgrade to level {Feature.GPU_ASSIGNMENT} is finished"
        )
    return "it finds no nvidia-smi on its PATH" if report.gpus is None and report.ready else ""


def _view(
    node: Node, gpu: Gpu, sample: GpuSample | None, job: Job | None, *, in_use: bool
) -> GpuView:
    device, sample = gpu.device, sample or GpuSample(uuid=gpu.uuid)
    return GpuView(
        node=node.name,
        index=device.index,
        uuid=device.uuid,
        model=device.model,
        memory_bytes=device.memory_bytes or None,
        mig=device.mig,
        links=list(device.links),
        state=gpu.state,
        drained=gpu.drained,
        missing=gpu.missing or sample.lost,
        usable=gpu.is_usable and node.status is NodeStatus.ALIVE,
        reason=gpu.reason,
        changed_at=timestamp(gpu.changed_at),
        in_use=in_use,
        job_id=job.job_id if job else None,
        job_name=job.name if job else None,
        rank=_rank_on(job, node.name, gpu.uuid) if job else None,
        utilization_percent=sample.utilization_percent,
        memory_used_bytes=sample.memory_used_bytes,
        ecc_errors=sample.ecc_errors,
        recovery_action=sample.recovery_action,
    )


def _rank_on(job: Job, node: str, uuid: str) -> int | None:
    """Return the job's rank on a GPU. During a planned change, the generation that still trains takes precedence."""
    for generation in filter(None, (job.outgoing, job.generation)):
        for member in generation.members:
            if member.node == node and generation.gpu_of(member) == uuid:
                return member.rank
    return None
