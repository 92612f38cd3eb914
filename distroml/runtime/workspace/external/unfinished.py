"""Read-only detection of a job's saves that a failure interrupted."""

from __future__ import annotations

import contextlib
import os
import re
from itertools import islice
from pathlib import Path

from distroml.model.trees import is_within
from distroml.runtime.workspace.external.journals import Written
from distroml.runtime.workspace.workdir.detection import formats, names

MAX_COMPARED_FILES = 10_000


def unfinished_saves(folder: Path, written: Written) -> dict[str, str]:
    """Return the paths of unfinished files and checkpoint directories, each with the reason.

    A directory whose predecessors are gone counts as finished: scripts delete old saves after they have written the new one.
    """
    truncated = [
        path
        for path, finished_ns in written.files.items()
        if not os.path.isabs(path)
        and names.suggests_state(path)
        and names.may_be_save(path)
        and _is_truncated(folder / path, finished_ns)
    ]
    reasons = {}
    for path, is_first in written.directories.items():
        save = names.numbered(path)
        if save is None or save.path != path or not os.path.isdir(folder / path):
            continue
        if broken := [file for file in truncated if is_within(file, path)]:
            reasons[path] = f"{broken[0]} is truncated"
        elif is_first:
            reasons[path] = "it is the first save, and no step has followed it"
        elif lacking := _lacking(folder, save):
            reasons[path] = lacking
    loose = [
        path for path in truncated if not any(is_within(path, directory) for directory in reasons)
    ]
    return reasons | dict.fromkeys(loose, "it is truncated")


def _is_truncated(path: Path, finished_ns: int) -> bool:
    """Return whether a file is incomplete. If it has changed since the script finished it, another program is writing it."""
    with contextlib.suppress(OSError):
        if path.is_file() and not path.is_symlink():
            with path.open("rb") as file:
                status = os.fstat(file.fileno())
                is_own = finished_ns in (0, status.st_mtime_ns)
                return (
                    is_own
                    and formats.is_complete(path.name, file.fileno(), status.st_size) is False
                )
    return False


def _lacking(folder: Path, save: names.Numbered) -> str:
    """Describe a file that the series' previous save has and ``save`` does not, or return ""."""
    parent = os.path.dirname(save.path)
    with contextlib.suppress(OSError):
        others = (
            names.numbered(os.path.join(parent, name)) for name in os.listdir(folder / parent)
        )
        earlier = [
            other for other in others if other and other.series == save.series and other < save
        ]
        if earlier:
            before = _files_of(folder, previous := max(earlier))
            if missing := before.keys() - _files_of(folder, save).keys():
                return f"it has nothing like {previous.path}/{before[min(missing)]}"
    return ""


def _files_of(folder: Path, save: names.Numbered) -> dict[tuple[str, int], str]:
    """List a checkpoint directory's paths except logs, keyed so that numbers in their names are ignored."""
    top, files = folder / save.path, {}
    counts: dict[str, int] = {}
    for file in sorted(islice(top.rglob("*"), MAX_COMPARED_FILES)):
        path = str(file.relative_to(top))
        if not names.is_log(path):
            pattern = re.sub(r"\d+", "0", path)
            counts[pattern] = counts.get(pattern, 0) + 1
            files[pattern, counts[pattern]] = path
    return files
