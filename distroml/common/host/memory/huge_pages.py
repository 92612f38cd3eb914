"""Transparent huge pages for the memory that a recovery has to fork, fill and free.

A page fault costs several times as much as copying the page, and a replaced worker touches all its memory for the first time.
All of this is advice to the kernel: contents never change, and nothing happens where huge pages are turned off, where none
is free, or before Linux 6.1.
"""

from __future__ import annotations

import mmap
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from distroml.common.host.memory.advice import COLLAPSE, POPULATE_READ, advise, libc

MALLOC_TUNABLES: Final = ":".join(
    (
        "glibc.malloc.hugetlb=1",
        f"glibc.malloc.mmap_threshold={32 * 2**20}",
        f"glibc.malloc.trim_threshold={64 * 2**20}",
    )
)
"""The value of ``GLIBC_TUNABLES`` that makes malloc use huge pages.

Malloc would raise its thresholds to these values by itself, but only after mapping and unmapping blocks of each size.
"""
MAX_PAGE_BYTES: Final = 2 * 2**20
"""The largest huge page size to use. Larger ones, as with 64 KiB base pages, waste more than they save."""
_SETTINGS: Final = Path("/sys/kernel/mm/transparent_hugepage")
_MAPPING: Final = re.compile(
    r"^([0-9a-f]+)-([0-9a-f]+) rw-p \S+ 00:00 0 *(?:\[heap\])?\n(?:.*\n)*?Anonymous: +(\d+) kB",
    re.MULTILINE,
)
_PROT_NONE, _MAP_FIXED, _MAP_FAILED = 0, 0x10, -1


@cache
def page_bytes() -> int:
    """Return the huge page size, or 0 if huge pages are disabled or too large."""
    try:
        if "[never]" in (_SETTINGS / "enabled").read_text():
            return 0
        size_bytes = int((_SETTINGS / "hpage_pmd_size").read_text())
    except (OSError, ValueError):
        return 0
    return size_bytes if size_bytes <= MAX_PAGE_BYTES else 0


def collapse_own_memory() -> None:
    """Move this process's data into huge pages, so that a fork copies few page table entries and a child's exit frees few."""
    if page_bytes():
        for address, size_bytes in dense_mappings(Path("/proc/self/smaps").read_text()):
            advise(address, size_bytes, COLLAPSE)


def dense_mappings(smaps: str) -> Iterator[tuple[int, int]]:
    """Yield the address and size of each private anonymous mapping that is at least half resident.

    Collapsing sparser mappings, such as stacks, would increase memory use.
    """
    for begin, end, used_kib in _MAPPING.findall(smaps):
        size_bytes = int(end, 16) - int(begin, 16)
        if 2 * int(used_kib) * 1024 >= size_bytes:
            yield int(begin, 16), size_bytes


def collapse_file(descriptor: int) -> None:
    """Back an in-memory file with as many huge pages as fit into its size.

    By default, page faults in shared memory allocate only small pages, but ``MADV_COLLAPSE`` can merge them.
    """
    page = page_bytes()
    size_bytes = page and os.fstat(descriptor).st_size // page * page
    if not size_bytes:
        return
    with suppress(OSError):
        for offset in range(0, size_bytes, page):
            os.posix_fallocate(descriptor, offset, 1)  # a range without any page is not collapsed
    private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    # The file has to be mapped at a multiple of the huge page size.
    room = libc().mmap(None, size_bytes + page, _PROT_NONE, private, -1, 0)
    if room == _MAP_FAILED:
        return
    aligned, access = room + -room % page, mmap.PROT_READ | mmap.PROT_WRITE
    shared = mmap.MAP_SHARED | _MAP_FIXED
    if libc().mmap(aligned, size_bytes, access, shared, descriptor, 0) == aligned:
        advise(aligned, size_bytes, COLLAPSE)
    libc().munmap(room, size_bytes + page)


def populate(address: int, size_bytes: int) -> None:
    """Map all pages of a shared mapping in one call, to avoid a page fault for each."""
    before = address % mmap.PAGESIZE
    advise(address - before, before + size_bytes, POPULATE_READ)
