"""What differs when code is submitted from Windows, to nodes that run Linux."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from distroml.errors import InvalidSpec

_PROGRAM_STARTS: Final = (b"#!", b"\x7fELF")
_FIRST_LINE_BYTES: Final = 4096


def is_here() -> bool:
    """Whether this machine runs Windows."""
    return sys.platform == "win32"


def with_slashes(path: str) -> str:
    """A path that was typed on this machine, with the separators of the nodes."""
    return path.replace("\\", "/") if is_here() else path


def with_literal_backslashes(command: str) -> str:
    r"""A command line in which ``src\train.py`` survives being split as by a POSIX shell."""
    if not is_here():
        return command
    return re.sub(
        r"""'[^']*'|"(?:\\.|[^"\\])*"|\\\\|(\\)(?=[\w.])""",
        lambda found: found[0] + (found[1] or ""),
        command,
    )


def search_path(value: str) -> list[str]:
    """The directories of a ``PYTHONPATH``, which on Windows may be written for either system."""
    if not is_here():
        return value.split(":")
    return re.findall(r"(?:[A-Za-z]:[\\/])?[^:;]+", value)


def looks_like_relative_path(word: str) -> bool:
    """Whether a word that was typed here has backslashes that are probably separators."""
    return is_here() and re.fullmatch(r"[\w.-]+(\\[\w.-]+)+\\?", word) is not None


def check_not_on_a_drive(path: str, field: str) -> None:
    """Raises ``InvalidSpec`` for a path that only Windows can have. It is given those that are not shipped."""
    if is_here() and re.match(r"[A-Za-z]:[\\/]|\\\\[\w.?-]+\\", path):
        raise InvalidSpec(
            f"{field}: {path} is not uploaded, and the nodes run Linux. Name a file of the submitted directory, a path on "
            "the nodes, or a program on their PATH, such as python.",
            field=field,
        )


def is_program(file: Path) -> bool:
    """Whether Linux could run it. Windows has no executable bit that would say so."""
    with file.open("rb") as opened:
        return opened.read(max(map(len, _PROGRAM_STARTS))).startswith(_PROGRAM_STARTS)


def has_crlf(file: Path) -> bool:
    """Whether its first line ends as on Windows. Shells and ``#!`` take the carriage return for part of a word."""
    try:
        with file.open("rb") as opened:
            return opened.readline(_FIRST_LINE_BYTES).endswith(b"\r\n")
    except OSError:  # a directory, or the upload will report it
        return False


def crlf_advice(path: str) -> str:
    """For a script of which ``has_crlf`` holds."""
    return (
        f"{path} has Windows line endings (CRLF), which shells on Linux cannot read. Save it with LF; "
        "the line '*.sh text eol=lf' in .gitattributes keeps git from changing that."
    )
