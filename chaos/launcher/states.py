"""Reads a state directory by the names of its files, without the product."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

_RANK_FILE = re.compile(r"rank-\d+-of-(\d+)")


def list_states(folder: Path) -> tuple[list[Path], list[Path]]:
    """Return the folders of the whole states and of the unfinished ones, each with the newest last."""
    whole, unfinished = [], []
    for path in sorted(folder.glob("*/*-step-*")):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # or a mere marker
            names = os.listdir(path)
            counts = [int(match[1]) for match in map(_RANK_FILE.fullmatch, names) if match]
            if counts and len(counts) == counts[0]:
                whole.append(path)
            elif counts or any(name.startswith(".") for name in names):
                unfinished.append(path)
    return whole, unfinished


def step_of(state: Path) -> int:
    return int(state.name.rpartition("-")[2])
