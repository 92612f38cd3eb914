"""Metrics of consensus on this node, and of all registered nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from prometheus_client.core import GaugeMetricFamily, Metric

from distroml.http.services import Services
from distroml.model import GONE, NodeStatus
from distroml.model.reports import NodeReport
from distroml.security.renewal import TITLES


def node_metrics(services: Services) -> Iterator[Metric]:
    """Yield the Raft, status, load, disk and credential metrics of nodes, which members of any project may see."""
    yield from _raft(services)
    yield from _nodes(services)
    reports = _reports(services)
    yield from _load(reports)
    yield from _disks(reports)
    yield from _credentials(services)


def _raft(services: Services) -> Iterator[Metric]:
    raft = services.raft()
    gauges = {
        "raft_term": ("Raft term.", raft.term),
        "raft_is_leader": ("1 on the leader.", raft.leader == services.name),
        "raft_has_leader": ("1 if this node knows a leader.", raft.leader is not None),
        "raft_commit_index": ("Highest log index known to be committed.", raft.commit_index),
        "raft_applied_index": ("Highest log index applied on this node.", raft.applied_index),
        "raft_healthy": ("1 while consensus is healthy on this node.", raft.healthy),
    }
    for name, (help_, value) in gauges.items():
        yield GaugeMetricFamily(f"distroml_{name}", help_, value=float(value))
    info = GaugeMetricFamily(
        "distroml_node_info", "Name and version of this node.", labels=("node", "version")
    )
    info.add_metric((services.name, services.version), 1.0)
    yield info


def _nodes(services: Services) -> Iterator[Metric]:
    state = services.state()
    up = GaugeMetricFamily("distroml_node_up", "1 if the node is ALIVE.", labels=("node",))
    status = GaugeMetricFamily(
        "distroml_node_status", "1 for the node's current status.", labels=("node", "status")
    )
    age = GaugeMetricFamily(
        "distroml_node_heartbeat_age_seconds",
        "Age of the last heartbeat received.",
        labels=("node",),
    )
    slots = GaugeMetricFamily(
        "distroml_slots", "Worker slots of live nodes.", labels=("node", "state")
    )
    used = state.slots_used()
    observed = services.observed()
    for name, node in sorted(state.nodes.items()):
        alive = node.status is NodeStatus.ALIVE
        busy = used.get(name, 0)
        up.add_metric((name,), float(alive))
        status.add_metric((name, node.status.value), 1.0)
        slots.add_metric((name, "used"), float(busy))
        slots.add_metric((name, "free"), float(max(0, node.slots - busy) if alive else 0))
        if name in observed:
            age.add_metric((name,), observed[name].age_s)
    yield from (up, status, age, slots)


def _reports(services: Services) -> dict[str, NodeReport]:
    """Return the latest report of each node that is not ``GONE``, by node name."""
    observed = services.observed()
    nodes = sorted(services.state().nodes.items())
    return {
        name: observed[name].report
        for name, node in nodes
        if node.status not in GONE and name in observed
    }


def _load(reports: Mapping[str, NodeReport]) -> Iterator[Metric]:
    load, cpus, memory, limit = (
        GaugeMetricFamily(f"distroml_node_{name}", help_, labels=("node",))
        for name, help_ in (
            ("cpu_usage_ratio", "Fraction of the node's available CPU time in use."),
            ("cpus", "CPUs that the node may use."),
            ("memory_bytes", "Memory in use, by any process."),
            ("memory_limit_bytes", "Memory of the node's control group or machine."),
        )
    )
    for name, report in reports.items():
        load.add_metric((name,), report.cpu_percent / 100)
        memory.add_metric((name,), report.memory_bytes)
        if report.memory_limit_bytes:  # older nodes do not report their limits
            cpus.add_metric((name,), report.cpus)
            limit.add_metric((name,), report.memory_limit_bytes)
    yield from (load, cpus, memory, limit)


def _disks(reports: Mapping[str, NodeReport]) -> Iterator[Metric]:
    broken = GaugeMetricFamily(
        "distroml_node_broken", "1 if a disk or the log cannot be written.", labels=("node",)
    )
    size, free, inodes, free_inodes = (
        GaugeMetricFamily(f"distroml_node_disk_{name}", help_, labels=("node", "disk"))
        for name, help_ in (
            ("size_bytes", "Size of the file system of the data directory or the store."),
            ("free_bytes", "File system space available to the node's user."),
            ("inodes", "Total inodes of the file system, if that number is fixed."),
            ("free_inodes", "Free inodes of the file system."),
        )
    )
    for name, report in reports.items():
        broken.add_metric((name,), float(bool(report.broken)))
        for disk in report.condition.disks if report.condition else ():
            if disk.size_bytes:
                size.add_metric((name, disk.use), disk.size_bytes)
                free.add_metric((name, disk.use), disk.free_bytes)
            if disk.inodes:
                inodes.add_metric((name, disk.use), disk.inodes)
                free_inodes.add_metric((name, disk.use), disk.free_inodes)
    yield from (broken, size, free, inodes, free_inodes)


def _credentials(services: Services) -> Iterator[Metric]:
    """Yield metrics of this node's certificates and keys. The API certificate's expiry is a server metric."""
    report = services.newest_report(services.name)
    refused = GaugeMetricFamily(
        "distroml_credentials_refused",
        "1 while new certificate or key files are unusable and the previous ones remain in use.",
        labels=("use",),
    )
    for fact in report.condition.credentials if report and report.condition else ():
        refused.add_metric((fact.use,), float(bool(fact.refused)))
        if fact.use != "api" and fact.expires_at is not None:
            yield GaugeMetricFamily(
                f"distroml_{fact.use}_certificate_expiry_timestamp_seconds",
                f"When {TITLES[fact.use]} that is in use expires.",
                value=fact.expires_at,
            )
    yield refused
