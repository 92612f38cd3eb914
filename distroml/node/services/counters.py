"""Collects the counters and gauges of a node's components for ``/metrics``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from distroml.consensus.accounting.inventory import missing_handovers, only_copies
from distroml.http.services import Counter
from distroml.node.services.parts import Parts
from distroml.runtime.datasets.cache.server.service import ChunkService

if TYPE_CHECKING:
    from distroml.runtime.integrations.postgres.archiver import Archiver


def counters_of(parts: Parts) -> Iterable[Counter]:
    """Yield the current values of the counters and gauges of all components."""
    yield from _labelled(parts)
    yield from _plain(parts)
    yield from _blob_counters(parts)
    yield from _data_counters(parts.datasets.chunks)
    if parts.archive is not None and parts.archive.writes:
        yield from _archive_counters(parts.archive.archiver)


def _labelled(parts: Parts) -> Iterable[Counter]:
    labelled: tuple[tuple[str, str, str, Mapping[str, float]], ...] = (
        (
            "link_events_total",
            "event",
            "Events on the connections to other nodes, such as frames sent and received.",
            parts.links.counters,
        ),
        (
            "raft_loop_total",
            "event",
            "Raft loop events: iterations, pre-vote rounds, dropped or malformed frames, and failed snapshots.",
            parts.raft.counters,
        ),
        (
            "refused_entries_total",
            "reason",
            "Raft log entries that the state machine rejected, by reason.",
            parts.replica.state.refused,
        ),
        (
            "barrier_events_total",
            "event",
            "Arrivals, releases, and repeated or rejected requests at worker barriers.",
            parts.barriers.counters,
        ),
        (
            "decisions_total",
            "command",
            "Coordinator commands that this node proposed as the leader.",
            parts.coordinator.decisions,
        ),
        (
            "checkpoint_directories_total",
            "event",
            "Checkpoint directories that this node deleted or failed to delete.",
            parts.collector.counts,
        ),
        (
            "checkpoint_copies_total",
            "event",
            "Replication events of the checkpoint store 'local': copies that other nodes accepted, "
            "rejected or did not confirm in time, and files fetched, repaired or restored.",
            parts.copies.counts,
        ),
        (
            "checkpoint_copy_bytes_total",
            "direction",
            "Bytes of checkpoint files sent to or received from other nodes.",
            parts.copies.bytes_moved,
        ),
        (
            "history_replication_total",
            "event",
            "Events in the replication of job history between this node and others.",
            dataclasses.asdict(parts.replicator.counts),
        ),
        (
            "webhook_attempts_total",
            "result",
            "Webhook delivery attempts by this node, by result.",
            parts.notifier.counts,
        ),
    )
    for name, label, about, values in labelled:
        for key, value in dict(values).items():
            yield _counter(name, value, about, {label: key})


def _plain(parts: Parts) -> Iterable[Counter]:
    yield _counter(
        "checkpoint_copies_missing",
        parts.copies.upkeep.lacking,
        "Missing copies of committed checkpoints at the leader's last check; 0 on other nodes.",
    )
    yield _counter(
        "checkpoint_files_lost",
        parts.copies.upkeep.lost,
        "Files of committed checkpoints that no node had at the leader's last check.",
    )
    yield _counter(
        "webhooks_pending",
        parts.replica.state.notifications.pending_count,
        "Webhook notifications awaiting delivery.",
    )
    yield _counter(
        "cluster_level",
        parts.replica.state.level,
        "Feature level of the cluster, which all nodes support; see 'distroml upgrade'.",
    )
    yield _counter(
        "state_differs",
        len(parts.agreement.comparison.differing),
        "Nodes whose replicated state differs from this node's. Nonzero indicates a bug; see this node's log.",
    )
    yield _counter(
        "history_dropped_total",
        parts.writer.dropped,
        "Metrics and log lines of local workers that could not be stored in the job history.",
    )
    yield _counter(
        "history_bytes", parts.history.size_bytes, "Size of the job history on this node's disk."
    )
    yield _counter(
        "history_unconfirmed",
        parts.replicator.awaits_confirmation,
        "1 while this learner of a large cluster holds history that a majority of the voters has not confirmed.",
    )
    yield _counter(
        "reports_refused_total",
        parts.observations.refused,
        "Status reports from other nodes that were rejected as unreadable or not matching their sender.",
    )
    yield _counter(
        "reports_failed_total",
        parts.reporter.failures,
        "Status reports that this node failed to build or send.",
    )
    yield _counter(
        "proposals_dropped_total",
        parts.proposer.forwarded_dropped,
        "Proposals forwarded by other nodes that this node dropped; the senders retry them.",
    )
    yield _counter(
        "proposals_unreadable_total",
        parts.proposer.forwarded_unreadable,
        "Forwarded proposals that this leader rejected as undecodable; they may come from a newer version.",
    )


def _blob_counters(parts: Parts) -> Iterable[Counter]:
    blobs, state = parts.blobs, parts.replica.state
    for direction in ("sent", "received"):
        yield _counter(
            "blob_copy_bytes_total",
            blobs.exchange.counts[f"{direction}_bytes"],
            "Bytes of job code and script files sent to or received from other nodes.",
            {"direction": direction},
        )
    yield _counter(
        "blobs_deleted_total",
        blobs.collector.deleted,
        "Blobs that this node deleted because they were no longer needed.",
    )
    yield _counter(
        "only_copy_bytes",
        sum(loose.directory.size_bytes for loose in only_copies(state, parts.config.name).values()),
        "Size of the loose (uncommitted) files that exist only on this node.",
    )
    handovers = missing_handovers(state, parts.observations.report) if parts.raft.is_leader else 0
    yield _counter(
        "tree_copies_missing",
        blobs.upkeep.lacking + handovers,
        "Missing copies of code, folders and the loose files of drained nodes at the leader's last check; 0 on other nodes.",
    )
    yield _counter(
        "trees_lost",
        blobs.upkeep.lost,
        "Code trees and folders that contain a file that no node had at the leader's last check.",
    )


def _data_counters(chunks: ChunkService) -> Iterable[Counter]:
    for name, label, about, values in (
        (
            "data_bytes_total",
            "source",
            "Bytes of datasets in buckets that this node served, by source.",
            chunks.sources.bytes_by_source,
        ),
        (
            "data_cache_events_total",
            "event",
            "Chunks that were evicted from the dataset cache, were damaged there, or could not be written.",
            chunks.cache.counts,
        ),
        (
            "data_store_errors_total",
            "kind",
            "Failed dataset reads: the store was unavailable or denied the request, or a file had changed.",
            chunks.sources.errors,
        ),
    ):
        for key, value in dict(values).items():
            yield _counter(name, value, about, {label: key})
    yield _counter(
        "data_sent_bytes_total",
        chunks.peers.exchange.counts["sent_bytes"],
        "Bytes of datasets sent to other nodes.",
    )
    yield _counter("data_cache_bytes", chunks.cache.size_bytes, "Size of the dataset cache.")
    yield _counter(
        "data_cache_budget_bytes", chunks.cache.budget_bytes, "Size limit of the dataset cache."
    )


def _counter(name: str, value: float, about: str, labels: dict[str, str] | None = None) -> Counter:
    return Counter(name=f"distroml_{name}", value=float(value), help=about, labels=labels or {})


def _archive_counters(archiver: Archiver) -> Iterable[Counter]:
    for name, value, meaning in (
        ("up", archiver.up, "1 if this node can use the archive database, otherwise 0."),
        ("lag_seconds", archiver.lag_s, "Age of the oldest change not yet archived."),
        ("pending_runs", len(archiver.pending), "Runs with changes not yet archived."),
        (
            "outbox_bytes",
            archiver.outbox.size_bytes,
            "Size on disk of the changes not yet archived.",
        ),
        ("points_total", archiver.points, "Metric values that this node has archived."),
    ):
        yield Counter(name=f"archive_{name}", value=float(value), help=meaning)
    for name, counts, meaning in (
        (
            "errors_total",
            archiver.errors,
            "Archiving errors, affecting either the database or a single run.",
        ),
        (
            "dropped_total",
            archiver.losses.counts,
            "Items that this node dropped instead of archiving, by type.",
        ),
    ):
        for kind, count in dict(counts).items():
            labels = {"kind": kind}
            yield Counter(name=f"archive_{name}", value=count, help=meaning, labels=labels)
