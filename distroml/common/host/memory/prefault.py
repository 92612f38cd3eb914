"""Prefaulting of a forked process's pages, based on the pages that a running sibling has used.

After a fork, the first use of each page is a fault, and the first write a copy. Processes that run the same code use nearly the
same pages. This is advice to the kernel: contents never change, and nothing happens before Linux 5.14.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from mmap import PAGESIZE
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.memory.advice import POPULATE_READ, POPULATE_WRITE, advise

_PRIVATE: Final = re.compile(r"^([0-9a-f]+)-([0-9a-f]+) r([w-]).p ", re.MULTILINE)
_ENTRY_BYTES: Final = 8
"""The size of one entry of ``/proc/PID/pagemap``. On little-endian machines its last byte holds the flags."""
_PRESENT, _FILE, _EXCLUSIVE = 0x80, 0x20, 0x01
_USES: Final = bytes(
    ord("w") if flags & (_PRESENT | _FILE | _EXCLUSIVE) == _PRESENT | _EXCLUSIVE
    else ord("r") if flags & _PRESENT and flags & _FILE
    else ord("-")
    for flags in range(256)
)  # fmt: skip
"""Translation table from pagemap flags to ``w`` (a written page), ``r`` (a file page that was read) or ``-``."""


class Span(NamedTuple):
    """A range of consecutive pages that were all written, or all read."""

    address: int
    size_bytes: int
    is_written: bool


def used_by(sibling: int) -> Generator[Span, None, None]:
    """Yield the ranges of this process's private mappings that another fork of its parent has used.

    Args:
        sibling: the pid of the other process.

    Raises:
        OSError: the sibling has exited, or may not be inspected.
    """
    with open(f"/proc/{sibling}/pagemap", "rb", buffering=0) as pagemap:
        for begin, end, access in _PRIVATE.findall(Path("/proc/self/maps").read_text()):
            first, last = int(begin, 16) // PAGESIZE, int(end, 16) // PAGESIZE
            entries = os.pread(
                pagemap.fileno(), (last - first) * _ENTRY_BYTES, first * _ENTRY_BYTES
            )
            uses = entries[_ENTRY_BYTES - 1 :: _ENTRY_BYTES].translate(_USES)
            for run in re.finditer(b"w+|r+" if access == "w" else b"r+", uses):
                address = (first + run.start()) * PAGESIZE
                yield Span(address, len(run[0]) * PAGESIZE, run[0].startswith(b"w"))


def touch(span: Span) -> None:
    """Fault in the pages of ``span`` now."""
    advise(span.address, span.size_bytes, POPULATE_WRITE if span.is_written else POPULATE_READ)
