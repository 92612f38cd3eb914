"""Locates PySyncObj: DistroML's wheels bundle it, and a checkout uses the installed package."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

BUNDLED: Final = Path(__file__).parent / "bundled"
"""The directory of the bundled copy, created by ``wheels/backend.py``; absent in a checkout."""


@contextmanager
def bundled_first() -> Iterator[None]:
    """Prefer the bundled copy for imports inside this block; the user's imports are unaffected."""
    if not BUNDLED.is_dir():
        yield
        return
    sys.path.insert(0, str(BUNDLED))
    try:
        yield
    finally:
        sys.path.remove(str(BUNDLED))
