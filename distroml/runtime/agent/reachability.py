"""Decides from the agents' probes which nodes' ranks could connect with this node's. Pure.

Nodes probe in both directions, since either end may dial at rendezvous. A success counts for as
long as both processes live; a failure is retried until it succeeds.

All pairs would be too many in a large ``distroml-run``. There, only the voters are *witnesses*: each node probes them and
is probed by them, and one that cannot connect with most of them declares all nodes unreachable.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from msgspec import Struct, field

from distroml.common.backoff import Backoff
from distroml.common.lru import trim
from distroml.model.reports import ALL_NODES, NodeReport, Reach

PROBE_TIMEOUT_S = 5.0
"""How long to wait for a peer's probe, once the peer is able to send it."""
RELAYED_PROBE_TIMEOUT_S = 30.0
"""The probe timeout for nodes without a direct link, which depend on the leader's periodic relay."""
MAX_SETTLE_S = 10.0
"""The time after which a node can get ranks even if a linked peer has not responded."""
RETRY = Backoff(first_s=1.0, limit_s=15.0)
MAX_PROBERS = 4096
"""Limit on remembered nodes, known or not, that have probed this one."""
MAX_APART = 64
"""The most unreachable nodes that a report lists; beyond that it declares all unreachable."""


class PeerProbeState(Struct, kw_only=True):
    """The probe state for one other node."""

    incarnation: int
    reach: Reach
    since_s: float
    entered: set[str] = field(default_factory=set)
    """The other node's addresses that this node has probed successfully."""
    why: str = ""
    """Why the last failed probe failed."""
    tries: int = 0
    due_s: float = 0.0
    trying: bool = False
    """Whether a probe is in progress."""
    again: bool = False
    """Whether to repeat a successful probe: the peer's listeners changed, or it reports us unreachable."""

    @property
    def is_reached(self) -> bool:
        """Whether this node can connect to the address that the other node's ranks listen on."""
        return self.reach.host in self.entered if self.reach.host else bool(self.entered)


