"""Directories as people have them."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from pathlib import Path


def write(root: Path, *names: str, texts: Mapping[str, str] | None = None) -> Path:
    """Make files that hold their own names, and others with these texts."""
    for name, text in ({name: name for name in names} | dict(texts or {})).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(textwrap.dedent(text))
    return root
