"""Removes secrets from external text, such as the errors of a server or a library."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping

MAX_CHARACTERS = 300
SHORTEST_SECRET = 6
"""Shorter values are not treated as secrets: replacing them would garble every text."""
HIDDEN = "***"

_HOLDS_SECRET = re.compile(r"KEY|SECRET|TOKEN|PASSWORD|CREDENTIAL|CONNECTION_STRING|SAS")
_USER_IN_URL = re.compile(r"(?<=://)[^/@\s]+@")


def redacted(
    text: str, secrets: Iterable[str] = (), environ: Mapping[str, str] = os.environ
) -> str:
    """Return the first line of ``text``, truncated and with secrets masked.

    This masks ``secrets``, the values of environment variables with secret-like names, and credentials in URLs.
    """
    line = next(iter(text.strip().splitlines()), "")
    held = (value for name, value in environ.items() if _HOLDS_SECRET.search(name.upper()))
    for secret in sorted({*secrets, *held}, key=len, reverse=True):
        if len(secret) >= SHORTEST_SECRET:
            line = line.replace(secret, HIDDEN)
    return _USER_IN_URL.sub(f"{HIDDEN}@", line)[:MAX_CHARACTERS]
