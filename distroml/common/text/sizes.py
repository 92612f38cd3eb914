"""Human-readable formatting of byte sizes and file counts."""

from __future__ import annotations


def size(count: object) -> str:
    """Format a byte count with a binary unit, as in ``3.4 MiB``. Return ``-`` if ``count`` is not a number."""
    if not isinstance(count, int | float):
        return "-"
    value, units = float(count), ["B", "KiB", "MiB", "GiB", "TiB"]
    while round(value, 1) >= 1024 and len(units) > 1:
        value, units = value / 1024, units[1:]
    return f"{value:.0f} {units[0]}" if units[0] == "B" else f"{value:.1f} {units[0]}"


def files_and_size(count: int, size_bytes: int) -> str:
    """Format a file count and total size, as in ``1,200 files, 3.4 MiB``."""
    return f"{count:,} {'file' if count == 1 else 'files'}, {size(size_bytes)}"
