"""Grace periods that decide when an unneeded blob may be deleted. ``blobs.collector`` does the I/O.

A grace period starts when this process first sees the blob as unneeded, so a clock jump cannot shorten it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

GRACE_S = 3600.0
"""Grace period of a blob that a worker may be about to put into a tree, or that the next submit may
name again."""
SUPERSEDED_GRACE_S = 30.0
"""Grace period of an older version of a script's file. It is short, since scripts overwrite
gigabytes every few seconds."""


class Garbage:
    """Tracks the unneeded blobs of one directory and their grace periods."""

    def __init__(self) -> None:
        self._unneeded: dict[str, tuple[int, float]] = {}
        """The last claim time and the end of the grace period of each unneeded blob."""

    def __contains__(self, name: str) -> bool:
        return name in self._unneeded

    def due(
        self,
        listing: Mapping[str, int],
        needed: Container[str],
        superseded: Container[str],
        now_s: float,
    ) -> list[str]:
        """Update the grace periods from a new scan, and return the blobs that may be deleted now.

        Args:
            listing: each blob's modification time, read before the state from which ``needed`` was computed.
            needed: the blobs that are still referenced or leased.
            superseded: blobs of the trees that have been superseded since the last call.
        """
        before, self._unneeded = self._unneeded, {}
        for name, claim in listing.items():
            if name in needed:
                continue
            last_claim, until_s = before.get(name, (None, 0.0))
            if name in superseded:
                until_s = now_s + SUPERSEDED_GRACE_S
            elif claim != last_claim:
                until_s = now_s + GRACE_S
            self._unneeded[name] = (claim, until_s)
        return [name for name, (_, until_s) in self._unneeded.items() if until_s <= now_s]

    def due_in_store(self, unneeded: Iterable[str], now_s: float) -> list[str]:
        """Return the unneeded blobs of a shared store that may be deleted now.

        All of them get the short grace period, because nothing is written there before its tree is leased.
        """
        listing = dict.fromkeys(unneeded, 0)
        return self.due(listing, (), listing.keys() - self._unneeded.keys(), now_s)

    def prolong(self, names: Iterable[str], now_s: float) -> None:
        """Extend the grace period of blobs that are being read, since a read may outlast the short one."""
        for name in filter(self._unneeded.__contains__, names):
            claim, until_s = self._unneeded[name]
            self._unneeded[name] = (claim, max(until_s, now_s + SUPERSEDED_GRACE_S))

    def mark_needed(self, names: Iterable[str]) -> None:
        """Cancel the grace period of blobs that are needed again."""
        for name in names:
            self._unneeded.pop(name, None)
