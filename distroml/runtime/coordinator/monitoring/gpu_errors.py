"""Who pays for a device error: nobody if the GPU is quarantined, otherwise the job. Pure.

The incident is recorded as the GPU's and settled once the probe is over. All of it follows from the replicated state, so a new
leader goes on where the last one stopped.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from distroml.model import Incident, Job, Node
from distroml.model.commands.gpu_health import SettleGpuError
from distroml.model.jobs.incidents import SuspectedGpu, would_strike
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.node import find_gpu

PROBE_WAIT_S: Final = 900.0
"""How long an incident waits for a probe, as when its node is down."""
MAX_UNSETTLED: Final = 2
"""A job with so many unsettled incidents gets no further GPU: its errors may come faster than probes clear them."""


def settlement(job: Job, nodes: Mapping[str, Node], wall_s: float) -> SettleGpuError | None:
    """The verdict on the oldest incident of a job that can be settled now."""
    for incident in job.incidents:
        if incident.awaits_probe and (verdict := _verdict(incident, nodes, wall_s)):
            is_fault, reason = verdict
            return SettleGpuError(
                job_id=job.job_id, incident=incident.number, is_fault=is_fault, reason=reason
            )
    return None


def _verdict(
    incident: Incident, nodes: Mapping[str, Node], wall_s: float
) -> tuple[bool, str] | None:
    found = [(one, find_gpu(nodes, one.node, one.uuid)) for one in incident.cause.gpus]
    for one, gpu in found:
        if one.node in nodes and (gpu is None or gpu.missing):
            return True, f"{named(one)} is gone, so this costs no restart"
        if gpu is not None and gpu.state is GpuState.QUARANTINED:
            return True, f"{named(one)} is quarantined ({gpu.reason}), so this costs no restart"
    for one, gpu in found:
        if gpu is not None and gpu.state is GpuState.SUSPECT:
            if wall_s - incident.decided_at < PROBE_WAIT_S:
                return None
            return False, f"{named(one)} was not probed within {PROBE_WAIT_S:.0f} s"
    one, gpu = found[0]
    if gpu is None:
        return False, f"{named(one)} was not probed, since its node was removed"
    return False, f"{named(one)} stays in use ({gpu.reason})"


def awaited_probe(job: Job) -> str:
    """Why a recovering job may not restart yet; empty if it may.

    Its last restart must not be taken on credit: a script with ``max_restarts: 0`` may be one that must not run twice.
    """
    unsettled = [one for one in job.incidents if one.awaits_probe]
    at_stake = sum(would_strike(one, job.incidents) for one in unsettled)
    if not unsettled:
        return "it has no restart left" if is_out_of_restarts(job) else ""
    probed = f"{named(unsettled[0].cause.gpus[0])} is being probed"
    if job.strikes + at_stake > job.spec.max_restarts:
        return f"{probed}; it restarts only if that is at fault, since it has no restart left"
    return probed if len(unsettled) >= MAX_UNSETTLED else ""


def is_out_of_restarts(job: Job) -> bool:
    """Whether a settlement has taken it beyond ``max_restarts``; any other failure ends the run before that."""
    return job.strikes > job.spec.max_restarts and any(one.cause.gpus for one in job.incidents)


def named(gpu: SuspectedGpu) -> str:
    """Such as ``GPU 3 of node b``."""
    return f"GPU {gpu.index} of node {gpu.node}"
