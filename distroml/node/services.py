"""What ``http`` sees of a node: ``NodeServices``, as ``http.services`` asks for it."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec import Struct

from distroml import __version__
from distroml.commands import AnyCommand, Outcome
from distroml.config.checked import NodeConfig
from distroml.consensus.comparison import Comparison
from distroml.consensus.peers import PeerLinks
from distroml.consensus.proposer import Proposer
from distroml.consensus.raft import RaftNode
from distroml.consensus.raft_types import NotLeader, RaftStatus
from distroml.consensus.replica import Replica
from distroml.consensus.state import ClusterState, digest_state
from distroml.errors import Conflict, NotFound, Unavailable
from distroml.host import open_files
from distroml.http.addresses import parse_proxies
from distroml.http.auth.authenticator import Authenticator
from distroml.http.crowd import fitting
from distroml.http.group_waits import GroupWaits
from distroml.http.job_events import JobEvents
from distroml.http.limits import HttpSettings
from distroml.http.services import Counter
from distroml.http.tally import Tally
from distroml.node.checkpoint_files import CheckpointFiles
from distroml.node.history_view import HistoryView
from distroml.node.job_files import JobFiles
from distroml.runtime.agent.barrier_wire import BarrierWire
from distroml.runtime.agent.history_sink import HistoryWriter
from distroml.runtime.agent.reporter import Reporter
from distroml.runtime.blobs.cluster import Blobs
from distroml.runtime.blobs.uploads import Uploads
from distroml.runtime.coordinator.collecting import Collector
from distroml.runtime.coordinator.loop import Coordinator
from distroml.runtime.coordinator.observations import Observations, ObservedNode
from distroml.runtime.history.copying import HistoryReplicator
from distroml.runtime.history.store import HistoryStore
from distroml.runtime.notifications.notifier import Notifier
from distroml.runtime.replicas.copies import Copies
from distroml.runtime.worker_groups.heartbeats import Heartbeats


class Parts(Struct, frozen=True, kw_only=True):
    """The parts of a node that the API reads from and writes through."""

    config: NodeConfig
    incarnation: int
    raft: RaftNode
    replica: Replica
    proposer: Proposer
    links: PeerLinks
    observations: Observations
    history: HistoryStore
    writer: HistoryWriter
    replicator: HistoryReplicator
    stopping: Callable[[], bool]
    warm: Callable[[], bool]
    """Whether workers can be started at once (true for a node without slots)."""
    coordinator: Coordinator
    collector: Collector
    files: CheckpointFiles
    copies: Copies
    blobs: Blobs
    reporter: Reporter
    barriers: BarrierWire
    heartbeats: Heartbeats
    comparison: Comparison
    notifier: Notifier


class NodeServices:
    """Implements ``http.services.Services`` over the parts of one node."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._started = time.monotonic()
        self._digesting = asyncio.Lock()
        self._digest = (-1, "")
        self.events = JobEvents(parts.replica.recent_events)
        self.tally = Tally(self.state, self.caught_up)
        self.history = HistoryView(parts.history, parts.replicator.caught_up)
        self.files = parts.files
        self.uploads = Uploads(parts.blobs)
        self.job_files = JobFiles(parts.blobs)
        chosen = parts.config.settings
        settings = HttpSettings(
            token_rate_per_s=chosen.token_rate_limit,
            address_rate_per_s=chosen.address_rate_limit
            if chosen.address_rate_limit >= 0
            else None,
            trusted_proxies=parse_proxies(chosen.trusted_proxies),
            allowed_hosts=parts.config.allowed_hosts,
            certificate=parts.config.certificate,
            oidc=parts.config.oidc,
        )
        self.settings = fitting(settings, open_files.limit())
        self.groups = GroupWaits(parts.replica, self.settings, parts.heartbeats.take)
        self.version = __version__
        verify_jwt = None
        if parts.config.oidc:
            from distroml.http.auth.oidc import OidcVerifier  # PyJWT is an extra

            verify_jwt = OidcVerifier(parts.config.oidc).verify
        self.authenticator = Authenticator(self, verify_jwt=verify_jwt)

    @property
    def name(self) -> str:
        return self._parts.config.name

    def state(self) -> ClusterState:
        return self._parts.replica.state

    async def state_digest(self) -> tuple[int, str]:
        """The state's digest, computed in a thread, one at a time, and cached for the same
        index."""
        async with self._digesting:
            state = self.state()
            if self._digest[0] != state.index:
                self._digest = (state.index, await asyncio.to_thread(digest_state, state))
            return self._digest

    def raft(self) -> RaftStatus:
        return self._parts.raft.status()

    def observed(self) -> Mapping[str, ObservedNode]:
        return self._parts.observations.view()

    def differing(self) -> Mapping[str, int]:
        return self._parts.comparison.differing

    def waiting(self) -> Mapping[str, str]:
        return self._parts.coordinator.waiting()

    async def propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        return await self._parts.proposer.propose(command, timeout_s)

    async def read_barrier(self, timeout_s: float) -> None:
        try:
            await self._parts.raft.read_index(timeout_s)
        except (NotLeader, TimeoutError):
            raise Unavailable(
                "No leader with a majority could confirm that this read is up to date; try again, "
                "or read with consistency=local."
            ) from None

    async def transfer_leadership(self, target: str | None, timeout_s: float) -> str:
        raft = self._parts.raft
        if target is not None and target not in raft.voters:
            if target in self.state().nodes:
                raise Conflict(
                    f"Node '{target}' does not vote, so it cannot lead; the voters are "
                    f"{', '.join(raft.voters)}.",
                    field="node",
                )
            raise NotFound(f"There is no node '{target}'.", field="node")
        try:
            leader = await raft.transfer_leadership(target, timeout_s)
        except NotLeader:
            raise Unavailable(
                "There is no leader now, so leadership cannot be handed over."
            ) from None
        if leader is None:
            now = f"'{raft.leader}' still leads" if raft.leader else "there is no leader now"
            raise Conflict(f"{_nobody_took_over(target, raft.voters)}; {now}.")
        return leader

    def caught_up(self) -> bool:
        """True once this node's registration was applied here: all that was acknowledged before it
        started is then part of its state.

        Finding this incarnation in the state is not enough: a node that lost its directory counts
        from 1 again.
        """
        return self._parts.proposer.registered

    def ready(self) -> tuple[bool, str]:
        parts = self._parts
        if parts.stopping():
            return False, "this node is stopping"
        status = parts.raft.status()
        if not status.healthy:
            return False, status.reason
        if status.leader is None:
            return False, status.awaits or "no leader is known"
        if not self.caught_up():
            return False, "this node has not applied the whole log since it started"
        return True, ""

    def health(self) -> Mapping[str, Any]:
        status = self._parts.raft.status()
        return {
            "incarnation": self._parts.incarnation,
            "uptime_s": round(time.monotonic() - self._started, 1),
            "pid": os.getpid(),
            "raft_healthy": status.healthy,
            "raft_reason": status.reason,
            "raft_snapshot_error": status.snapshot_error,
            "warm": self._parts.warm(),
        }

    def counters(self) -> Iterable[Counter]:
        parts = self._parts
        labelled: tuple[tuple[str, str, str, Mapping[str, float]], ...] = (
            (
                "link_events_total",
                "event",
                "What happened on the links with other nodes.",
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
                "Files of the store 'local': copies that others took, refused or could not be had in time; "
                "fetched, mended and restored ones.",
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
        yield _counter(
            "checkpoint_copies_missing",
            parts.copies.upkeep.lacking,
            "Copies that committed checkpoints lack, as the leader saw last; 0 on other nodes.",
        )
        yield _counter(
            "checkpoint_files_lost",
            parts.copies.upkeep.lost,
            "Files of committed checkpoints that no node had when the leader looked last.",
        )
        yield _counter(
            "webhooks_pending",
            sum(len(one.pending) for one in parts.replica.state.notifications.outboxes.values()),
            "Notifications that are not delivered yet.",
        )
        yield from _blob_counters(parts.blobs)
        yield _counter(
            "cluster_level",
            parts.replica.state.level,
            "What all nodes know; see 'distroml upgrade'.",
        )
        yield _counter(
            "state_differs",
            len(parts.comparison.differing),
            "Nodes whose replicated state is not the same as this node's: a defect, see its log.",
        )
        yield _counter(
            "history_dropped_total",
            parts.writer.dropped,
            "Metrics and log lines of local workers that history could not take.",
        )
        yield _counter(
            "history_bytes", parts.history.size_bytes, "Size of history on this node's disk."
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
            "Entries of other nodes that this one could not take; they are offered again.",
        )
        yield _counter(
            "proposals_unreadable_total",
            parts.proposer.forwarded_unreadable,
            "Entries of other nodes that this leader could not read, perhaps of a newer version, and refused.",
        )


def _blob_counters(blobs: Blobs) -> Iterable[Counter]:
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
        "tree_copies_missing",
        blobs.upkeep.lacking,
        "Copies that code and folders lack, as the leader saw last; 0 on other nodes.",
    )
    yield _counter(
        "trees_lost",
        blobs.upkeep.lost,
        "Code and folders with a file that no node had when the leader looked last.",
    )


def _nobody_took_over(target: str | None, voters: Sequence[str]) -> str:
    if len(voters) == 1:
        return "There is no other voter"
    if target is None:
        return "No other voter took over (they are down, cut off or far behind)"
    return f"Node '{target}' did not take over (it is down, cut off or far behind)"


def _counter(name: str, value: float, about: str, labels: dict[str, str] | None = None) -> Counter:
    return Counter(name=f"distroml_{name}", value=float(value), help=about, labels=labels or {})
