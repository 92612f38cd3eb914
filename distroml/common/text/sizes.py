"""Numbers of bytes and of files for people."""

from __future__ import annotations


def size(count: object) -> str:
    """Bytes in the largest binary unit that keeps it at least 1."""
    if not isinstance(count, int | float):
        return "-"
    value, units = float(count), ["B", "KiB", "MiB", "GiB", "TiB"]
    while round(value, 1) >= 1024 and len(units) > 1:
        value, units = value / 1024, units[1:]
    return f"{value:.0f} {units[0]}" if units[0] == "B" else f"{value:.1f} {units[0]}"


def files_and_size(count: int, size_bytes: int) -> str:
    """Such as ``1,200 files, 3.4 MiB``."""
    return f"{count:,} {'file' if count == 1 else 'files'}, {size(size_bytes)}"
