"""Lists the files of a working directory that are selected for backup."""

from __future__ import annotations

import contextlib
import functools
import os
import stat
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from pathspec import PathSpec

from distroml.errors import InvalidSpec
from distroml.runtime.workspace.workdir.detection.names import CACHED_PATHS, CACHES

_READ_BY_ALL = stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH
"""Mode bits of a file that everyone can read.

The owner's bit alone proves nothing, since a container may have written the file as another user.
"""


class Stamp(NamedTuple):
    """The file metadata that distinguishes versions of a file without reading it."""

    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int
    """The file's ctime. Unlike the modification time, a script cannot set it, and a rename updates it."""
    mode: int

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.mode)


Stamps = dict[str, Stamp]
"""File stamps by relative path."""


class Listing(NamedTuple):
    """The files and directories that a scan found, by relative path."""

    files: Stamps
    directories: Stamps
    """The scanned directories, starting with the top one and with parents before children."""


class Scanner:
    """Lists the files that match ``keep``. The last matching pattern wins; a leading negation
    implies ``*`` before it.

    Raises:
        InvalidSpec: a pattern is invalid.
    """

    def __init__(self, root: Path, keep: Sequence[str]) -> None:
        self.root = root
        self.left_out: set[str] = set()
        """Additional directories that scans skip."""
        self.unreadable: set[str] = set()
        """Files, links and directories that the last scan skipped because they cannot be copied."""
        lines = ["*", *keep] if keep and keep[0].startswith("!") else list(keep)
        try:
            self._patterns = PathSpec.from_lines("gitignore", lines)
        except ValueError as error:
            raise InvalidSpec(f"keep: {error}; write it as in .gitignore.", field="keep") from None
        self.keeps = functools.lru_cache(CACHED_PATHS)(self._patterns.match_file)

    def enters(self, directory: str) -> bool:
        """Return whether a directory must be scanned because it may contain files to back up."""
        if directory.rpartition("/")[2] in CACHES or directory in self.left_out:
            return False
        for pattern in reversed(self._patterns.patterns):
            if pattern.include or pattern.match_file(f"{directory}/"):
                return bool(pattern.include)
        return False

    def scan(self, below: str = "", skipped: Collection[str] = ()) -> Listing:
        """List the files, symlinks and directories under ``below``, except for the directories in ``skipped``.

        Symlinks are not followed, and entries that vanish during the scan are omitted.
        """
        listing, entered = Listing({}, {}), [below]
        self.unreadable.clear()
        for directory in entered:
            prefix = f"{directory}/" if directory else ""
            with (
                self._unless_unreadable(directory),
                os.scandir(f"{self.root}/{directory}") as entries,
            ):
                for entry in entries:
                    path = prefix + entry.name
                    if entry.is_dir(follow_symlinks=False):
                        if self.enters(path) and path not in skipped:
                            entered.append(path)
                    elif (
                        (entry.is_symlink() or entry.is_file())
                        and self.keeps(path)
                        and (stamp := self.stamp(path))
                    ):
                        self._add(listing, path, stamp)
                # Stat the directory after listing it, so that its ctime covers every deletion that the listing shows.
                if stamp := self.stamp(directory):
                    listing.directories[directory] = stamp
        return listing

    @contextlib.contextmanager
    def _unless_unreadable(self, directory: str) -> Iterator[None]:
        try:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                yield
        except PermissionError:
            self.unreadable.add(f"{directory or '.'}/")

    def _add(self, listing: Listing, path: str, stamp: Stamp) -> None:
        whole = f"{self.root}/{path}"
        if stamp.is_link:
            try:
                os.readlink(whole).encode()
            except UnicodeError:
                self.unreadable.add(path)
                return
            except OSError:
                return
        elif not (stamp.mode & _READ_BY_ALL == _READ_BY_ALL or os.access(whole, os.R_OK)):
            self.unreadable.add(path)
            return
        listing.files[path] = stamp

    def stamp(self, path: str) -> Stamp | None:
        """Return a path's ``lstat`` metadata, or None if it does not exist."""
        try:
            return stamp_of(os.lstat(f"{self.root}/{path}"))
        except (FileNotFoundError, NotADirectoryError):
            return None


def stamp_of(status: os.stat_result) -> Stamp:
    return Stamp(
        status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_mode
    )
