"""Renews the expiring token of a browser login by calling huggingface_hub.

That library owns the token files and the lock with which processes share a renewal. It runs in a subprocess, since it
reads its environment variables only once and may not be installed. A renewal can invalidate copies of the token, so each
host needs its own login, or a long-lived access token.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

COMMAND: Final = (sys.executable, "-Pc", "import huggingface_hub; huggingface_hub.get_token()")
TIMEOUT_S: Final = 60.0
PAUSE_S: Final = 60.0
"""The minimum interval between renewal attempts for one token file."""

_lock = threading.Lock()
_next_attempt_s: dict[Path, float] = {}


def renew(token_file: Path, environ: Mapping[str, str]) -> None:
    """Renew the token in ``token_file`` if it has expired, trying at most once per ``PAUSE_S``.

    Failures are ignored. Concurrent callers wait for the running attempt.
    """
    # The hub may replace the refresh token too, so a renewal that cannot be saved would end the login.
    files = token_file, token_file.with_name("stored_tokens")
    if not all(os.access(file, os.W_OK) for file in files):
        return
    with _lock:
        if time.monotonic() < _next_attempt_s.get(token_file, 0.0):
            return
        with suppress(OSError, subprocess.SubprocessError):
            subprocess.run(COMMAND, env=environ, capture_output=True, timeout=TIMEOUT_S, check=True)
        _next_attempt_s[token_file] = time.monotonic() + PAUSE_S
