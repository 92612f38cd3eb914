"""Detects nodes that derive different states from the same log, and decides which must stop serving.

States must be identical across nodes and versions. Each node periodically computes a digest of its state and includes
it in its reports. Log timestamps determine after which entries, so all nodes pick the same ones without coordination.
Nodes also compare states when the log is idle.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from distroml.common.lru import trim

EVERY_S: Final = 30.0
"""Interval between comparisons, by the log's timestamps. A digest of many jobs takes a second."""
REST_S: Final = 2.0
"""The idle time after which a state is also compared, at most once per `EVERY_S`."""
_KEPT: Final = 8
"""The number of local digests retained for comparison with lagging nodes."""

_log = logging.getLogger(__name__)


def span_of(at: float) -> int:
    """Return the number of the comparison interval that contains a timestamp.

    States are compared after the first entry of each interval.
    """
    return int(at // EVERY_S)


class Divergence(NamedTuple):
    """A state mismatch that prevents this node from serving requests."""

    reason: str
    outvoted: bool
    """Whether a majority of voters agree on another state. If not, it is unknown who is right."""


class Comparison:
    """A comparison of this node's state digests with those that other nodes report."""

    def __init__(self) -> None:
        self._span = 0
        self._own: dict[int, str] = {}
        self._heard: dict[str, tuple[int, str]] = {}
        self._differing: dict[str, int] = {}
        self._agreeing: dict[str, int] = {}
        self._resting = (0, 0.0)
        """The current state's index, and the time to compare it if no entry follows."""
        self._next_at_rest_s = float("-inf")

    @property
    def differing(self) -> Mapping[str, int]:
        """Nodes whose state differs from this node's, with the log index where that was last seen."""
        return self._differing

    @property
    def newest(self) -> tuple[int, str]:
        """The newest log index and state digest to report; (0, "") before the first."""
        return next(reversed(self._own.items()), (0, ""))

    def due(self, at: float) -> bool:
        """Return whether nodes compare their states after the entry with this timestamp.

        Must be called for every entry, in order.
        """
        span = span_of(at)
        if span <= self._span:
            return False
        self._span = span
        return True

    def due_at_rest(self, index: int, now_s: float) -> bool:
        """Return whether the log has been idle at ``index`` long enough to compare states.

        Call this several times per second.
        """
        if index != self._resting[0]:
            self._resting = (index, max(now_s + REST_S, self._next_at_rest_s))
        if index in self._own or now_s < self._resting[1]:
            return False
        self._next_at_rest_s = now_s + EVERY_S
        return True

    def record_local(self, index: int, sha256: str) -> None:
        """Record the digest of this node's state at ``index``."""
        self._own[index] = sha256
        trim(self._own, _KEPT)
        for node in self._heard:
            self._compare(node)

    def record_peer(self, node: str, index: int, sha256: str) -> None:
        """Record the state digest that another node reported."""
        if self._heard.get(node) != (index, sha256):
            self._heard[node] = (index, sha256)
            self._compare(node)

    def keep(self, nodes: Mapping[str, object]) -> None:
        """Forget all nodes that are not in ``nodes``."""
        for name in self._heard.keys() - nodes.keys():
            del self._heard[name]
            self._differing.pop(name, None)
            self._agreeing.pop(name, None)

    def dissent(self, name: str, voters: Collection[str]) -> Divergence | None:
        """Return the divergence of the local node ``name`` from the voters, if any.

        Returns None if no voter differs from the node, or if a majority agrees with it.
        """
        against = sorted(node for node in self._differing if node in voters)
        if not against:
            return None
        index = max(self._differing[node] for node in against)
        backing = sum(node == name or self._agreeing.get(node, 0) >= index for node in voters)
        if 2 * backing > len(voters):
            return None
        other_digests = Counter(
            self._heard[node] for node in against if self._heard[node][0] == index
        )
        return Divergence(
            f"The replicated state of node '{name}' differs from that of {', '.join(against)} after entry {index}.",
            outvoted=2 * max(other_digests.values(), default=0) > len(voters),
        )

    def _compare(self, node: str) -> None:
        index, sha256 = self._heard[node]
        local_digest = self._own.get(index)
        if local_digest == sha256:
            self._differing.pop(node, None)  # a snapshot has replaced its state since
            self._agreeing[node] = index
        elif local_digest is not None:
            if node not in self._differing:
                _log.error(
                    "the replicated state of node %s differs from that of this node after entry %d; please report this",
                    node,
                    index,
                )
            self._differing[node] = index
            self._agreeing.pop(node, None)
