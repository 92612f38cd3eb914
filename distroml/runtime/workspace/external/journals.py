"""Reads the journals in which this node's scripts record their writes (``script.inside.injected.workdir.external``)."""

from __future__ import annotations

import contextlib
from pathlib import Path

from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE
from distroml.runtime.workspace.external import recent_files

_Rest = tuple[dict[str, bool], list[str], int]
"""The part of a journal that is kept as JSON: ``directories``, ``event_files`` and ``running``."""


class Written(Struct):
    """The files and directories that one or more script processes wrote recently."""

    files: dict[str, int] = {}
    """Each written file's modification time as of the next step, by relative path; 0 if no step has followed.

    A save outside of the folder has an absolute path.
    """
    directories: dict[str, bool] = {}
    """The numbered directories that were made since the last step, each with whether it was the first of its series."""
    event_files: list[str] = []
    """The absolute paths of TensorBoard's files."""
    early: list[str] = []
    """The last files named like saves of a script under ``distroml-run`` that has made no step, and may never show one."""
    running: int = 0
    """The number of calls that are writing a save, perhaps in the background."""


def read(journals: Path) -> Written:
    """Merge the journals in a directory."""
    merged = Written()
    for path in journals.glob(f"*{recent_files.SUFFIX}"):
        with contextlib.suppress(OSError):
            for file, state in recent_files.decode(path.read_bytes()).items():
                if state == recent_files.EARLY:
                    merged.early.append(file)
                else:
                    merged.files[file] = max(0, state)
    for path in journals.glob("*.json"):
        with contextlib.suppress(OSError, *UNDECODABLE):
            directories, event_files, running = decode_json(path.read_bytes(), type=_Rest)
            merged.directories |= directories
            merged.event_files += event_files
            merged.running += running
    return merged
