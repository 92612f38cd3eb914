"""Diagnosis of a script's failure from its exit code, torchrun's error file and its last traceback."""

from __future__ import annotations

import contextlib
import json
import platform
import re
import signal
from pathlib import Path
from typing import Any, Final

from distroml.model.reports import ProgramEnd
from distroml.runtime.control.worker_side.error_text import (
    MAX_ERROR_BYTES,
    MAX_TRACEBACK_BYTES,
    clip,
)

READ_BYTES = 64 * 1024
"""The number of bytes read from the end of a script's output."""
_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
"""The prefix that torch adds to each traceback line once the process group exists."""
_BEGINNING: Final = "Traceback (most recent call last):\n"
_NOT_COMPILED: Final = re.compile(
    r'^  File ".*", line \d+\n(?: .*\n)*((?:Syntax|Indentation|Tab)Error: .*)\s*\Z', re.MULTILINE
)
"""The output that Python prints instead of a traceback when it cannot compile the script itself."""
MAX_LINE_BYTES = 300
MAX_ADVISED_BYTES = 200
"""The length limit for an error that is followed by advice, so that a job's failure reason fits both."""
_ADVICE: Final = {
    r"ModuleNotFoundError": (
        "Install the package on all nodes, or name it in a requirements file (--environment, which serves the command "
        "'python'); a module of your own must be among the files that are submitted"
    ),
    r"SyntaxError": (
        f"If it runs for you, note that 'python' is Python {platform.python_version()} on this node; "
        "the command may name another one"
    ),
    r"FileNotFoundError.*: '[^/]": "If the submit left it out, a line '!PATH' in .distromlignore includes it",
    r".*(EADDRINUSE|[Aa]ddress already in use)": "A script that starts its own ranks needs --workers 1",
}
"""Advice for common errors, by a pattern for the start of the message."""
_IN_USER_NAMESPACE: Final = re.compile(
    r"^(sudo: .* must be owned by uid 0|fusermount3?: mount failed|Bad owner or permissions on /etc/)",
    re.MULTILINE,
)
"""The messages of programs that need real root, which the user namespace of ``same_path`` hides."""
_NAMESPACE_ADVICE: Final = (
    "If sudo, fusermount or ssh works outside of jobs, set DISTROML_SAME_PATH=0 in the job's env"
)


def end_of(exit_code: int, at: float, error_file: Path, output: str) -> ProgramEnd:
    """Describe how a script failed, with its error, its traceback and advice for common causes.

    Args:
        at: the time of the exit.
        error_file: the file to which ``@record`` of ``torch.distributed.elastic`` writes an exception.
        output: the end of the script's output.
    """
    error, traceback = _recorded(error_file)
    if not error and exit_code in (1, -signal.SIGABRT):  # Gloo's threads abort a Python that ends
        error, traceback = last_traceback(output)
    if advice := next((text for start, text in _ADVICE.items() if re.match(start, error)), None):
        error = f"{clip(error, MAX_ADVISED_BYTES)}. {advice}"
    last_line = output.strip().replace("\r", "\n").rpartition("\n")[2] if exit_code > 0 else ""
    if exit_code > 0 and not advice and _IN_USER_NAMESPACE.search(output):
        error = f"{clip(error or last_line, MAX_ADVISED_BYTES)}. {_NAMESPACE_ADVICE}"
    return ProgramEnd(
        last_line="" if last_line.startswith("distroml: ") else clip(last_line, MAX_LINE_BYTES),
        exit_code=exit_code,
        at=at,
        error=clip(error, MAX_ERROR_BYTES),
        traceback=clip(traceback, MAX_TRACEBACK_BYTES, keep_end=True),
    )


def last_traceback(output: str) -> tuple[str, str]:
    """Return the error line and the full text of the last traceback in ``output``, or two empty strings."""
    text = _PREFIX.sub("", output.replace("\r\n", "\n"))
    _, beginning, rest = text.rpartition(_BEGINNING)
    if not beginning:
        match = _NOT_COMPILED.search(text)
        return (match[1], match[0]) if match else ("", "")
    lines: list[str] = []
    for line in rest.splitlines():
        lines.append(line)
        if line and not line[0].isspace():
            return line, beginning + "\n".join(lines)
    return "", ""


def end_of_file(path: Path, since: int = 0) -> str:
    """Return up to ``READ_BYTES`` from the end of a file, starting no earlier than offset ``since``."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        size = file.seek(0, 2)
        file.seek(max(since if since <= size else 0, size - READ_BYTES))
        return file.read().decode(errors="replace")
    return ""


def _recorded(path: Path) -> tuple[str, str]:
    """Return the error and traceback in torchrun's error file, in either of its formats."""
    message: Any = None
    with contextlib.suppress(OSError, ValueError):
        document = json.loads(path.read_bytes())
        message = document.get("message") if isinstance(document, dict) else None
    if isinstance(message, str):
        return message.strip().rpartition("\n")[2], message
    if not isinstance(message, dict):
        return "", ""
    extra_info = message.get("extraInfo")
    callstack = extra_info.get("py_callstack") if isinstance(extra_info, dict) else ""
    return str(message.get("message", "")), str(callstack or "")
