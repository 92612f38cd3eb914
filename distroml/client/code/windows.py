"""Handling of paths and line endings for code submitted from Windows to Linux nodes."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from distroml.errors import InvalidSpec

_PROGRAM_STARTS: Final = (b"#!", b"\x7fELF")
_FIRST_LINE_BYTES: Final = 4096


def is_here() -> bool:
    """Return whether this machine runs Windows."""
    return sys.platform == "win32"


def with_slashes(path: str) -> str:
    """Replace backslashes in a path with slashes on Windows. Elsewhere, return it unchanged."""
    return path.replace("\\", "/") if is_here() else path


def with_literal_backslashes(command: str) -> str:
    r"""Escape a command's backslashes on Windows, so that ``src\train.py`` survives POSIX shell splitting."""
    if not is_here():
        return command
    return re.sub(
        r"""'[^']*'|"(?:\\.|[^"\\])*"|\\\\|(\\)(?=[\w.])""",
        lambda match: match[0] + (match[1] or ""),
        command,
    )


def search_path(value: str) -> list[str]:
    """Split a ``PYTHONPATH`` into directories. On Windows, both ``;`` and ``:`` are accepted as separators."""
    if not is_here():
        return value.split(":")
    return re.findall(r"(?:[A-Za-z]:[\\/])?[^:;]+", value)


def looks_like_relative_path(word: str) -> bool:
    """Return whether this is Windows and ``word`` looks like a relative path with backslashes."""
    return is_here() and re.fullmatch(r"[\w.-]+(\\[\w.-]+)+\\?", word) is not None


def check_not_on_a_drive(path: str, field: str) -> None:
    """Raise ``InvalidSpec`` if a path that is not uploaded is a Windows drive or UNC path."""
    if is_here() and re.match(r"[A-Za-z]:[\\/]|\\\\[\w.?-]+\\", path):
        raise InvalidSpec(
            f"{field}: {path} is not uploaded, and the nodes run Linux. Name a file of the submitted directory, a path on "
            "the nodes, or a program on their PATH, such as python.",
            field=field,
        )


def is_program(file: Path) -> bool:
    """Return whether a file starts with a shebang or ELF header, since Windows has no executable bit."""
    with file.open("rb") as opened:
        return opened.read(max(map(len, _PROGRAM_STARTS))).startswith(_PROGRAM_STARTS)


def has_crlf(file: Path) -> bool:
    """Return whether a file's first line ends in CRLF, which breaks shell scripts and shebangs on Linux."""
    try:
        with file.open("rb") as opened:
            return opened.readline(_FIRST_LINE_BYTES).endswith(b"\r\n")
    except OSError:  # a directory, or the upload will report it
        return False


def crlf_advice(path: str) -> str:
    """Return the message that explains how to fix a script with CRLF line endings."""
    return (
        f"{path} has Windows line endings (CRLF), which shells on Linux cannot read. Save it with LF; "
        "the line '*.sh text eol=lf' in .gitattributes keeps git from changing that."
    )
