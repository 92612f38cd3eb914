"""Redaction of site-identifying information from error messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

MAX_CHARACTERS: Final = 600
MAX_READ_CHARACTERS: Final = 4000
_PATTERNS: Final = {
    "address": r"\b[a-z][a-z0-9+.-]*://\S+",
    "user": r"[\w.+-]+@[\w.-]+",
    "secret": r"(?i:\b(?:bearer\s+|\w*(?:token|secret|password|key)\s*[=:]\s*)\S+)",
    # Up to the closing quote, since a path may have spaces.
    "path": r"""(?<=')[^'\s]*[/\\][^'\n]*(?=')|(?<=")[^"\s]*[/\\][^"\n]*(?=")|[^\s'"(=]*[/\\][^\s'",)]+""",
    "uuid": r"(?i:\b(?:GPU-|MIG-)[0-9a-f]{4,}[0-9a-f-]*|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})",
    "ip": r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?::\d+)?"
    r"|(?i:(?<![\w:])(?:[0-9a-f]{0,4}:){2,7}[0-9a-f.]{0,15}(?:%\w+)?(?![\w:]))",
    # Host names as in NCCL's line prefix, with a port, or with a domain.
    "host": r"\b[A-Za-z][\w.-]*(?::\d+){1,2}\b|\b[A-Za-z][\w-]*(?:\.[\w-]+)*\.[a-z]{2,}\b",
    "token": r"(?=[\w-]*\d)[\w-]{24,}",
}
_ANY: Final = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in _PATTERNS.items()))


def scrubbed(text: str, aliases: Mapping[str, str], private: Iterable[str]) -> str:
    """Return ``text`` as one short line, with node names replaced by ``aliases`` and private data redacted.

    It removes the ``private`` words and anything that resembles an address, path or secret, and errs on the side of
    removing too much.
    """
    known = {word.lower(): "<name>" for word in private if word}
    known |= {name.lower(): alias for name, alias in aliases.items()}

    def placeholder(found: re.Match[str]) -> str:
        return known.get(found[0].lower(), f"<{found.lastgroup}>")

    words = text[:MAX_READ_CHARACTERS].split()
    # A word that was cut in two might no longer be recognized.
    line = " ".join(words[:-1] if len(text) > MAX_READ_CHARACTERS else words)
    names = "|".join(map(_name_pattern, sorted(known, key=len, reverse=True)))
    both = re.compile(f"{_ANY.pattern}|(?P<name>(?i:{names}))") if known else _ANY
    return both.sub(placeholder, line)[:MAX_CHARACTERS]


def _name_pattern(name: str) -> str:
    """Return a regex for ``name`` as a whole word.

    A one-letter name such as ``a`` matches only after "node", "on" or "of".
    """
    before = r"(?:(?<=node )|(?<=on )|(?<=of ))" if len(name) == 1 else r"(?<![^\W_])"
    return rf"{before}{re.escape(name)}(?![^\W_])"
