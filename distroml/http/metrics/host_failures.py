"""The Prometheus metric of hosts that are excluded from placement after failures."""

from __future__ import annotations

from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.consensus.state import ClusterState


def set_aside(state: ClusterState) -> Metric:
    """Return a gauge of whether each node is excluded after failures in any project."""
    gauge = GaugeMetricFamily(
        "distroml_node_set_aside",
        "1 if the node is excluded for some jobs, after several failed or got wrong results on it.",
        labels=("node",),
    )
    for name, node in sorted(state.nodes.items()):
        failures = node.failures
        is_aside = bool(failures.exclusions or failures.aside_for or failures.faulty_for)
        gauge.add_metric((name,), float(is_aside))
    return gauge
