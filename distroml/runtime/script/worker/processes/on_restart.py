"""The ``on_restart`` arguments of a script, with patterns expanded to its newest checkpoint."""

from __future__ import annotations

import contextlib
import glob
import os
import re
from collections.abc import Callable
from itertools import islice
from pathlib import Path

from distroml.runtime.workspace.workdir.detection.names import may_be_save, suggests_state
from distroml.spec.scripts import command_of

MAX_DATED_FILES = 1000
"""The number of files of a checkpoint that are examined to find when it was written."""

_UNFINISHED = frozenset({"tmp", "temp", "partial", "incomplete"})
_BY_PRODUCTS = frozenset({"best", "ema", "bak", "backup", "old"})
_ROLLING = frozenset(
    {"last", "latest", "current", "interrupt", "interrupted", "preempt", "preempted"}
)
_NUMBER = re.compile(r"[0-9]+")
_FRACTION = re.compile(r"(?<![0-9])(?<![0-9]\.)[0-9]+\.[0-9]+(?!\.?[0-9])")
"""Matches 0.31, but no part of 2025.01.31."""
_MARKED_BEST = re.compile(r"(?<=[0-9])[-_.]?best")
"""A pattern for the suffix that marks a regular checkpoint as the best, as in ``epoch_3_best``."""
_EXTENSIONS = re.compile(r"(\.([a-z]+|h5|hdf5|md5|sha[0-9]+))+$")


def restart_arguments(
    on_restart: str,
    folder: Path,
    is_foreign: Callable[[str], bool] = lambda path: False,
    seen_as: Path | None = None,
) -> list[str]:
    """Split ``on_restart`` into arguments, and replace each ``*`` pattern with its newest match.

    A pattern may follow ``name=``. If any pattern has no match, the result is empty.

    Args:
        is_foreign: returns whether a path came with the code or from another job and is unmodified, so that it is not a
            checkpoint of this job.
        seen_as: the folder's path as the script sees it, if that differs.
    """
    words = []
    for word in command_of(on_restart, "on_restart"):
        if "*" in word:
            name, pattern = (
                re.split(r"(?<==)", word, maxsplit=1) if _is_option(word) else ("", word)
            )
            top = f"{seen_as}/" if pattern.startswith(f"{seen_as}/") else ""
            paths = glob.glob(pattern.removeprefix(top), root_dir=folder, recursive=True)
            matches = [path for path in paths if not is_foreign(os.path.normpath(path))]
            if not matches:
                return []
            word = name + top + _newest(matches, pattern.removeprefix(top), folder)
        words.append(word)
    return words


def lacked_save(error: str, folder: Path) -> bool:
    """Return whether an error message reports a missing file in the working directory, or a missing save elsewhere."""
    match = re.match(r"FileNotFoundError.*?No such file or directory: '?([^']+)", error)
    if match is None:
        return False
    path = Path(os.path.normpath(folder / match[1]))
    return path.is_relative_to(folder) or suggests_state(path.name)


def _is_option(word: str) -> bool:
    return re.match(r"[-+\w.]+=", word) is not None


def _newest(matches: list[str], pattern: str, folder: Path) -> str:
    """Choose the save to resume from, among the matches that look most like regular saves.

    Within a series such as ``step-N`` the numbers decide, since copying changes times. The numbers of different series cannot be
    compared, so there the time of writing decides.
    """
    parts = Path(pattern).parts
    last = max(index for index, part in enumerate(parts) if "*" in part)
    before, *_, after = parts[last].split("*")
    by_suitability: dict[tuple[bool, ...], dict[tuple[str, str], list[str]]] = {}
    for path in matches:
        *parents, name = Path(path).parts[: last + 1 - len(parts) or None] or ("",)
        name = _EXTENSIONS.sub("", name.removeprefix(before).removesuffix(after))
        series = (_NUMBER.sub("0", "/".join(parents)), _NUMBER.split(name)[0])
        by_suitability.setdefault(_suitability(path, name, folder), {}).setdefault(
            series, []
        ).append(path)
    heads = [
        _last_of_series(paths, folder) for paths in by_suitability[max(by_suitability)].values()
    ]
    return max(heads, key=lambda path: (_written_ns(folder / path), path))


def _suitability(path: str, name: str, folder: Path) -> tuple[bool, ...]:
    """Return a sort key for how much ``path`` looks like a complete, regular checkpoint. Higher is better.

    ``name`` is the part of the path that the wildcard matched.
    """
    text = _MARKED_BEST.sub("", f"{name} {os.path.basename(path)}".lower())
    words = set(re.findall("[a-z]+", text))
    return (
        _has_contents(folder / path),
        words.isdisjoint(_UNFINISHED),
        may_be_save(os.path.basename(path)),
        words.isdisjoint(_BY_PRODUCTS),
        bool(_NUMBER.search(name) or words & _ROLLING),
    )


def _last_of_series(paths: list[str], folder: Path) -> str:
    # A fraction that every save has is usually a loss, which says nothing about the order.
    has_losses = all(map(_FRACTION.search, paths))

    def place(path: str) -> tuple[list[int], int, bool, int, int, str]:
        stem = _EXTENSIONS.sub("", path)
        numbers = _NUMBER.findall(_FRACTION.sub("", stem) if has_losses else stem)
        written_ns = _written_ns(folder / path) if has_losses else 0
        # Sidecar files have the checkpoint's number too, as in ckpt-5.json and ckpt-5.pt.sha256.
        is_note = path.endswith((".json", ".yaml", ".txt", ".md5", ".sha256"))
        return list(map(int, numbers)), written_ns, not is_note, -len(stem), -path.count("."), path

    return max(paths, key=place)


def _has_contents(path: Path) -> bool:
    try:
        return bool(os.listdir(path) if path.is_dir() else path.stat().st_size)
    except OSError:
        return False


def _written_ns(path: Path) -> int:
    """Return when a save was last written. A directory's own time misses files that were overwritten."""
    inner = (Path(parent, name) for parent, _, names in os.walk(path) for name in names)
    newest_ns = 0
    for file in islice(inner, MAX_DATED_FILES) if os.path.isdir(path) else (path,):
        with contextlib.suppress(OSError):
            newest_ns = max(newest_ns, file.stat().st_mtime_ns)
    return newest_ns
