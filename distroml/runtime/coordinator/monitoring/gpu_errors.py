"""Attribution of device errors: they cost the job a restart unless the GPU proves faulty. Pure.

An incident is first recorded as a GPU failure, and settled once the GPU has been probed. Everything derives from the
replicated state, so a new leader continues where the last one stopped.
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
"""The number of unsettled incidents that blocks a restart, since errors may outpace the probes."""


def settlement(job: Job, nodes: Mapping[str, Node], wall_s: float) -> SettleGpuError | None:
    """Return the command that settles a job's oldest decidable GPU incident, or None."""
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
    suspects = [
        (suspect, find_gpu(nodes, suspect.node, suspect.uuid)) for suspect in incident.cause.gpus
    ]
    for suspect, gpu in suspects:
        if suspect.node in nodes and (gpu is None or gpu.missing):
            return True, f"{named(suspect)} is gone, so this costs no restart"
        if gpu is not None and gpu.state is GpuState.QUARANTINED:
            return True, f"{named(suspect)} is quarantined ({gpu.reason}), so this costs no restart"
    for suspect, gpu in suspects:
        if gpu is not None and gpu.state is GpuState.SUSPECT:
            if wall_s - incident.decided_at < PROBE_WAIT_S:
                return None
            return False, f"{named(suspect)} was not probed within {PROBE_WAIT_S:.0f} s"
    suspect, gpu = suspects[0]
    if gpu is None:
        return False, f"{named(suspect)} was not probed, since its node was removed"
    return False, f"{named(suspect)} stays in use ({gpu.reason})"


def awaited_probe(job: Job) -> str:
    """Return why a recovering job must wait for a GPU probe, or an empty string if it may restart.

    A job never restarts in the hope that the GPU was at fault if that could exceed its limit: a script with
    ``max_restarts: 0`` may be unsafe to run twice.
    """
    unsettled = [incident for incident in job.incidents if incident.awaits_probe]
    at_stake = sum(would_strike(incident, job.incidents) for incident in unsettled)
    if not unsettled:
        return "it has no restart left" if is_out_of_restarts(job) else ""
    probed = f"{named(unsettled[0].cause.gpus[0])} is being probed"
    if job.strikes + at_stake > job.spec.max_restarts:
        return f"{probed}; it restarts only if that is at fault, since it has no restart left"
    return probed if len(unsettled) >= MAX_UNSETTLED else ""


def is_out_of_restarts(job: Job) -> bool:
    """Return whether settling a GPU incident has pushed a job beyond ``max_restarts``.

    Any other failure ends the run before the limit is exceeded.
    """
    return job.strikes > job.spec.max_restarts and any(
        incident.cause.gpus for incident in job.incidents
    )


def named(gpu: SuspectedGpu) -> str:
    """Format a GPU as, for example, ``GPU 3 of node b``."""
    return f"GPU {gpu.index} of node {gpu.node}"
