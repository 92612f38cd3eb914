"""Checks that all nodes derive the same state from the same log.

They must, whatever their versions. Each node periodically computes a digest of its state, after the
same entry as the others, and includes it in its reports. A mismatch is a bug that no node can
repair: it is reported and does not go away by itself. The timestamps in the log determine which
entries are used, so this needs no coordination.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

EVERY_S: Final = 30.0
"""Interval between comparisons, by the log's timestamps. A digest of many jobs takes a second."""
_KEPT: Final = 8
"""Number of own digests that are kept, for nodes that apply the log later."""

_log = logging.getLogger(__name__)


def span_of(at: float) -> int:
    """The number of the interval that a timestamp is in. States are compared after the first entry of each."""
    return int(at // EVERY_S)


class Comparison:
    """This node's digests, and those that other nodes have reported."""

    def __init__(self) -> None:
        self._span = 0
        self._own: dict[int, str] = {}
        self._heard: dict[str, tuple[int, str]] = {}
        self._differing: dict[str, int] = {}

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

    def made(self, index: int, sha256: str) -> None:
        """Record the digest of this node's state at ``index``."""
        self._own[index] = sha256
        while len(self._own) > _KEPT:
            del self._own[next(iter(self._own))]
        for node in self._heard:
            self._compare(node)

    def heard(self, node: str, index: int, sha256: str) -> None:
        """Record what another node reports of its own state."""
        if self._heard.get(node) != (index, sha256):
            self._heard[node] = (index, sha256)
            self._compare(node)

    def keep(self, nodes: Mapping[str, object]) -> None:
        """Forget all nodes except these."""
        for name in self._heard.keys() - nodes.keys():
            del self._heard[name]
            self._differing.pop(name, None)

    def _compare(self, node: str) -> None:
        index, sha256 = self._heard[node]
        ours = self._own.get(index)
        if ours == sha256:
            self._differing.pop(node, None)  # a snapshot has replaced its state since
        elif ours is not None:
            if node not in self._differing:
                _log.error(
                    "the replicated state of node %s differs from that of this node after entry %d: stop the node that "
                    "differs from the others, move the folder 'raft' out of its data directory and start it again; "
                    "please report this",
                    node,
                    index,
                )
            self._differing[node] = index
