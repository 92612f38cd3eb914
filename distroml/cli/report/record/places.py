"""Where records lie on a disk, how they are written, and which ones are deleted. Functions may raise ``OSError``."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from distroml.cli.report.record.format import MARK, Launcher, Name, name_in
from distroml.cli.report.record.liveness import is_running
from distroml.common.decoders import decode_json
from distroml.common.files import write_durably
from distroml.errors import UNDECODABLE

RECORDS: Final = "records"
"""The folder for records, in a state directory and in the user's ``home``."""
LAST: Final = "last-run.json"
DRAFT_AGE_S: Final = 3600.0
"""The age at which a draft is taken for that of a killed launcher."""
_DRAFT: Final = re.compile(r"\.(.+)\.[0-9a-f]{8}")
_PRUNED: Final = "pruned"
"""The file ``.pruned.RUN`` says that a launcher of that run prunes the folder. It is deleted like a draft."""


class Bounds(NamedTuple):
    runs: int
    size_bytes: int


IN_HOME: Final = Bounds(50, 100 * 2**20)
IN_STATE: Final = Bounds(100, 500 * 2**20)


class Last(Struct, frozen=True, kw_only=True):
    """The file that leads to the records of the user's run that has started or ended last."""

    run: str
    places: list[str] = []
    """The folders and buckets that have them, apart from the user's own folder."""


class _Head(Struct):
    """What pruning reads of a record."""

    format: int = msgspec.field(name=MARK)
    launchers: list[Launcher] = []


def home(environ: Mapping[str, str]) -> Path:
    """Return the user's folder for state, as the XDG specification defines it."""
    base = environ.get("XDG_STATE_HOME", "")
    if not os.path.isabs(base):
        base = os.path.join(environ.get("HOME") or os.path.expanduser("~"), ".local", "state")
    return Path(base, "distroml")


def make_home(environ: Mapping[str, str]) -> Path:
    """Create the user's folder for this user alone, but not a missing home directory, which may be a missing mount."""
    folder = home(environ)
    is_default = not os.path.isabs(environ.get("XDG_STATE_HOME", ""))
    for path in reversed([folder / RECORDS, folder, *folder.parents[: 2 if is_default else None]]):
        if not path.is_dir():
            path.mkdir(0o700, exist_ok=True)
    return folder


def write(path: Path, data: bytes) -> None:
    """Replace a file atomically by one that only this user can read."""
    write_durably(path, data, mode=0o600, overwrite=True)


def records_in(folder: Path) -> dict[Path, Name]:
    """Return the files in a folder that are named like records."""
    return {folder / entry: name for entry in os.listdir(folder) if (name := name_in(entry))}


def surplus(sizes: Iterable[tuple[str, int]], bounds: Bounds) -> set[str]:
    """Return the runs that exceed the bounds, given the run and size of each record, newest first. Pure."""
    totals: dict[str, int] = {}
    for run, size_bytes in sizes:
        totals[run] = totals.get(run, 0) + size_bytes
    kept_bytes = 0
    for at, size_bytes in enumerate(totals.values()):
        kept_bytes += size_bytes
        if at >= bounds.runs or (at and kept_bytes > bounds.size_bytes):
            return set(list(totals)[at:])
    return set()


def claim_pruning(folder: Path, run: str) -> bool:
    """Return whether this launcher is the first of its run to ask. Nothing else tells which hosts share a folder."""
    try:
        (folder / f".{_PRUNED}.{run}").touch(0o600, exist_ok=False)
    except FileExistsError:
        return False
    return True


def prune(folder: Path, bounds: Bounds, now: float) -> None:
    """Delete the records of the runs that were heard of longest ago, unless they still run, and abandoned drafts."""
    files = []
    for path, name in records_in(folder).items():
        with contextlib.suppress(FileNotFoundError):  # other launchers prune too
            stat = path.stat()
            files.append((stat.st_mtime, name.run, stat.st_size, path))
    files.sort(reverse=True)
    for run in surplus(((run, size_bytes) for _, run, size_bytes, _ in files), bounds):
        heads = {path: head for _, of, _, path in files if of == run and (head := _head(path))}
        launchers = [launcher for head in heads.values() for launcher in head.launchers]
        if not any(is_running(launcher, now) for launcher in launchers):
            for path in heads:
                path.unlink(missing_ok=True)
    for entry in os.listdir(folder):
        if (draft := _DRAFT.fullmatch(entry)) and (
            name_in(draft[1]) or draft[1] in (LAST, _PRUNED)
        ):
            with contextlib.suppress(FileNotFoundError):
                if now - (folder / entry).stat().st_mtime > DRAFT_AGE_S:
                    (folder / entry).unlink()


def _head(path: Path) -> _Head | None:
    """Read the launchers of a record, or return None if the file only has the name of one."""
    with contextlib.suppress(OSError, *UNDECODABLE):
        if path.is_file() and not path.is_symlink():
            return decode_json(path.read_bytes(), type=_Head)
    return None
