"""The newest report received from each agent, and its arrival time.

Every node keeps this, so that a new leader decides from facts at once and any node can show workers and steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set

from msgspec import Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.errors import UNDECODABLE
from distroml.model import Node
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.monitoring.facts import NodeFacts, Now
from distroml.runtime.coordinator.monitoring.failure_detector import (
    OUTAGE_S,
    DetectorSettings,
    Listening,
    NodeObservation,
    has_hung_up,
    judge,
)
from distroml.runtime.coordinator.monitoring.node_clocks import AGREE_S, zero_of
from distroml.runtime.coordinator.monitoring.worker_versions import unreserved

MAX_NODES = 4096
"""Most nodes that are remembered. Host names come and go, and the oldest are evicted."""


class ObservedNode(Struct, frozen=True):
    """The newest report of one node."""

    report: NodeReport
    age_s: float
    connected: bool


class Received(Struct, frozen=True):
    """The reports accepted from one frame."""

    reports: tuple[NodeReport, ...] = ()
    news: bool = False
    """Whether more than step counts changed, so that a decision may be needed."""


NOTHING = Received()


class _Heard(Struct):
    report: NodeReport
    at_s: float
    zero_s: float
    """The local monotonic time at which the node's clock read 0; see ``node_clocks``."""
    steady_since_s: float
    urgent: tuple[object, ...] | None = None
    """Cached result of ``_urgent_parts``."""
    revision: int = 0


