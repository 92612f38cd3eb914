"""Tells logs from saves by how they are written, where their names do not."""

from __future__ import annotations

import os

from distroml.runtime.folder.formats import MAX_PARSED_BYTES, is_lines
from distroml.runtime.folder.holding import Held
from distroml.trees import Entry, name_of

MARKER_BYTES = 64


def has_more_lines(file: Held, before: Entry | None) -> bool:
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
