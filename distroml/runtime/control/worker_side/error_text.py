"""Formats exceptions from user code as bounded strings that are safe to log and send.

Anything may be raised: exceptions that cannot print themselves, whose text has megabytes, or whose
text cannot be encoded.
"""

from __future__ import annotations

import os
import traceback
from pathlib import Path
from types import TracebackType

from distroml.common.text.shortening import shortened
from distroml.runtime.control.masking import OWN_SECRETS
from distroml.runtime.control.worker_side.libraries import is_library

MAX_TRACEBACK_BYTES = 8 * 1024
MAX_ERROR_BYTES = 2 * 1024
_PACKAGE = os.path.join(Path(__file__).parents[3], "")


def summary_of(error: BaseException) -> str:
    """Return a summary such as ``ValueError: no such file``, limited to ``MAX_ERROR_BYTES``."""
    if isinstance(error, SystemExit):
        return clip(_exit_text(error), MAX_ERROR_BYTES)
    return clip(f"{type(error).__name__}: {_text_of(error)}", MAX_ERROR_BYTES)


def printed(error: BaseException) -> str:
    """Format an uncaught error as Python would, starting the traceback at the first user frame.

    DistroML's own frames would push the user's output out of the log's last lines.
    """
    if isinstance(error, SystemExit):
        return summary_of(error)
    first = error.__traceback__
    while first is not None and not _is_users(first.tb_frame.f_code.co_filename):
        first = first.tb_next
    return traceback_of(error, first)


def traceback_of(error: BaseException, first: TracebackType | None = None) -> str:
    """Format an error's traceback from entry ``first``, if given, truncated to its last ``MAX_TRACEBACK_BYTES``.

    For a ``SystemExit``, return only the line that raised it.
    """
    if isinstance(error, SystemExit):
        return "".join(traceback.format_list(_own_frames(error)[-1:]))
    try:
        text = "".join(traceback.format_exception(type(error), error, first or error.__traceback__))
    except Exception:  # the error has a malformed cause, note or attribute
        text = "".join(traceback.format_tb(error.__traceback__)) + summary_of(error)
    message = _text_of(error)
    if len(message) > MAX_ERROR_BYTES:  # leave room for the stack frames
        text = text.replace(message, clip(message, MAX_ERROR_BYTES))
    return clip(text, MAX_TRACEBACK_BYTES, keep_end=True)


def clip(text: str, limit_bytes: int, keep_end: bool = False) -> str:
    """Mask the secrets in ``text`` and truncate it to ``limit_bytes``.

    The middle is dropped, or the beginning if ``keep_end`` is set.
    """
    masked = OWN_SECRETS.text(text)
    if keep_end:
        return masked.encode(errors="replace")[-limit_bytes:].decode(errors="ignore")
    return shortened(masked, limit_bytes)


def _text_of(error: BaseException) -> str:
    for form in (str, repr):
        try:
            if text := form(error):
                return text
        except Exception:
            continue
    return "(it cannot be shown as text)"


def _exit_text(error: SystemExit) -> str:
    code = 0 if error.code is None else error.code
    where = "".join(
        f" ({frame.filename}, line {frame.lineno})" for frame in _own_frames(error)[-1:]
    )
    try:
        code_text = str(code)
    except Exception:
        code_text = type(code).__name__
    return (
        f"SystemExit: {code_text}{where}: a worker that exits before the last step has not done its work. To end a run early use "
        "early_stopping, steps or time_limit_s."
    )


def _own_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """Return the traceback's user frames, or all frames if there are none.

    This attributes an exit inside a library such as argparse to its caller.
    """
    frames = traceback.extract_tb(error.__traceback__)
    return [frame for frame in frames if _is_users(frame.filename)] or list(frames)


def _is_users(file: str) -> bool:
    return not (file.startswith((_PACKAGE, "<")) or is_library(file))
