"""Strips terminal control characters from untrusted text, such as errors from users' code."""

from __future__ import annotations

import re
from typing import Final

_CONTROLS = r"\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff"
_DIRECTIONS = r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"
"""Bidirectional controls, which reorder the surrounding text."""
_HIDDEN = r"\u206a-\u206f\ufff9-\ufffb\U000e0000-\U000e007f"
STEERS: Final = re.compile(f"[{_CONTROLS}{_DIRECTIONS}{_HIDDEN}]")
"""Pattern for a single character that controls a terminal, including line endings."""
SEQUENCE: Final = re.compile(
    r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]"  # colours, cursor, erasing
    r"|(?:\x1b[\]PX^_]|[\x90\x98\x9d-\x9f]).*?(?:\x07|\x1b\\|\x9c)"  # titles, links, clipboard, device strings
    r"|\x1b[ -/]+[0-~]|\x1b[0-OQ-WYZ\\`-~]"  # character sets, resets and the like
)
"""Pattern for a terminal escape sequence."""
_LINE_BREAKS = re.compile(r"[ \t]*[\r\n\u2028\u2029]+[ \t]*")


def printable(text: object) -> str:
    """Return ``text`` as one line, with terminal control characters replaced by U+FFFD."""
    line = str(text)
    if line.isascii() and line.isprintable():
        return line
    return STEERS.sub("\ufffd", _LINE_BREAKS.sub(" ", line.strip("\r\n")))
