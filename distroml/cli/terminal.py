"""Terminal output that prevents untrusted text from controlling the terminal.

Names, reasons and similar strings go through ``distroml.common.text.printable``. Workers' output goes through
``log_line``, which keeps colours and removes all other control sequences.
"""

from __future__ import annotations

import os
import re
import sys

from distroml.common.text.printable import SEQUENCE, STEERS, printable

_COLOUR = re.compile(r"\x1b\[[0-9;:]*m")
_PLAIN = "\x1b[0m"


def log_line(text: str, *, colours: bool) -> str:
    """Sanitize a line of a worker's output for display on a terminal.

    Args:
        colours: keep the line's colours, and reset them at its end.
    """
    shown = last_state(text)
    pieces, at, coloured = [], 0, False
    for match in SEQUENCE.finditer(shown):
        pieces.append(STEERS.sub("\ufffd", shown[at : match.start()]))
        at = match.end()
        if colours and _COLOUR.fullmatch(match[0]):
            pieces.append(match[0])
            coloured = True
    pieces.append(STEERS.sub("\ufffd", shown[at:]))
    return "".join(pieces) + (_PLAIN if coloured else "")


def last_state(text: str) -> str:
    """Return the last version of a line that was overwritten using carriage returns."""
    return next((state for state in reversed(text.split("\r")) if state), "")


def json_text(text: str) -> str:
    """Escape control characters in JSON, and non-ASCII ones if standard output cannot encode them."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    shown = STEERS.sub(lambda match: match[0] if match[0] == "\n" else _escape(match[0]), text)
    try:
        shown.encode(encoding)
    except UnicodeEncodeError:
        return "".join(c if c.isascii() else _escape(c) for c in shown)
    return shown


def has_colours() -> bool:
    """Return whether standard output is a terminal on which colours are enabled."""
    wanted = not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    if sys.platform == "win32":  # the old console prints the sequences, and sets none of these
        wanted = wanted and any(map(os.environ.get, ("WT_SESSION", "TERM_PROGRAM", "TERM")))
    return sys.stdout.isatty() and wanted


def say(text: object = "") -> None:
    """Print one sanitized line to standard output, and flush it."""
    sys.stdout.write(f"{printable(text)}\n")
    sys.stdout.flush()


def note(text: object) -> None:
    """Print a line that is not part of the result to standard error."""
    sys.stderr.write(f"{printable(text)}\n")


def prepare() -> None:
    """Make standard output and error accept any text; call it at startup."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:  # closed by the parent process
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115
        elif hasattr(stream, "reconfigure"):
            # On Windows, files and pipes would get a code page that lacks most characters.
            is_legacy = sys.platform == "win32" and not os.environ.get("PYTHONIOENCODING")
            stream.reconfigure(encoding="utf-8" if is_legacy else None, errors="replace")


def _escape(character: str) -> str:
    """Return a character's JSON escape, which is a surrogate pair above U+FFFF."""
    units = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[at : at + 4]}" for at in range(0, len(units), 4))
