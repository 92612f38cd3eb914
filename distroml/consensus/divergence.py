"""Checks that all nodes derive the same state from the same log, and defines what a node does if they do not. Pure.

They must, whatever their versions. Each node periodically computes a digest of its state, after the
same entry as the others, and includes it in its reports. The timestamps in the log determine which
entries are used, so this needs no coordination. Nodes also compare where the log has come to rest.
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
"""A state that has not changed for this long is compared too, at most once in `EVERY_S`."""
_KEPT: Final = 8
"""Number of own digests that are kept, for nodes that apply the log later."""

_log = logging.getLogger(__name__)


def span_of(at: float) -> int:
    """The number of the interval that a timestamp is in. States are compared after the first entry of each."""
    return int(at // EVERY_S)


class Divergence(NamedTuple):
    """Why a node must not serve requests from its state."""

    reason: str
    outvoted: bool
    """A majority of the voters agree on another state. Otherwise it is not known yet who is right."""


class Comparison:
    """This node's digests, and those that other nodes have reported."""

    def __init__(self) -> None:
        self._span = 0
        self._own: dict[int, str] = {}
        self._heard: dict[str, tuple[int, str]] = {}
        self._differing: dict[str, int] = {}
        self._agreeing: dict[str, int] = {}
        self._resting = (0, 0.0)
        """The index of the state, and when it is compared if it stays."""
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
        """Whether all nodes compare their states after the entry with this timestamp. Call it for
        each entry, in order."""
        span = span_of(at)
        if span <= self._span:
            return False
        self._span = span
        return True

    def due_at_rest(self, index: int, now_s: float) -> bool:
        """Whether the state at ``index`` is compared now, since no entry has followed. Call it several times a second."""
        if index != self._resting[0]:
            self._resting = (index, max(now_s + REST_S, self._next_at_rest_s))
        if index in self._own or now_s < self._resting[1]:
            return False
        self._next_at_rest_s = now_s + EVERY_S
        return True

    def made(self, index: int, sha256: str) -> None:
        """Record the digest of this node's state at ``index``."""
        self._own[index] = sha256
        trim(self._own, _KEPT)
        for node in self._heard:
            self._compare(node)

    def heard(self, node: str, index: int, sha256: str) -> None:
        """Record what another node reports of its own state."""
        if self._heard.get(node) != (index, sha256):
            self._heard[node] = (index, sha256)
            self._compare(node)

    def keep(self, nodes: Mapping[str, object]) -> None:
        """Drop all nodes except these."""
        for name in self._heard.keys() - nodes.keys():
            del self._heard[name]
            self._differing.pop(name, None)
            self._agreeing.pop(name, None)

    def dissent(self, name: str, voters: Collection[str]) -> Divergence | None:
        """None while no voter differs from this node, which is called ``name``, or most voters agree with it."""
        against = sorted(node for node in self._differing if node in voters)
        if not against:
            return None
        index = max(self._differing[node] for node in against)
        backing = sum(node == name or self._agreeing.get(node, 0) >= index for node in voters)
        if 2 * backing > len(voters):
            return None
        theirs = Counter(self._heard[node] for node in against if self._heard[node][0] == index)
        return Divergence(
            f"The replicated state of node '{name}' differs from that of {', '.join(against)} after entry {index}.",
            outvoted=2 * max(theirs.values(), default=0) > len(voters),
        )

    def _compare(self, node: str) -> None:
        index, sha256 = self._heard[node]
        ours = self._own.get(index)
        if ours == sha256:
            self._differing.pop(node, None)  # a snapshot has replaced its state since
            self._agreeing[node] = index
        elif ours is not None:
            if node not in self._differing:
                _log.error(
                    "the replicated state of node %s differs from that of this node after entry %d; please report this",
                    node,
                    index,
                )
            self._differing[node] = index
            self._agreeing.pop(node, None)
