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
            "Events on the links with other nodes.",
            parts.links.counters,
        ),
        (
            "raft_loop_total",
            "event",
            "Turns of consensus, frames refused, snapshots of the state that could not be taken.",
            parts.raft.counters,
        ),
        (
            "refused_entries_total",
            "reason",
            "Entries of the log without effect, by reason.",
            parts.replica.state.refused,
        ),
        (
            "barrier_events_total",
            "event",
            "Arrivals, releases, repeats and refusals at barriers of workers.",
            parts.barriers.counters,
        ),
        (
            "decisions_total",
            "command",
            "Decisions that this node proposed while it led.",
            parts.coordinator.decisions,
        ),
        (
            "checkpoint_directories_total",
            "event",
            "Directories of checkpoints that this node deleted, or could not.",
            parts.collector.counts,
        ),
        (
            "checkpoint_copies_total",
            "event",
            "Files of the store 'local': copies that others accepted, refused or did not confirm in time; "
            "fetched, repaired and restored ones.",
            parts.copies.counts,
        ),
        (
            "checkpoint_copy_bytes_total",
            "direction",
            "Bytes of checkpoint files that went to other nodes or came from them.",
            parts.copies.bytes_moved,
        ),
        (
            "history_replication_total",
            "event",
            "Records of history exchanged with other nodes.",
            dataclasses.asdict(parts.replicator.counts),
        ),
        (
            "webhook_attempts_total",
            "result",
            "Notifications that this node tried to deliver.",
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
        "Notifications that are not delivered yet.",
    )
    yield _counter(
        "cluster_level",
        parts.replica.state.level,
        "The level that all nodes support; see 'distroml upgrade'.",
    )
    yield _counter(
        "state_differs",
        len(parts.agreement.comparison.differing),
        "Nodes whose replicated state is not the same as this node's: a defect, see its log.",
    )
    yield _counter(
        "history_dropped_total",
        parts.writer.dropped,
        "Metrics and log lines of local workers that history could not store.",
    )
    yield _counter(
        "history_bytes", parts.history.size_bytes, "Size of history on this node's disk."
    )
    yield _counter(
        "history_unconfirmed",
        parts.replicator.awaits_confirmation,
        "1 while this learner of a large cluster holds history that a majority of the voters has not confirmed.",
    )
    yield _counter(
        "reports_refused_total",
        parts.observations.refused,
        "Reports of other nodes that could not be read or were not their own.",
    )
    yield _counter(
        "reports_failed_total",
        parts.reporter.failures,
        "Reports of this node that could not be made or sent.",
    )
    yield _counter(
        "proposals_dropped_total",
        parts.proposer.forwarded_dropped,
        "Entries of other nodes that this one could not accept; they are retried.",
    )
    yield _counter(
        "proposals_unreadable_total",
        parts.proposer.forwarded_unreadable,
        "Entries of other nodes that this leader could not read, perhaps of a newer version, and refused.",
    )


def _blob_counters(parts: Parts) -> Iterable[Counter]:
    blobs, state = parts.blobs, parts.replica.state
    for direction in ("sent", "received"):
        yield _counter(
            "blob_copy_bytes_total",
            blobs.exchange.counts[f"{direction}_bytes"],
            "Bytes of code and of scripts' files that went to other nodes or came from them.",
            {"direction": direction},
        )
    yield _counter(
        "blobs_deleted_total", blobs.collector.deleted, "Blobs that no job needed any more."
    )
    yield _counter(
        "only_copy_bytes",
        sum(loose.directory.size_bytes for loose in only_copies(state, parts.config.name).values()),
        "Size of the loose files that would be lost with this node.",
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
        "Code and folders with a file that no node had at the leader's last check.",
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
            "Failed requests for datasets: the store was unavailable or refused, or a file has changed.",
            chunks.sources.errors,
        ),
    ):
        for key, value in dict(values).items():
            yield _counter(name, value, about, {label: key})
    yield _counter(
        "data_sent_bytes_total",
        chunks.peers.exchange.counts["sent_bytes"],
        "Bytes of datasets that went to other nodes.",
    )
    yield _counter("data_cache_bytes", chunks.cache.size_bytes, "Size of the dataset cache.")
    yield _counter(
        "data_cache_budget_bytes", chunks.cache.budget_bytes, "Size limit of the dataset cache."
    )


def _counter(name: str, value: float, about: str, labels: dict[str, str] | None = None) -> Counter:
    return Counter(name=f"distroml_{name}", value=float(value), help=about, labels=labels or {})


def _archive_counters(archiver: Archiver) -> Iterable[Counter]:
    for name, value, meaning in (
        ("up", archiver.up, "1 if this node can use the database."),
        ("lag_seconds", archiver.lag_s, "Age of the oldest change that is not written."),
        ("pending_runs", len(archiver.pending), "Runs with changes that are not written."),
        (
            "outbox_bytes",
            archiver.outbox.size_bytes,
            "Size on disk of the changes that are not written.",
        ),
        ("points_total", archiver.points, "Values of metrics that this node wrote."),
    ):
        yield Counter(name=f"archive_{name}", value=float(value), help=meaning)
    for name, counts, meaning in (
        ("errors_total", archiver.errors, "Failures of the database, or with one run."),
        ("dropped_total", archiver.losses.counts, "What this node will never write."),
    ):
        for kind, count in dict(counts).items():
            labels = {"kind": kind}
            yield Counter(name=f"archive_{name}", value=count, help=meaning, labels=labels)
