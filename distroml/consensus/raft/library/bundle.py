"""Where PySyncObj comes from: DistroML's wheels bundle it, a checkout uses the installed one."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

BUNDLED: Final = Path(__file__).parent / "bundled"
"""Made by ``wheels/backend.py``; there is none in a checkout."""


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
