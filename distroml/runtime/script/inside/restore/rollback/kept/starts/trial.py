"""The record of a start that has ended at its loop, so that the next one can tell which values differ in every start."""

from __future__ import annotations

import marshal
from contextlib import suppress
from pathlib import Path

from distroml.common.files import replacing
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state.edits.starts import Start


def read(directory: Path, rank: int, rank_count: int) -> Start | None:
    """Return the trial that a rank has made on this node among as many ranks, if any."""
    with log.unseen(), suppress(OSError, EOFError, ValueError):
        return Start.of_stored(*marshal.loads(_path(directory, rank, rank_count).read_bytes()))
    return None


def write(directory: Path, rank: int, rank_count: int, start: Start) -> bool:
    """Store a trial, and return whether that has succeeded."""
    path = _path(directory, rank, rank_count)
    with log.unseen(), suppress(OSError):
        with replacing(path, path.with_suffix(".next")) as draft:
            draft.write_bytes(marshal.dumps((start.settings, start.arguments, start.stored())))
        return True
    return False


def _path(directory: Path, rank: int, rank_count: int) -> Path:
    return directory / f"{rank}-of-{rank_count}.trial"
