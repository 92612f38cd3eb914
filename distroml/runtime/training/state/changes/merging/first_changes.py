"""Reports each attribute that is not merged when it first changes, so that code which never runs causes no warning."""

from __future__ import annotations

from torch import Tensor

from distroml.runtime.training.state.changes.contents import COLLECTIONS, SCALARS, members
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.merging.writes import stamp_of
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import Rule

MAX_COMPARED_MEMBERS = 64
"""A larger collection is reported at once, since comparing it would slow each step."""


class FirstChanges:
    """Reports unmerged buffers and attributes without a declared rule when they first change."""

    def __init__(self, places: Places) -> None:
        self._waiting = [
            (place, _mark_of(place.value))
            for place in places.all.values()
            if places.splits_batches
            and not (place.is_declared or place.is_shared or place.is_checked)
            and (place.is_per_worker or (place.is_used and not place.is_buffer))
        ]

    def report(self) -> None:
        """Log the attributes that have changed for the first time since this object was created."""
        waiting, self._waiting = self._waiting, []
        for place, mark in waiting:
            if _mark_of(place.value) == mark:
                self._waiting.append((place, mark))
            elif place.is_per_worker:
                notices.warn_of_difference(place, is_kept=True)
            elif place.rule.is_missing and place.changes_early:
                notices.warn_of_updates_in_turn(place)
            elif place.rule is Rule.LOCAL or place.changes_early:
                notices.log_rule(place)


def _mark_of(value: object, depth: int = 2) -> object:
    """Return a fingerprint that compares equal only while ``value`` is unchanged."""
    if isinstance(value, SCALARS):
        return repr(value)
    if isinstance(value, Tensor):
        return stamp_of(value)
    if isinstance(value, COLLECTIONS) and depth and len(value) <= MAX_COMPARED_MEMBERS:
        return [_mark_of(member, depth - 1) for member in members(value)]
    return object()
