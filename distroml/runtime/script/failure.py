"""Why a script ended: from its exit code, torchrun's error file and the last traceback that it printed."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path
from typing import Any, Final

from distroml.reports import ProgramEnd
from distroml.runtime.control.error_text import MAX_ERROR_BYTES, MAX_TRACEBACK_BYTES, clip

READ_BYTES = 64 * 1024
"""Of the end of what it printed."""
_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
"""What torch puts before each line of a traceback once the ranks have met."""
_BEGINNING: Final = "Traceback (most recent call last):\n"


def end_of(exit_code: int, at: float, error_file: Path, output: str) -> ProgramEnd:
    """What can be told of a script's end.

    Args:
        error_file: where ``@record`` of ``torch.distributed.elastic`` leaves an exception.
        output: the end of what it printed.
    """
    error, traceback = _recorded(error_file)
    if not error and exit_code > 0:
        error, traceback = last_traceback(output)
    return ProgramEnd(
        exit_code=exit_code,
        at=at,
        error=clip(error, MAX_ERROR_BYTES),
        traceback=clip(traceback, MAX_TRACEBACK_BYTES, keep_end=True),
    )


def last_traceback(output: str) -> tuple[str, str]:
    """The error and the whole text of the last traceback in what a program printed; empty where there is none."""
    text = _PREFIX.sub("", output.replace("\r\n", "\n"))
    _, beginning, rest = text.rpartition(_BEGINNING)
    if not beginning:
        return "", ""
    taken: list[str] = []
    for line in rest.splitlines():
        taken.append(line)
        if line and not line[0].isspace():
            return line, beginning + "\n".join(taken)
    return "", ""


def end_of_file(path: Path, since: int = 0) -> str:
    """The last part of a file that was written behind ``since``."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        size = file.seek(0, 2)
        file.seek(max(min(since, size), size - READ_BYTES))
        return file.read().decode(errors="replace")
    return ""


def _recorded(path: Path) -> tuple[str, str]:
    """Error and traceback in torchrun's error file, whose form has changed over time."""
    message: Any = None
    with contextlib.suppress(OSError, ValueError):
        document = json.loads(path.read_bytes())
        message = document.get("message") if isinstance(document, dict) else None
    if isinstance(message, str):
        return message.strip().rpartition("\n")[2], message
    if not isinstance(message, dict):
        return "", ""
    more = message.get("extraInfo")
    told = more.get("py_callstack") if isinstance(more, dict) else ""
    return str(message.get("message", "")), str(told or "")
