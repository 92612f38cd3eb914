"""Logs are kept as far as they were written, open or not. A log is recognized by its name, or by
how it is written."""

from __future__ import annotations

import os
import time

from distroml.runtime.folder import names
from distroml.runtime.folder.formats import MAX_PARSED_BYTES, is_lines
from distroml.runtime.folder.holding import Held
from distroml.runtime.folder.ledger import Ledger
from distroml.runtime.folder.saves import PATIENCE_S
from distroml.runtime.folder.versions import Versions
from distroml.runtime.folder.writers import Scripts, Writers
from distroml.trees import Entry, name_of

MARKER_BYTES = 64
EVERY_S = 1.0
BYTES_PER_S = 1024**2
"""A log is copied as a whole, so a long one less often, and not during a recovery."""


class Logs:
    """The log files of one ledger."""

    def __init__(self, ledger: Ledger, versions: Versions, writers: Writers) -> None:
        self._ledger, self._versions, self._writers = ledger, versions, writers
        self._due_s: dict[str, float] = {}
        self._shorter_since_s: dict[str, float] = {}

    def acts_as_one(self, path: str, file: Held, *, is_open: bool, grows: bool) -> bool:
        """Whether a file is written like a log."""
        ledger, is_state = self._ledger, names.is_state(path)
        if file.link or names.is_temporary(path) or (is_state and not path.endswith(".txt")):
            return False
        if not is_open:
            return _has_more_lines(file, ledger.entries.get(path))
        if path not in ledger.opened:
            return file.is_appended_to()
        return grows and not is_state and path not in ledger.closed and is_lines(file.descriptor)

    def keep(self, path: str, file: Held, scripts: Scripts) -> bool:
        """Copy it, unless it is half rewritten; False where that is left for later."""
        ledger, size_bytes, now_s = self._ledger, file.stamp.size_bytes, time.monotonic()
        before = ledger.entries.get(path)
        if before and size_bytes < before.size_bytes and not self._begins_anew(path, file, scripts):
            return True
        self._shorter_since_s.pop(path, None)
        if now_s < self._due_s.get(path, 0.0) or (
            scripts is Scripts.KILLED and size_bytes > BYTES_PER_S
        ):
            return False
        ledger.check_room([path])
        ledger.entries[path], ledger.settled[path] = self._versions.add(path, file), file.stamp
        self._due_s[path] = now_s + max(EVERY_S, size_bytes / BYTES_PER_S)
        return True

    def _begins_anew(self, path: str, file: Held, scripts: Scripts) -> bool:
        """Whether the file shrank because the log was restarted, rather than because a table is
        being rewritten."""
        if scripts in (Scripts.DONE, Scripts.STOPPED) or path.endswith((".log", "-wal")):
            return True
        if scripts is not Scripts.RUNNING:
            return False
        now_s = time.monotonic()
        lasts = now_s - self._shorter_since_s.setdefault(path, now_s) >= PATIENCE_S
        return (file.freeze() or lasts) and self._writers.are_well()


def _has_more_lines(file: Held, before: Entry | None) -> bool:
    """Whether a file is its last version with something appended to its lines."""
    if before is None or not 0 < before.size_bytes < min(file.stamp.size_bytes, MAX_PARSED_BYTES):
        return False
    if not is_lines(file.descriptor):
        return False
    head = os.pread(file.descriptor, before.size_bytes, 0)
    return head.endswith(b"\n") and name_of(head) == before.blob


def is_note(file: Held) -> bool:
    """Whether a new file looks like a marker or the first lines of a log, which scripts write at once."""
    size_bytes = file.stamp.size_bytes
    return size_bytes <= MARKER_BYTES or (
        is_lines(file.descriptor) and os.pread(file.descriptor, 1, size_bytes - 1) == b"\n"
    )