class Observations:
    """Newest reports by node; times are of the local monotonic clock, in seconds."""

    def __init__(
        self,
        *,
        name: str,
        monotonic: Callable[[], float],
        relays: Set[str] = frozenset(),
    ) -> None:
        self._name = name
        self._relays = relays
        """The voters whose relayed reports this learner accepts; empty on a voter."""
        self._monotonic = monotonic
        self._heard: dict[str, _Heard] = {}
        self._linked: set[str] = set()
        """Directly connected peers; other nodes' reports may be relayed by a voter."""
        self._down_since_s: dict[str, float] = {}
        """When each disconnected peer lost its connection, earliest first."""
        self._registered: Mapping[str, object] = {}
        self._decoder: MsgpackDecoder[NodeReport | list[NodeReport]] = MsgpackDecoder(
            NodeReport | list[NodeReport]
        )
        self._taken = 0
        self.refused = 0

    @property
    def is_relayed(self) -> bool:
        """Whether this node is a learner, which receives other learners' reports only through voters."""
        return bool(self._relays)

    def receive(self, peer: str, body: bytes) -> Received:
        """Decode and store a peer's own report, or a batch of learners' reports relayed by a voter.

        Ignores reports that are invalid, stale, or that the peer may not relay.
        """
        try:
            decoded = self._decoder.decode(body)
        except UNDECODABLE:
            self.refused += 1
            return NOTHING
        if isinstance(decoded, NodeReport):
            decoded = unreserved(decoded)
            if not self._may_report(peer, decoded):
                self.refused += 1
                return NOTHING
            return self.take_and_compare(decoded)
        others = [unreserved(report) for report in decoded if report.node != self._name]
        allowed = [report for report in others if self._may_report(peer, report)]
        self.refused += len(others) - len(allowed)
        taken = tuple(report for report in allowed if self.take(report))
        return Received(taken, bool(taken))

    def take_and_compare(self, report: NodeReport) -> Received:
        """Store a report unless it is stale, and return it with whether anything urgent changed."""
        before = self._heard.get(report.node)
        known = None if before is None else before.urgent or _urgent_parts(before.report)
        if not self.take(report):
            return NOTHING
        heard = self._heard[report.node]
        heard.urgent = _urgent_parts(report)
        if before is None or heard.urgent != known:
            return Received((report,), True)
        heard.revision = before.revision
        return Received((report,), report.applied_index != before.report.applied_index)

    def _may_report(self, peer: str, report: NodeReport) -> bool:
        if report.node == peer:
            return True
        return peer in self._relays and report.node not in self._relays | {self._name}

    def take(self, report: NodeReport) -> bool:
        """Store a report unless it is stale or there is no room, and return whether it was stored."""
        known = self._heard.get(report.node)
        order = (report.incarnation, report.sequence)
        if known and order <= (known.report.incarnation, known.report.sequence):
            return False
        if known is None and len(self._heard) >= MAX_NODES and not self._make_room():
            self.refused += 1
            return False
        now_s = self._monotonic()
        same = known is not None and known.report.incarnation == report.incarnation
        zero_s = zero_of(known.zero_s if known and same else None, now_s, report.at)
        self._taken += 1
        steady_since_s = float("-inf")
        if known and same:
            steady_since_s = now_s if now_s - known.at_s >= OUTAGE_S else known.steady_since_s
        self._heard[report.node] = _Heard(
            report, now_s, zero_s, steady_since_s, revision=self._taken
        )
        return True

    def link(self, peer: str, up: bool) -> None:
        """Record that the connection to a peer came up or went down."""
        if up:
            self._linked.add(peer)
            self._down_since_s.pop(peer, None)
            return
        self._linked.discard(peer)
        if peer not in self._down_since_s and len(self._down_since_s) >= MAX_NODES:
            self._forget(next(iter(self._down_since_s)))
        self._down_since_s.setdefault(peer, self._monotonic())

    def registered(self, nodes: Mapping[str, object]) -> None:
        """Record the cluster's current nodes, and drop former ones."""
        if nodes is self._registered:
            return
        for name in self._registered.keys() - nodes.keys() - {self._name}:
            self._forget(name)
        self._registered = nodes

    def forget_relayed(self) -> None:
        """Drop the reports of other learners except for termination notices, if this node is a learner."""
        for name in self._heard.keys() - self._relays - {self._name} if self._relays else ():
            if self._heard[name].report.notice_s is None:
                self._forget(name)

    def _make_room(self) -> bool:
        """Evict the disconnected node that has been silent longest; False if there is none."""
        silent = self._heard.keys() - self._linked - {self._name}
        if silent:
            self._forget(min(silent, key=lambda name: (self._heard[name].at_s, name)))
        return bool(silent)

    def _forget(self, name: str) -> None:
        self._heard.pop(name, None)
        self._down_since_s.pop(name, None)

    def report(self, node: str) -> NodeReport | None:
        """Return a node's newest report, or None if there is none."""
        heard = self._heard.get(node)
        return heard.report if heard else None

    def age_s(self, node: str, now_s: float) -> float:
        """Return the seconds since a node's newest report arrived, or 0 if it has never reported."""
        heard = self._heard.get(node)
        return now_s - heard.at_s if heard else 0.0

    def notice_s(self, node: str) -> float | None:
        """Return the seconds left in a node's termination notice, or None if it has none."""
        heard = self._heard.get(node)
        if heard is None or heard.report.notice_s is None:
            return None
        return max(0.0, heard.report.notice_s - (self._monotonic() - heard.at_s))

    def view(self) -> dict[str, ObservedNode]:
        """Return each node's newest report, with its age and connection state, for the API."""
        now_s = self._monotonic()
        return {
            node: ObservedNode(heard.report, now_s - heard.at_s, self._connected(node))
            for node, heard in self._heard.items()
        }

    def facts(
        self, nodes: Mapping[str, Node], now: Now, listening: Listening, settings: DetectorSettings
    ) -> dict[str, NodeFacts]:
        """Return the report and failure detector verdict of each registered node, sorted by name."""
        by_node = {}
        for name in sorted(nodes):
            heard = self._heard.get(name)
            seen = self.observe(name, nodes[name].incarnation)
            verdict = judge(seen, now_s=now.monotonic_s, listening=listening, settings=settings)
            behind_s = heard.zero_s + now.wall_s - now.monotonic_s if heard else 0.0
            by_node[name] = NodeFacts(
                health=verdict.health,
                reason=verdict.reason,
                incarnation=seen.incarnation,
                report=heard.report if heard else None,
                connected=seen.connected,
                may_be_cut_off=not has_hung_up(seen, settings),
                heard_at=now.wall_s - (now.monotonic_s - heard.at_s if heard else 0.0),
                behind_s=behind_s if abs(behind_s) > AGREE_S else 0.0,
                revision=heard.revision if heard else 0,
            )
        return by_node

    def observe(self, name: str, incarnation: int) -> NodeObservation:
        """Return the failure detector's input for a node that is registered with this incarnation."""
        heard = self._heard.get(name)
        return NodeObservation(
            node=name,
            incarnation=heard.report.incarnation if heard else incarnation,
            last_heard_s=heard.at_s if heard else None,
            connected=self._connected(name),
            down_since_s=self._down_since_s.get(name),
            steady_since_s=heard.steady_since_s if heard else float("-inf"),
        )

    def _connected(self, node: str) -> bool:
        return node == self._name or node not in self._down_since_s


def _urgent_parts(report: NodeReport) -> tuple[object, ...]:
    """Return the parts of a report whose change may need an immediate decision.

    Timestamps and step counts are excluded, as is the log index, which only the scheduler uses. Regular turns handle
    time-based decisions, and an extra turn costs milliseconds with a thousand workers.
    """
    return (
        report.incarnation,
        report.slots,
        report.draining,
        report.notice_s is None,
        report.ready,
        report.reach,
        report.unfit,
        report.unfit_for_adapters,
        report.broken,
        [
            (
                fact.run_id,
                fact.generation,
                fact.rank,
                fact.phase,
                fact.worker,
                fact.pid,
                fact.gpu,
                fact.total_steps,
                fact.shards,
                fact.abandoned,
                fact.failure,
                fact.outcome,
                fact.exit_code,
                fact.ended_at,
                fact.anomalies,
                fact.script and fact.script.storing,
            )
            for fact in report.workers
        ],
    )
