"""Pure alignment of a loop over numbers with a snapshot, after the script has resumed from a save of its own."""

from __future__ import annotations

from typing import NamedTuple


class Numbers(NamedTuple):
    """The items that a loop has yielded, if they were evenly spaced whole numbers."""

    first: int
    stride: int
    stop: int | None
    """The number after the last one that the loop will yield, if its length is known."""

    def extended(self, count: int, item: object) -> Numbers | None:
        """Return the description after ``item`` has followed ``count`` items, or None if it does not fit."""
        if type(item) is not int or item == self.first:
            return None
        if count == 1 and self.stop is None:
            return self._replace(stride=item - self.first)
        return self if item == self.first + count * self.stride else None


class Alignment(NamedTuple):
    """How a restarted loop gets to the item that a snapshot needs."""

    skipped: int
    """The number of its own items to leave out."""
    missing: range
    """The items to yield before its own, because the script's save is newer than the snapshot."""


def align(saved: Numbers, count: int, first: object) -> Alignment | None:
    """Return how to continue after ``count`` of the ``saved`` numbers, or None if these are other numbers.

    Args:
        first: the restarted loop's first item, or None if it has none.
    """
    start = saved.stop if first is None else first
    if type(start) is not int or (start - saved.first) % saved.stride:
        return None
    wanted = saved.first + count * saved.stride
    return Alignment(max(0, (wanted - start) // saved.stride), range(wanted, start, saved.stride))
