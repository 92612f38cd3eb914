"""Reads the errors and frames in the text of a traceback, and quotes them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from distroml.common.text.printable import SEQUENCE

MAX_OWN_FRAMES: Final = 3
MAX_PATH_CHARACTERS: Final = 36
_HEADER: Final = re.compile(r"(Original )?Traceback \(most recent call last\):\Z")
_FRAME: Final = re.compile(r'  File "(.*)", line (\d+)(?:,? in (.*))?\Z')
_BETWEEN: Final = ("During handling of the above", "The above exception was")
_LIBRARY: Final = re.compile(
    r"\A<(?!string>|stdin>)|.*/(?:site|dist)-packages/|.*/lib(?:64)?/python3[\d.t]*/|.*/(?=distroml/runtime/)"
)
"""The part of a path that shows a file to be a library's."""
_QUALIFIER: Final = re.compile(r"\A(?:\w+\.)+(?=[A-Z_]\w*(?::|\Z))")


class Frame(NamedTuple):
    """One frame of a traceback."""

    file: str
    line: int
    function: str
    source: str = ""

    @property
    def is_own(self) -> bool:
        """Whether the frame is in the user's code, and not in a library."""
        return _LIBRARY.match(self.file) is None

    @property
    def place(self) -> str:
        """The end of the file's path with the line, as in ``models/gpt.py:41``."""
        path = self.file if self.file.startswith("<") else _LIBRARY.sub("", self.file, count=1)
        parts = PurePosixPath(path).parts
        while len(parts) > 1 and len(path) > MAX_PATH_CHARACTERS:
            parts = parts[1:]
            path = "/".join(parts)
        return f"{path}:{self.line}"


class Error(NamedTuple):
    """One exception of a chain."""

    lines: list[str]
    """Its type and message."""
    frames: list[Frame]
    is_original: bool = False
    """Whether it was raised in a child process, and the error before it only passes it on."""

    @property
    def headline(self) -> str:
        """The first line of the message, with the type's name but not its module."""
        return _QUALIFIER.sub("", self.lines[0]).rstrip(": ") if self.lines else ""

    @property
    def text(self) -> str:
        return "\n".join(self.lines)


def errors_in(traceback: str) -> list[Error]:
    """Return the exceptions of a traceback in the order in which it prints them. Its beginning may be cut off."""
    errors = [Error([], [])]
    for line in SEQUENCE.sub("", traceback).splitlines():
        last = errors[-1]
        if header := _HEADER.match(line):
            is_passed_on = bool(header[1]) or "terminated with the following error" in last.text
            errors.append(Error([], [], is_passed_on))
        elif frame := _FRAME.match(line):
            if last.lines:
                is_passed_on = "in DataLoader worker" in last.text
                errors.append(last := Error([], [], is_passed_on))
            last.frames.append(Frame(frame[1], int(frame[2]), frame[3] or ""))
        elif line.startswith(" ") and not last.lines:
            if last.frames and not last.frames[-1].source and line.strip(" ^~"):
                last.frames[-1] = last.frames[-1]._replace(source=line.strip())
        elif line.strip() and not line.startswith(_BETWEEN):
            last.lines.append(line.strip())
    return [error for error in errors if error.frames or error.lines]


def own_place(frames: Sequence[Frame]) -> str:
    """Return `` at train.py:41`` for the user's innermost frame, or nothing if there is none."""
    return next((f" at {frame.place}" for frame in reversed(frames) if frame.is_own), "")


def quoted(frames: Sequence[Frame], most: int = MAX_OWN_FRAMES) -> list[str]:
    """Return lines of evidence with the user's innermost frames and the very last one, outermost first."""
    shown = [frame for frame in frames if frame.is_own][-most:]
    shown += [frame for frame in frames[-1:] if not frame.is_own]
    return [
        f"  {frame.place}"
        + (f" in {frame.function}" if frame.function else "")
        + (f": {frame.source}" if frame.source and frame.is_own else "")
        for frame in shown
    ]


def brief(text: str, most: int) -> str:
    """Return ``text`` on one line without a final full stop, cut at a word if it has more than ``most`` characters."""
    line = " ".join(SEQUENCE.sub("", text).split()).rstrip(".")
    if len(line) <= most:
        return line
    whole_words = line[:most].rpartition(" ")[0]
    return f"{whole_words if len(whole_words) > most // 2 else line[:most]} [...]"
