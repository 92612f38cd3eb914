"""Handlers that mark GPUs suspect, quarantine or clear them, and attribute errors to GPU or job.

Quarantine limits are enforced here and not on the reporting nodes, because only the log sees all requests in one order.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from distroml.consensus.accounting.timesheets import with_node_failure
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    new_event,
    with_reason,
)
from distroml.consensus.state import ClusterState
from distroml.model import GONE, FailureKind
from distroml.model.commands.gpu_health import Finding, ReportGpu, SettleGpuError
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.incidents import SuspectedGpu, would_strike
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import Gpu, GpuState
from distroml.model.nodes.node import find_gpu

ONE_IN: Final = 3
"""The quarantine limit: at most 1/ONE_IN of the cluster's GPUs, rounded up."""
PER_JOB: Final = 8
"""The most GPUs quarantined for one job within ``PER_JOB_S``; enough for a whole host to fail."""
PER_JOB_S: Final = 86_400.0
_DEVICE_ERROR: Final = "a worker failed with a device error"
"""A generic reason that replaces the job's error message, since all projects see a GPU's reason."""


def with_suspects(
    change: Change, context: Context, job_id: str, suspects: Iterable[SuspectedGpu]
) -> Change:
    """Mark the GPUs of a job's failed workers as suspect, so that they are unused until probed."""
    for suspect in suspects:
        if gpu := find_gpu(change.state.nodes, suspect.node, suspect.uuid):
            change = suspected(change, context, suspect.node, gpu, job_id)
    return change


def with_quarantine(
    change: Change, context: Context, node: str, gpu: Gpu, job_id: str, reason: str
) -> Change | None:
    """Quarantine a GPU without probing it, or return None if a limit forbids that.

    A probe would be unlikely to reproduce a rare error.
    """
    if gpu.state is GpuState.QUARANTINED:
        return change
    if _limit_reached(change.state, job_id, context.at):
        return None
    quarantined = replace(gpu, state=GpuState.QUARANTINED, reason=reason, job_id=job_id)
    return _with_gpu(change, context, node, quarantined)


def suspected(
    change: Change, context: Context, node: str, gpu: Gpu, job_id: str, why: str = _DEVICE_ERROR
) -> Change:
    """Mark a healthy GPU as suspect, which takes it out of use until its node has tested it."""
    if gpu.state is not GpuState.HEALTHY:
        return change
    reason = f"{why}; it is being probed"
    suspect = replace(gpu, state=GpuState.SUSPECT, reason=reason, job_id=job_id)
    return _with_gpu(change, context, node, suspect)


def _report(state: ClusterState, context: Context, command: ReportGpu) -> Change:
    node, finding, change = command.node, command.finding, Change(state)
    gpu = find_gpu(state.nodes, node, command.uuid)
    if gpu is None:
        raise Refused("not-found", f"Node '{node}' has no GPU '{command.uuid}'.")
    if finding is Finding.SUSPECT:
        is_from_driver = state.level >= Feature.EXCLUSIONS and not command.job_id
        why = command.reason if is_from_driver else _DEVICE_ERROR
        return suspected(change, context, node, gpu, command.job_id or "", why)
    is_probed = gpu.state is GpuState.SUSPECT and gpu.changed_at == command.suspect_since
    if not is_probed and (command.suspect_since is not None or finding is Finding.CLEARED):
        raise Refused("conflict", f"GPU {gpu.device.index} has changed since its probe began")
    if gpu.state is GpuState.QUARANTINED:
        return change
    if finding is Finding.CLEARED:
        cleared = replace(gpu, state=GpuState.HEALTHY, reason=command.reason, job_id="")
        return _with_gpu(change, context, node, cleared)
    user = state.gpus_used().get((node, gpu.uuid), "")
    job_id = gpu.job_id if gpu.state is GpuState.SUSPECT else user
    # The limits preserve capacity, which a missing GPU does not provide anyway.
    limit = "" if finding is Finding.LOST else _limit_reached(state, job_id, context.at)
    if not limit:
        quarantined = replace(gpu, state=GpuState.QUARANTINED, reason=command.reason, job_id=job_id)
        return _with_gpu(change, context, node, quarantined)
    reason = f"{command.reason}; not quarantined, since {limit}"
    if not is_probed and gpu.state is GpuState.SUSPECT:  # it stays suspect until its probe finishes
        return _announced(change, context, node, replace(gpu, reason=reason))
    if gpu.reason == reason:
        return change
    spared = replace(gpu, state=GpuState.HEALTHY, reason=reason, job_id="")
    return _with_gpu(change, context, node, spared)


