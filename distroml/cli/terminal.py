"""Terminal output: untrusted text cannot control the terminal, and unprintable characters are
replaced.

``distroml.common.text.printable`` is for names, reasons and the like. Lines that workers wrote keep their colours (``log_line``), as with
other tools that show the output of programs, and nothing else that a terminal would obey.
"""

from __future__ import annotations

import os
import re
import sys

from distroml.common.text.printable import SEQUENCE, STEERS, printable

_COLOUR = re.compile(r"\x1b\[[0-9;:]*m")
_PLAIN = "\x1b[0m"


def log_line(text: str, *, colours: bool) -> str:
    """A worker's line, made safe for a terminal.

    Args:
        colours: keep those that it has; they end with the line.
    """
    shown = last_state(text)
    pieces, at, coloured = [], 0, False
    for found in SEQUENCE.finditer(shown):
        pieces.append(STEERS.sub("\ufffd", shown[at : found.start()]))
        at = found.end()
        if colours and _COLOUR.fullmatch(found[0]):
            pieces.append(found[0])
            coloured = True
    pieces.append(STEERS.sub("\ufffd", shown[at:]))
    return "".join(pieces) + (_PLAIN if coloured else "")


def last_state(text: str) -> str:
    """What remains visible of a line that was repeatedly overwritten using carriage returns."""
    return next((state for state in reversed(text.split("\r")) if state), "")


def json_text(text: str) -> str:
    """Equivalent JSON with escapes for control characters and those that the terminal cannot
    encode."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    shown = STEERS.sub(lambda found: found[0] if found[0] == "\n" else _escape(found[0]), text)
    try:
        shown.encode(encoding)
    except UnicodeEncodeError:
        return "".join(c if c.isascii() else _escape(c) for c in shown)
    return shown


def has_colours() -> bool:
    """Whether standard output is a terminal on which colours are wanted."""
    wanted = not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    if sys.platform == "win32":  # the old console prints the sequences, and sets none of these
        wanted = wanted and any(map(os.environ.get, ("WT_SESSION", "TERM_PROGRAM", "TERM")))
    return sys.stdout.isatty() and wanted


def say(text: object = "") -> None:
    """One line for people on standard output, visible at once."""
    sys.stdout.write(f"{printable(text)}\n")
    sys.stdout.flush()


def note(text: object) -> None:
    """Print a line that is not part of the result to standard error."""
    sys.stderr.write(f"{printable(text)}\n")


def prepare() -> None:
    """Make standard output and error accept any text; call it at startup."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:  # it was closed by whoever started us
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115
        elif hasattr(stream, "reconfigure"):
            # On Windows, files and pipes would get a code page that lacks most characters.
            is_legacy = sys.platform == "win32" and not os.environ.get("PYTHONIOENCODING")
            stream.reconfigure(encoding="utf-8" if is_legacy else None, errors="replace")


def _escape(character: str) -> str:
    """A character's JSON escape; a surrogate pair above U+FFFF."""
    units = character.encode("utf-16-be", "surrogatepass").hex()
    return "".join(f"\\u{units[at : at + 4]}" for at in range(0, len(units), 4))