class ReachTable:
    """The results of probes between this node and every other node. All times are monotonic.

    Args:
        node: this node's name.
        linked: returns the peers that this node is connected to.
        began_s: this node's start time.
        witnesses: returns the only nodes whose probes are judged, or None if those of all are.
    """

    def __init__(
        self,
        *,
        node: str,
        linked: Callable[[], Collection[str]],
        began_s: float,
        witnesses: Callable[[], Collection[str] | None] = lambda: None,
    ) -> None:
        self._node, self._linked, self._witnesses = node, linked, witnesses
        self._began_s = began_s
        self._heard: set[str] = set()
        self._settled = False
        self._others: dict[str, PeerProbeState] = {}
        self._names: frozenset[str] = frozenset()
        self._gone: Collection[str] = ()
        self._came: dict[str, tuple[int, set[str]]] = {}
        """Incoming probes by node name: the newest incarnation, and the local addresses that it reached."""

    def take(self, report: NodeReport, now_s: float) -> bool:
        """Record another node's probe listeners and results, and return whether they have changed."""
        if not self._is_probed(report.node, self._witnesses()):
            return False
        if report.reach.doors or report.reach.settled:  # else it is about to open some
            self._heard.add(report.node)
        known = self._others.get(report.node)
        if not report.reach.doors:
            return self._others.pop(report.node, None) is not None
        if known is None or known.incarnation < report.incarnation:
            self._others[report.node] = PeerProbeState(
                incarnation=report.incarnation, reach=report.reach, since_s=now_s, due_s=now_s
            )
            return True
        before, known.reach = known.reach, report.reach
        if before.doors != report.reach.doors:
            known.tries, known.due_s, known.again = 0, now_s, True
        known.again |= not {self._node, ALL_NODES}.isdisjoint(report.reach.apart)
        return before != report.reach

    def _is_probed(self, name: str, witnesses: Collection[str] | None) -> bool:
        return witnesses is None or name in witnesses or self._node in witnesses

    def keep(self, names: Collection[str], gone: Collection[str] = ()) -> None:
        """Forget the nodes that are not in ``names``.

        Incoming probes from nodes that were never listed are retained: a node may probe before this one learns of it,
        and will not probe again.

        Args:
            gone: nodes that are lost or have left, whose failed probes say nothing about the network.
        """
        self._gone = gone
        present = frozenset(names)
        self._heard &= present
        witnesses = self._witnesses()
        self._others = {
            name: other
            for name, other in self._others.items()
            if name in present and self._is_probed(name, witnesses)
        }
        for name in self._names - present:
            self._came.pop(name, None)
        self._names = present

    def due(self, now_s: float) -> list[tuple[str, PeerProbeState]]:
        """Return the nodes to probe now, and schedule their next attempts."""
        targets = [
            (name, other)
            for name, other in self._others.items()
            if (other.again or not other.is_reached) and not other.trying and other.due_s <= now_s
        ]
        for _, other in targets:
            other.tries += 1
            other.due_s = now_s + RETRY.pause_s(other.tries)
            other.again = False
        return targets

    def record_incoming_probe(self, name: str, incarnation: int, host: str) -> None:
        """Record that another node's probe reached the local address ``host``."""
        newest, hosts = self._came.get(name, (0, set()))
        if incarnation > newest:
            newest, hosts = incarnation, set()
        if incarnation == newest:
            self._came[name] = (newest, hosts | {host})
        trim(self._came, MAX_PROBERS)

    def best(self, candidates: Sequence[str]) -> str:
        """Return the candidate address that the most nodes have reached; the first one wins a tie."""
        counts = {
            host: sum(host in hosts for _, hosts in self._came.values()) for host in candidates
        }
        return max(candidates, key=lambda host: counts[host], default="")

    def apart(self, host: str, now_s: float) -> dict[str, str]:
        """Return the nodes whose ranks cannot connect with local ranks at ``host``, with the reasons."""
        reasons: dict[str, str] = {}
        linked = frozenset(self._linked())
        for name, other in self._judged():
            if not other.is_reached and other.why:
                reasons[name] = f"{', '.join(other.reach.doors)} of {name}: {other.why}"
            elif not self._has_come(name, other, host) and _waited(
                other, now_s, linked=name in linked
            ):
                reasons[name] = f"{name} does not reach {host} of this node"
        return reasons

    def names_apart(self, host: str, now_s: float) -> tuple[str, ...]:
        """Return the value of ``Reach.apart``."""
        apart = self.apart(host, now_s)
        if self._witnesses() is not None and len(apart) > max(1, len(self._judged()) // 2):
            return (ALL_NODES,)
        return names_of(apart)

    def _judged(self) -> list[tuple[str, PeerProbeState]]:
        witnesses = self._witnesses()
        names = self._others.keys() if witnesses is None else self._others.keys() & witnesses
        return [(name, self._others[name]) for name in sorted(names) if name not in self._gone]

    def is_settled(self, host: str, now_s: float) -> bool:
        """Return whether every linked node's reachability is known, or the wait for it has timed out."""
        if not self._settled:
            apart, linked = self.apart(host, now_s), self._linked()
            if (witnesses := self._witnesses()) is not None:
                linked = [name for name in linked if name in witnesses]
            if not linked:
                return True  # no peers to probe yet
            self._settled = now_s - self._began_s >= MAX_SETTLE_S or all(
                self._is_judged(name, host, apart) for name in linked
            )
        return self._settled

    def _is_judged(self, name: str, host: str, apart: Collection[str]) -> bool:
        other = self._others.get(name)
        if other is None:
            return name in self._heard  # it has no ranks, or an earlier version
        return name in apart or (other.is_reached and self._has_come(name, other, host))

    def _has_come(self, name: str, other: PeerProbeState, host: str) -> bool:
        incarnation, hosts = self._came.get(name, (0, set()))
        return incarnation == other.incarnation and host in hosts


def _waited(other: PeerProbeState, now_s: float, *, linked: bool) -> bool:
    return now_s - other.since_s >= (PROBE_TIMEOUT_S if linked else RELAYED_PROBE_TIMEOUT_S)


def names_of(apart: Iterable[str]) -> tuple[str, ...]:
    """Return the unreachable nodes for a report, or ``ALL_NODES`` if there are too many to list."""
    names = tuple(apart)
    return names if len(names) <= MAX_APART else (ALL_NODES,)
