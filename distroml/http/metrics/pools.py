"""Prometheus metrics of autoscaling: missing and idle slots, and the hosts of pools."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.consensus.handlers.pools import awaits_confirmation
from distroml.consensus.state import ClusterState
from distroml.model.nodes.pools import HostStatus
from distroml.runtime.coordinator.autoscaling.forecast import Forecast


def forecast_metrics(forecast: Forecast) -> Iterator[Metric]:
    """Yield gauges of missing slots, idle slots, and the slots of queued jobs that more hosts would not help."""
    missing = GaugeMetricFamily(
        "distroml_slots_missing",
        "Slots that jobs need beyond those free on running nodes.",
        labels=("selector", "gpus", "gpu_model", "outlook"),
    )
    for shortage in forecast.missing:
        labels = (
            shortage.selector,
            str(shortage.gpus).lower(),
            shortage.gpu_model,
            shortage.outlook.value,
        )
        missing.add_metric(labels, shortage.slots)
    idle = GaugeMetricFamily(
        "distroml_slots_idle",
        "Free slots that no waiting job will take.",
        labels=("pool", "gpu_model"),
    )
    for free in forecast.idle:
        idle.add_metric((free.pool, free.gpu_model), free.slots)
    held = GaugeMetricFamily(
        "distroml_slots_held",
        "Slots of queued jobs that could not start even with more hosts.",
        labels=("cause",),
    )
    for jobs in forecast.held:
        held.add_metric((jobs.cause,), jobs.slots)
    yield from (missing, idle, held)


def pool_metrics(state: ClusterState) -> Iterator[Metric]:
    """Yield gauges of each pool's hosts, limit and problems, as ``distroml pool ls`` shows them."""
    hosts = GaugeMetricFamily("distroml_pool_hosts", "Hosts of a pool.", labels=("pool", "status"))
    limit = GaugeMetricFamily(
        "distroml_pool_max_hosts", "Maximum number of hosts in a pool.", labels=("pool",)
    )
    failing = GaugeMetricFamily(
        "distroml_pool_failing",
        "1 if a pool's provider is failing, or its last requested hosts did not join.",
        labels=("pool",),
    )
    kept = GaugeMetricFamily(
        "distroml_pool_hosts_kept",
        "Hosts that a pool does not terminate, since they may have the only copy of files.",
        labels=("pool",),
    )
    unknown = GaugeMetricFamily(
        "distroml_pool_hosts_unknown",
        "Hosts that a pool's provider lists and the pool does not know, up to 32.",
        labels=("pool",),
    )
    suspended = GaugeMetricFamily(
        "distroml_pool_suspended",
        "1 while a pool waits for a restore to be confirmed.",
        labels=("pool",),
    )
    for name, pool in state.pools.items():
        counts = Counter(host.status for host in pool.hosts.values())
        for status in HostStatus:
            hosts.add_metric((name, status.value), counts[status])
        limit.add_metric((name,), pool.limits[1])
        failing.add_metric((name,), bool(pool.trouble or pool.failures))
        kept.add_metric((name,), sum(bool(host.only_copy) for host in pool.hosts.values()))
        unknown.add_metric((name,), len(pool.strays))
        suspended.add_metric((name,), awaits_confirmation(state, pool))
    yield from (hosts, limit, failing, kept, unknown, suspended)
