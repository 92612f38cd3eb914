"""Bounds the old versions of files that a process holds for a rollback.

Of each file, at most two are held. One is from the newest snapshot. The other is from the snapshot before, or once the file has
been saved twice since the newest, the one that the present save replaces.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from typing import NamedTuple

from ...save_files import LARGE_BYTES
from .. import segments
from ..segments import SETUP
from ..versions import ROOM_FACTOR

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

CHECK_ROOM_S = 1.0
STEPS_TO_FINISH = 2
"""The steps after which a save is whole on all ranks, so that no rollback needs the version that it has replaced."""


class Held(NamedTuple):
    """One old version, and when the script has replaced or removed it."""

    file: str
    size_bytes: int
    interval: int
    step: int
    is_intermediate: bool
    """Whether it was written after the newest snapshot. It then serves only if the save that replaces it is interrupted."""


def outdated(held: Iterable[Held], new: Held, *, is_essential: bool) -> list[Held]:
    """Return the versions that give way to a new one."""
    oldest = new.interval - (not (new.is_intermediate and is_essential))
    return [
        old
        for old in held
        if old.interval != SETUP
        if old.interval < oldest or (is_essential and old.is_intermediate and old.step < new.step)
    ]


class Holding:
    """The old versions of one process."""

    def __init__(self) -> None:
        self._held: dict[str, Held] = {}
        self._intermediate: list[Held] = []
        self._total_bytes, self._checked_s = 0, 0.0
        self._released_for: object = None
        self.is_full = False
        """Whether a write has found no room. Quotas do not show as free space, so no large file is held after that."""

    def add(self, new: Held, *, is_essential: bool) -> bool:
        """Make way for a version, and return whether there is room to hold it."""
        if (occasion := (new[2:], is_essential)) != self._released_for:
            self._released_for = occasion
            self._release(outdated(self._held.values(), new, is_essential=is_essential))
        if self.is_full and new.size_bytes >= LARGE_BYTES:
            return False
        free_bytes = shutil.disk_usage(os.path.dirname(new.file)).free
        if free_bytes < ROOM_FACTOR * (self._total_bytes + new.size_bytes):
            return False
        self._held[new.file] = new
        self._total_bytes += new.size_bytes
        self._intermediate += [new] * new.is_intermediate
        return True

    def is_due(self) -> bool:
        """Return whether ``tend`` has anything to do. This is asked after every step."""
        if self._intermediate:
            return True
        return (
            self._total_bytes >= LARGE_BYTES and time.monotonic() > self._checked_s + CHECK_ROOM_S
        )

    def tend(self, step: int) -> None:
        """Free what finished saves have replaced, and everything large if others are filling the disk."""
        self._release([old for old in self._intermediate if old.step + STEPS_TO_FINISH <= step])
        self._intermediate = [old for old in self._intermediate if old.file in self._held]
        if time.monotonic() > self._checked_s + CHECK_ROOM_S:
            self.leave_room()

    def leave_room(self) -> None:
        """Free the large versions unless the disk has room for twice as much again."""
        self._checked_s = time.monotonic()
        large = [
            old
            for old in self._held.values()
            if old.size_bytes >= LARGE_BYTES and old.interval != SETUP
        ]
        for folder in {os.path.dirname(old.file) for old in large}:
            with contextlib.suppress(OSError):
                if shutil.disk_usage(folder).free < ROOM_FACTOR // 2 * self._total_bytes:
                    self._release(large)

    def make_room(self, roots: Iterable[str]) -> bool:
        """Free the large versions of all ranks, since a write has found no room. Return whether there were any."""
        self.is_full, has_freed = True, False
        for segment in (segment for root in roots for segment in segments.segments_in(root)):
            for file in segment.old_versions() if segment.interval != SETUP else ():
                with contextlib.suppress(OSError):
                    if os.lstat(file).st_size >= LARGE_BYTES:
                        os.unlink(file)
                        has_freed = True
        return has_freed

    def forget(self, is_gone: Callable[[Held], bool]) -> None:
        """Stop counting versions that have been removed with their segments."""
        for old in list(filter(is_gone, self._held.values())):
            self._total_bytes -= self._held.pop(old.file).size_bytes

    def _release(self, versions: list[Held]) -> None:
        for old in versions:
            if self._held.pop(old.file, None):
                self._total_bytes -= old.size_bytes
                with contextlib.suppress(OSError):
                    os.unlink(old.file)
