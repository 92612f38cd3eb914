"""Diagnosis of a script's failure from its exit code, torchrun's error file and its last output."""

from __future__ import annotations

import contextlib
import json
import platform
import re
import signal
from pathlib import Path
from typing import Any, Final, NamedTuple

from distroml.model.jobs.evidence.sentences import code_in
from distroml.model.reports import MISCONFIGURED_EXIT, ProgramEnd
from distroml.runtime.accelerators.health.device_errors import (
    device_error_in,
    names_device_or_network,
    network_error_in,
)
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
_IGNORED: Final = re.compile(
    rf"^Exception ignored .*\n{re.escape(_BEGINNING)}(?: .*\n)*.*\n?", re.MULTILINE
)
"""The traceback of a destructor or exit handler, which often follows that of the real error."""
_CHAINED: Final = ("another exception occurred:", "the following exception:")
_FATAL: Final = re.compile(r"what\(\): +|\[F\d* ")
"""The start of a C++ exception that nothing caught, or of a fatal line in torch's log."""
_ABORTS: Final = (-signal.SIGABRT, 128 + signal.SIGABRT)
"""The exit codes of an aborted process, and of a shell that ran it."""
MESSAGE_LINES = 10
"""The number of lines that one error message is taken to span, without stack traces."""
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


class NativeText(NamedTuple):
    """The native output of a script under ``distroml-run``, which its log lacks."""

    last_message: str = ""
    """The last text that the C library wrote to stderr, possibly followed by remains of earlier ones."""
    of_all_ranks: str = ""
    """The end of the launcher's stderr, if that is a file."""


def end_of(
    exit_code: int, at: float, error_file: Path, output: str, native: NativeText | None = None
) -> ProgramEnd:
    """Describe how a script failed, with its error, its traceback and advice for common causes.

    Args:
        at: the time of the exit.
        error_file: the file to which ``@record`` of ``torch.distributed.elastic`` writes an exception.
        output: the end of the script's output.
        native: given under ``distroml-run``, to which the advice about submitted jobs does not apply.
    """
    error, traceback = _recorded(error_file)
    if not error:
        error, traceback = _printed(exit_code, output, native or NativeText())
    advice = next((text for start, text in _ADVICE.items() if re.match(start, error)), None)
    if advice and native is None:
        error = f"{clip(error, MAX_ADVISED_BYTES)}. {advice}"
    last_line = output.strip().replace("\r", "\n").rpartition("\n")[2] if exit_code > 0 else ""
    if exit_code > 0 and not advice and native is None and _IN_USER_NAMESPACE.search(output):
        error = f"{clip(error or last_line, MAX_ADVISED_BYTES)}. {_NAMESPACE_ADVICE}"
    return ProgramEnd(
        last_line="" if last_line.startswith("distroml: ") else clip(last_line, MAX_LINE_BYTES),
        exit_code=exit_code,
        at=at,
        code=code_in(error),
        error=clip(error, MAX_ERROR_BYTES),
        traceback=clip(traceback, MAX_TRACEBACK_BYTES, keep_end=True),
    )


def last_traceback(output: str) -> tuple[str, str]:
    """Return the error line and the full text of the last traceback in ``output``, or two empty strings."""
    text = _plain(output)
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


def _printed(exit_code: int, output: str, native: NativeText) -> tuple[str, str]:
    """Return the error that ended a script according to its output, and the text that shows it."""
    text, has_aborted = _plain(output), exit_code in _ABORTS
    # Gloo's threads abort a Python that ends with a traceback.
    error, traceback = last_traceback(text) if exit_code == 1 or has_aborted else ("", "")
    messages = []
    if has_aborted:
        own = fatal_message(native.last_message) or fatal_message(text)
        messages.append(own or fatal_message(native.of_all_ranks))
    last_lines = message_lines(text)[-MESSAGE_LINES:]
    if (has_aborted or exit_code > 0) and exit_code != MISCONFIGURED_EXIT and not any(messages):
        if error not in last_lines:  # otherwise they are what followed the error
            messages.append(last_lines)
        if not error:
            messages.append(message_lines(native.last_message)[:MESSAGE_LINES])
    for message in map("\n".join, messages):
        if fault := device_error_in(message) or network_error_in(message):
            return fault, message
    return error, _with_context(text, error, traceback)


def _with_context(text: str, error: str, traceback: str) -> str:
    """Add to a traceback what decides whether a device or the network caused it.

    That is the errors chained before it, and the further lines of its message, where NCCL gives its reason.
    """
    before, found, after = text.rpartition(traceback) if traceback else ("", "", "")
    chain: list[str] = []
    while found and before.rstrip().endswith(_CHAINED):
        before, found, earlier = before.rpartition(_BEGINNING)
        chain[:0] = message_lines(earlier)[:MESSAGE_LINES] if found else ()
    if not names_device_or_network("\n".join((*chain, error))):
        return traceback
    rest = message_lines(after)[:MESSAGE_LINES]
    return "\n".join((*chain, traceback, *rest))


def fatal_message(text: str) -> list[str]:
    """Return the lines of the last message with which native code aborted a process, if any."""
    _, *others = _FATAL.split(text)
    return message_lines(others[-1])[:MESSAGE_LINES] if others else []


def message_lines(text: str) -> list[str]:
    """Return the lines of ``text`` that are neither empty nor frames of a stack trace."""
    lines = (line for line in text.splitlines() if line.strip())
    return [line for line in lines if not line.startswith(("  File ", "    ", "frame #"))]


def _plain(output: str) -> str:
    return _IGNORED.sub("", _PREFIX.sub("", output.replace("\r\n", "\n")))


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
