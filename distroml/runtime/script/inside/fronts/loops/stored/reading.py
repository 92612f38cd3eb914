"""Reads a project's file of stored marks."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from distroml.runtime.script.inside.fronts.loops.stored.file import NAME, PROBLEM

MAX_BYTES: Final = 32 * 1024
"""The size that still fits into an environment variable, in which the text reaches the ranks."""


def text_in(folder: Path) -> str:
    """Return the text of a folder's file, or an empty string if it has none. ``parse`` rejects that of an unreadable one."""
    try:
        with (folder / NAME).open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        return ""
    except OSError as error:
        return f"{PROBLEM}{error.strerror}"
    if len(data) > MAX_BYTES:
        return f"{PROBLEM}it has more than {MAX_BYTES // 1024} KiB"
    try:
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except UnicodeDecodeError:
        return f"{PROBLEM}it is not in UTF-8"
    return f"{PROBLEM}it is not text" if "\0" in text else text
