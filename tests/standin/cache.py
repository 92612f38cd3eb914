"""Keeps what tests compile in the user's cache directory, so that each version is built once."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "distroml-tests"


def cached(name: str, version: str, sources: list[Path], make: Callable[[Path], None]) -> Path:
    """Return the directory that ``make`` has filled for this version and these contents of ``sources``."""
    digest = hashlib.sha256(version.encode())
    for source in sources:
        digest.update(source.read_bytes())
    done = _CACHE / f"{name}-{digest.hexdigest()[:16]}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with open(done.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            draft = done.with_suffix(".draft")
            shutil.rmtree(draft, ignore_errors=True)
            draft.mkdir()
            make(draft)
            draft.rename(done)
    return done
