"""The metric of hosts that are set aside."""

from __future__ import annotations

from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.consensus.state import ClusterState


def set_aside(state: ClusterState) -> Metric:
    """Jobs of all projects contribute to it."""
    gauge = GaugeMetricFamily(
        "distroml_node_set_aside",
        "1 where jobs of one project or of all get no new ranks, since different ones failed there or got wrong results.",
        labels=("node",),
    )
    for name, node in sorted(state.nodes.items()):
        gauge.add_metric((name,), float(bool(node.failures.aside_for or node.failures.faulty_for)))
    return gauge