def _limit_reached(state: ClusterState, job_id: str, now: float) -> str:
    """Describe the limit that forbids another quarantine, or return "" if there is none.

    Drained GPUs do not count, because an operator has already seen them.
    """
    nodes = (node for node in state.nodes.values() if node.status not in GONE)
    gpus = [gpu for node in nodes for gpu in node.gpus or () if not (gpu.drained or gpu.missing)]
    quarantined = [gpu for gpu in gpus if gpu.state is GpuState.QUARANTINED]
    lift = "drain or repair those to lift the limit"
    if quarantined and len(quarantined) * ONE_IN >= len(gpus):
        return (
            f"the limit of {len(quarantined)} of the cluster's {len(gpus)} GPUs is reached; {lift}"
        )
    caused_by_job = [
        gpu for gpu in quarantined if gpu.job_id == job_id and now - gpu.changed_at < PER_JOB_S
    ]
    if job_id and len(caused_by_job) >= PER_JOB:
        return f"the limit of {PER_JOB} GPUs a day under one job is reached; {lift}"
    return ""


def _with_gpu(change: Change, context: Context, name: str, gpu: Gpu) -> Change:
    node, gpu = change.state.nodes[name], replace(gpu, changed_at=context.at)
    gpus = tuple(gpu if other.uuid == gpu.uuid else other for other in node.gpus or ())
    state = replace(change.state, nodes={**change.state.nodes, name: replace(node, gpus=gpus)})
    return _announced(replace(change, state=state), context, name, gpu)


def _announced(change: Change, context: Context, name: str, gpu: Gpu) -> Change:
    status = change.state.nodes[name].status.value
    reason = f"GPU {gpu.device.index} is {gpu.state}: {gpu.reason}"
    event = new_event(context, "node", node=name, status=status, reason=reason)
    return replace(change, events=(*change.events, event))


def _settle(state: ClusterState, context: Context, command: SettleGpuError) -> Change:
    """Attribute a device error to the GPU or to the job, once the probe's result is known."""
    job = find_job(state, command.job_id)
    incident = next(
        (candidate for candidate in job.incidents if candidate.number == command.incident), None
    )
    if job.terminal or incident is None or not incident.awaits_probe:
        raise Refused("wrong-status", f"incident {command.incident} awaits no probe")
    is_error = not command.is_fault and incident.cause.code is not CauseCode.SPOILED
    kind = FailureKind.GPU if command.is_fault else FailureKind.STATE_GONE
    kind = FailureKind.ERROR if is_error else kind
    settled = replace(
        incident,
        cause=replace(incident.cause, kind=kind, gpu_finding=command.reason),
        reason=f"{incident.reason}; {command.reason}",
    )
    incidents = tuple(settled if other is incident else other for other in job.incidents)
    if is_error:
        state = with_node_failure(state, settled.cause)
        job = replace(job, restarts=job.restarts + 1)
        if would_strike(incident, job.incidents):
            first = job.first_strike or settled.reason
            job = replace(job, strikes=job.strikes + 1, first_strike=first)
    reason = f"generation {incident.generation}: {command.reason}"
    return with_reason(state, job, context, reason, incidents=incidents)


HANDLERS: Final[Handlers] = {ReportGpu: _report, SettleGpuError: _settle}
