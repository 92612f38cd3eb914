"""Detection of pool hosts that should be replaced. Pure."""

from __future__ import annotations

from distroml.model import Node
from distroml.model.accounts import ALL_PROJECTS
from distroml.model.nodes.gpus import Gpu, GpuState
from distroml.model.nodes.inventory import SCRIPTS_ONLY
from distroml.model.nodes.pools import HostStatus, Pool
from distroml.model.reports import NodeReport


def fault_in(report: NodeReport) -> str:
    """Return why a host cannot start workers, or an empty string.

    Missing torch counts as a fault unless the node is configured for scripts only.
    """
    lack = "" if report.unfit_for_adapters == SCRIPTS_ONLY else report.unfit_for_adapters
    return report.unfit or report.broken or lack


def defect_of(pool: Pool, node: Node, *, is_closed: bool = False) -> str:
    """Return why a running host should be replaced, or an empty string if it is healthy.

    Args:
        is_closed: whether the host reports that it is shutting down or cannot start workers.
    """
    if is_drained_by_request(pool, node):
        return "it was drained"
    if is_closed or ALL_PROJECTS in node.failures.aside_for:
        return "it cannot run jobs"
    if node.failures.faulty_for:
        return "it has given wrong results repeatedly"
    if node.failures.exclusions or node.failures.aside_for:
        return "it is set aside for some jobs"
    if pool.hosts[node.name].requested_index < pool.shaped_index:
        return "the pool has another shape now"
    if node.gpus is not None and healthy_gpu_count(node) < pool.settings.gpus:
        return f"it can use {healthy_gpu_count(node)} of {pool.settings.gpus} GPUs"
    return "a GPU is out of use" if any(map(is_out_of_use, node.gpus or ())) else ""


def is_drained_by_request(pool: Pool, node: Node) -> bool:
    """Return whether a host was drained by an operator rather than by its pool."""
    host = pool.hosts[node.name]
    return node.drained and (host.status is HostStatus.RUNNING or host.drained_by_request)


def is_out_of_use(gpu: Gpu) -> bool:
    """Return whether a GPU is unusable until an operator acts. A suspect GPU does not count."""
    return gpu.state is GpuState.QUARANTINED or gpu.drained or gpu.missing


def healthy_gpu_count(node: Node) -> int:
    """Count a node's GPUs that are not quarantined, drained or missing."""
    return sum(not is_out_of_use(gpu) for gpu in node.gpus or ())
