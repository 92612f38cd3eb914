"""Attribution of device errors: they cost the job a restart unless the GPU proves faulty. Pure.

An incident is first recorded as a GPU failure, and settled once the GPU has been probed. Everything derives from the
replicated state, so a new leader continues where the last one stopped.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Final

from distroml.model import GONE, FailureKind, Generation, Incident, Job, Node
from distroml.model.commands.gpu_health import SettleGpuError
from distroml.model.jobs.incidents import SuspectedGpu, would_strike
from distroml.model.nodes.gpus import MAX_GPUS, Gpu, GpuState
from distroml.model.nodes.node import find_gpu

PROBE_WAIT_S: Final = 900.0
"""How long an incident waits for a probe, as when its node is down."""
HOST_PROBE_WAIT_S: Final = 300.0
"""How long a script that would use the same GPUs again waits for their probes."""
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


def awaited_host_probe(job: Job, nodes: Mapping[str, Node], wall_s: float) -> str:
    """Return why a script without assigned GPUs must wait for the probes of a host, or an empty string.

    Such a script cannot be kept off a suspect GPU, and the result decides whether a spare replaces the host.
    """
    last = job.incidents[-1] if job.incidents and _chooses_gpus(job) else None
    if last is None or not last.awaits_probe or wall_s - last.decided_at >= HOST_PROBE_WAIT_S:
        return ""
    node = nodes.get(last.cause.gpus[0].node)
    is_up = node is not None and node.status not in GONE
    return f"the GPUs of node {last.cause.gpus[0].node} are being probed" if is_up else ""


def host_suspects(
    generation: Generation, nodes: Mapping[str, Node], failed: Sequence[str], known: Container[str]
) -> tuple[SuspectedGpu, ...]:
    """Return the GPUs that may have ended a generation whose ranks were assigned none.

    These are the GPUs that the driver condemned while it ran, since a lost GPU may show as any error on any rank.
    Otherwise they are all GPUs of the first host with a device error.

    Args:
        failed: the hosts with a device error, earliest first.
        known: the hosts that are known to be faulty.
    """
    hosts = dict.fromkeys(member.node for member in generation.members)
    gpus = [
        (name, gpu)
        for name in hosts
        if name in nodes and name not in known
        for gpu in nodes[name].gpus or ()
    ]
    suspects = [
        (name, gpu)
        for name, gpu in gpus
        if _is_faulty(gpu) and gpu.changed_at >= generation.formed_at
    ] or [(name, gpu) for name, gpu in gpus if name in failed[:1]]
    return tuple(
        SuspectedGpu(node=name, uuid=gpu.uuid, index=gpu.device.index)
        for name, gpu in suspects[:MAX_GPUS]
    )


def faulty_hosts(job: Job, nodes: Mapping[str, Node]) -> dict[str, str]:
    """Return the hosts on which a script without assigned GPUs has met a faulty one, with the findings."""
    return {
        suspect.node: f"{named(suspect)} is {'gone' if gpu.missing else 'quarantined'}"
        for incident in (job.incidents if _chooses_gpus(job) else ())
        if incident.cause.kind is FailureKind.GPU
        for suspect in incident.cause.gpus
        if (gpu := find_gpu(nodes, suspect.node, suspect.uuid)) and _is_faulty(gpu)
    }


def _chooses_gpus(job: Job) -> bool:
    return job.spec.script is not None and not job.spec.is_given_gpus


def _is_faulty(gpu: Gpu) -> bool:
    return gpu.missing or gpu.state is GpuState.QUARANTINED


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
