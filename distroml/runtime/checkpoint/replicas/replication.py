"""Replicates a file written on this node before it counts as durable.

A node that is full, dies or does not respond is skipped for the next in the file's order. If there
are fewer nodes than wanted copies, each gets one, and ``repair`` adds the rest later.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from distroml.runtime.checkpoint.replicas.exchange import Exchange
from distroml.runtime.checkpoint.replicas.wire import File
from distroml.runtime.storage.peers.replication import (
    Neighbours,
    place,
)

_log = logging.getLogger(__name__)


class Replicator:
    """Replicates locally written checkpoint files by having peers fetch them.

    Args:
        replicas: returns ``checkpointing.replicas`` for a job id, or None if it is not set.
    """

    def __init__(
        self,
        node: str,
        exchange: Exchange,
        neighbours: Callable[[], Neighbours],
        replicas: Callable[[str], int | None],
    ) -> None:
        self._node, self._exchange = node, exchange
        self._neighbours, self._replicas = neighbours, replicas
        self.counts = {"kept": 0, "refused": 0, "lacking": 0}
        """Numbers of copies that peers stored, that they refused, and that could not be made in time."""

    @property
    def has_others(self) -> bool:
        """Whether any live peer could store a copy."""
        return bool(self._neighbours().others)

    def copies_for(self, job_id: str) -> int:
        """Return how many peers should store each file that this node writes for a job."""
        return self._neighbours().copies(self._replicas(job_id))

    async def keep(self, file: File, job_id: str) -> list[str]:
        """Replicate a local file to enough peers, or as many as possible, and return those that have it.

        Never raises for other nodes' failures: one copy is better than no checkpoint, and the
        shortfall is reported.
        """
        placed = await place(
            file.path,
            writer=self._node,
            copies=lambda: self.copies_for(job_id),
            neighbours=self._neighbours,
            connected=self._exchange.connected,
            ask=lambda node: self._exchange.keep(node, file, (self._node,)),
        )
        self.counts["kept"] += len(placed.held)
        self.counts["refused"] += placed.refusals
        self.counts["lacking"] += placed.lacking
        if placed.lacking:
            _log.warning("job %s: %s %s", job_id, file.path, placed.shortfall)
        return placed.held
