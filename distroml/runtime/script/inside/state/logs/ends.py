"""The end of a log file at a step boundary, and the decision of how a replacement process continues the file."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

TAIL_BYTES = 16 * 1024
"""The size of the log tail sent in each step. It identifies the file and restores unreplicated bytes."""


class Deflation(Struct, frozen=True, array_like=True):
    """The in-memory state of a gzip stream: pending output, CRC and uncompressed length."""

    pending: bytes
    crc: int
    length: int


class End(Struct, frozen=True, array_like=True):
    """The size, last bytes and write position of one log file at a step boundary."""

    path: str
    """The path relative to the working directory, or absolute if the file is outside it."""
    size: int
    tail: bytes = b""
    is_exclusive: bool = False
    """Whether only this rank's later steps write beyond ``size``, so that a replay will rewrite those bytes."""
    is_open: bool = False
    offset: int | None = None
    """The offset of the script's next write, or None in append mode."""
    encoder: str = ""
    """The name of the compression or archive module, such as ``lzma``, that buffers part of the file, or ""."""
    deflation: Deflation | None = None

    @property
    def tail_start(self) -> int:
        return self.size - len(self.tail)


class Repair(NamedTuple):
    """The actions that a replacement process takes to continue a log file."""

    continues: bool = False
    """Whether to rewrite the tail and continue at the lost process's position."""
    truncates: bool = False
    warning: str = ""
    """A clause about the file, for the job's log."""


def repair(lost: End, size: int, tail: bytes, *, is_open: bool, is_exclusive: bool) -> Repair:
    """Decide how to continue a log whose end the lost process recorded in ``lost``.

    Only bytes that this rank will write again are removed.

    Args:
        size: the size of the file that the newcomer finds.
        tail: that file's bytes at the position of ``lost.tail``.
        is_open: whether the newcomer has the file open.
        is_exclusive: whether no other rank on the newcomer's node writes it.
    """
    may_truncate = lost.is_exclusive and is_exclusive
    is_same = lost.tail.startswith(tail) or (may_truncate and lost.tail_start == 0)
    reaches = size >= lost.tail_start
    if lost.encoder and not (lost.deflation and is_open and may_truncate and is_same and reaches):
        return Repair(
            warning=f"lacks what {lost.encoder} had in the lost process's memory, and may be unreadable"
        )
    if not reaches:
        return Repair(warning=f"lacks {lost.size - size:,} bytes that the lost process had written")
    if not is_same:
        return Repair(warning="was rewritten meanwhile, and may lack lines or have some twice")
    if lost.is_open and not is_open:
        warning = "was open in the lost process but is not in the new one, which may replace it or write elsewhere"
        return Repair(continues=True, warning=warning)
    if size > lost.size and not may_truncate and lost.offset is None:
        return Repair(warning="may get the lines of the repeated steps twice")
    return Repair(continues=True, truncates=may_truncate)
