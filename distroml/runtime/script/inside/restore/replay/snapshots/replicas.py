"""Incremental replication of each rank's larger values to its holders.

Values are append-only logs of bytes, identified by a digest of their contents. A rank applies its own updates as its
holders do, so it knows what they have, even after replacing a lost rank. A log that every rank has produced by itself,
such as an average of the weights, need not be sent at all: it is part of each rank's memory snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from distroml.runtime.script.inside.restore.replay.collectives.peers import SMALL_GROUP
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog, Version

MAX_SENT_BYTES, MIN_SENT_BYTES = 64 * 2**20, 8 * 2**20
"""The bytes that a rank may send per step: the total for all holders, and the minimum granted for each."""
MAX_REPLICATED_BYTES = 2**30
"""The limit on the total size of the replicas that one rank stores."""
SPARE_BYTES = 2**20
"""The budget per step for logs that peers probably have too, or that could not all be sent anyway."""


class Update(msgspec.Struct, array_like=True):
    """The changes to a rank's logs, sent to its holders at a step boundary."""

    sent: dict[bytes, tuple[bytes, list[bytes]]] = {}
    """The digest of the base version (or empty) and the parts added since, by the digest of each log."""
    withheld: list[bytes] = []
    """The digests of the logs that are only in this rank's snapshot."""

    @property
    def digests(self) -> set[bytes]:
        return {*self.sent, *self.withheld}


Versions = dict[bytes, Version]


class Replicated(NamedTuple):
    """A rank's logs at a step boundary, as its holders know them."""

    versions: Versions
    withheld: list[bytes]

    def whole(self) -> Update:
        """Return an update that needs no earlier version."""
        sent = {
            digest: (b"", version.parts[: version.length])
            for digest, version in self.versions.items()
        }
        return Update(sent, self.withheld)


def updated(versions: Versions, update: Update, ready: Versions | None = None) -> Versions:
    """Return the versions that ``update`` sends, taken from ``ready`` if possible.

    A log whose base is not in ``versions`` is left out, like one that was withheld.
    """
    after: Versions = {}
    for digest, (base, parts) in update.sent.items():
        if ready and digest in ready:
            after[digest] = ready[digest]
        elif before := versions.get(base) if base else Version(b"", [], 0, 0):
            after[digest] = before if base == digest else before.extended(digest, parts)
    return after


class _Change(NamedTuple):
    log: ByteLog
    base: Version
    size_bytes: int


class Replicas:
    """The selection of the logs that this rank sends to its holders."""

    def __init__(self, world_size: int) -> None:
        self.versions: Versions = {}
        """The versions of this rank's logs that its holders have."""
        copies = min(world_size, SMALL_GROUP)  # a larger group has no more holders than that
        self.step_room_bytes = max(MIN_SENT_BYTES, MAX_SENT_BYTES // max(1, copies - 1))
        self.total_room_bytes = MAX_REPLICATED_BYTES // copies
        self._needed: list[tuple[str, bytes]] = []
        self._private: set[bytes] = set()
        """The digests of this rank's logs that were missing on another rank at the last step boundary."""
        self._is_shared: dict[str, bool] = {}
        """Whether each log, by name, was identical on all ranks at the last step boundary."""

    def offer(self, logs: Sequence[ByteLog]) -> Update:
        """Select the parts of this rank's logs that fit this step's budget, and return them as an update.

        ``ByteLog.commit`` must have been called on each log.
        """
        update = Update()
        room, total_room = self.step_room_bytes, self.total_room_bytes
        for group, changes in self._by_priority(logs).items():
            allowed = room
            is_hopeless = (
                group in ("private", "new") and sum(change.size_bytes for change in changes) > room
            )
            if group == "shared" or is_hopeless:
                allowed = min(room, SPARE_BYTES)
            for log, base, size_bytes in sorted(changes, key=lambda change: change.size_bytes):
                fits = size_bytes <= allowed and log.size_bytes <= total_room
                log.is_refused = not fits and group == "private"
                if fits:
                    update.sent[log.digest] = base.digest, log.parts[base.length :]
                    allowed, room = allowed - size_bytes, room - size_bytes
                    total_room -= log.size_bytes
                else:
                    update.withheld.append(log.digest)
        self._needed = [(log.name, log.digest) for log in logs if log.need != "if there is room"]
        return update

    def receive(self, own: Replicated, everywhere: set[bytes]) -> list[str]:
        """Note what the holders have received, and return the names of this rank's logs that would be lost with it.

        Args:
            everywhere: the digests of the logs that all ranks have.
        """
        self.versions, digests = own.versions, {*own.versions, *own.withheld}
        self._private = digests - everywhere
        # While a new process repeats steps, the update is the lost one's, whose logs may have other digests.
        needed = [(name, digest) for name, digest in self._needed if digest in digests]
        self._is_shared = {name: digest in everywhere for name, digest in needed}
        return [
            name
            for name, digest in needed
            if digest not in everywhere and digest not in self.versions
        ]

    def _by_priority(self, logs: Sequence[ByteLog]) -> dict[str, list[_Change]]:
        names = "always", "private", "new", "shared", "if there is room"
        groups: dict[str, list[_Change]] = {name: [] for name in names}
        for log in logs:
            group: str = log.need
            if group == "unless shared":
                group = {None: "new", True: "shared", False: "private"}[
                    self._is_shared.get(log.name)
                ]
            elif group == "if there is room" and log.digest not in self._private:
                group = "shared"
            known = (
                version for version in reversed(log.versions) if version.digest in self.versions
            )
            base = next(known, None) or Version(b"", [], 0, 0)
            groups[group].append(_Change(log, base, log.size_bytes - base.size_bytes))
        return groups
