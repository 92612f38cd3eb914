"""When a blob that no tree needs may go. Pure; ``blobs.collector`` carries it out.

Time is counted from when this process first saw it unneeded, so no clock that jumps can shorten a grace.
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
    """The unneeded blobs of one directory."""

    def __init__(self) -> None:
        self._unneeded: dict[str, tuple[int, float]] = {}
        """The last claim of each, and when its grace ends."""

    def __contains__(self, name: str) -> bool:
        return name in self._unneeded

    def due(
        self,
        listing: Mapping[str, int],
        needed: Container[str],
        superseded: Container[str],
        now_s: float,
    ) -> list[str]:
        """What may go now.

        Args:
            listing: the last claim of each blob, read before the state that ``needed`` is from.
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
        """The same for a shared store, where nothing is written before its tree is leased:
        everything has the short grace."""
        listing = dict.fromkeys(unneeded, 0)
        return self.due(listing, (), listing.keys() - self._unneeded.keys(), now_s)

    def prolong(self, names: Iterable[str], now_s: float) -> None:
        """These are being read, which may take longer than the short grace."""
        for name in filter(self._unneeded.__contains__, names):
            claim, until_s = self._unneeded[name]
            self._unneeded[name] = (claim, max(until_s, now_s + SUPERSEDED_GRACE_S))

    def mark_needed(self, names: Iterable[str]) -> None:
        """These were needed just now."""
        for name in names:
            self._unneeded.pop(name, None)
