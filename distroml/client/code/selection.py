"""Selection of the files to upload with a job, with a reason for each exclusion."""

from __future__ import annotations

import os
import stat
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from distroml.client.code import windows
from distroml.client.code.credentials import MAX_CREDENTIAL_BYTES, is_credential
from distroml.client.code.ignoring import (
    IGNORE_FILE,
    Ignored,
    Patterns,
    asked_of_git,
    ignored_from_above,
    read_from_gitignore,
)
from distroml.client.login.credentials_file import CredentialsFile
from distroml.model.trees import Entry

_VERSION_CONTROL: Final = frozenset({".git", ".hg", ".jj", ".svn"})
_ENVIRONMENTS: Final = frozenset({".nox", ".pixi", ".tox", ".venv", "node_modules"})
_ELASTIC_STATE: Final = "elastic-state.safetensors"
_CACHES: Final = frozenset(
    {
        ".cache",
        ".distroml",
        ".DS_Store",
        ".hypothesis",
        ".ipynb_checkpoints",
        ".mypy_cache",
        ".pytest_cache",
        ".ruff_cache",
        "__pycache__",
    }
)


class Reason(StrEnum):
    """The reason a path is excluded from a code package."""

    GIT = "ignored by git"
    IGNORE_FILE = f"ignored by {IGNORE_FILE}"
    ENVIRONMENT = "environment"
    CACHE = "cache"
    STATE = "state of an earlier run, from which this one would resume"
    NODE = "data of a node"
    LOGIN = "your saved tokens"
    CREDENTIAL = "token or key of a cluster"
    BROKEN_LINK = "broken or circular link"
    SPECIAL = "socket, pipe or device"


_MARKS: Final = {
    "pyvenv.cfg": Reason.ENVIRONMENT,
    "conda-meta": Reason.ENVIRONMENT,
    "CACHEDIR.TAG": Reason.CACHE,
    "raft/lock": Reason.NODE,
    "slurm-claims/lock": Reason.NODE,
}
"""Marker files that identify a kind of directory, whatever its name."""


class Selection(NamedTuple):
    """The result of walking a code directory: the entries to upload and the paths excluded."""

    files: list[Entry]
    """The regular files, with their sizes but not yet hashed."""
    others: list[Entry]
    """Links and empty directories."""
    left_out: dict[str, Reason]
    """The reason for each excluded path. A directory's path ends in ``/`` and covers its contents."""
    repositories: list[str]
    """The subdirectories that contain a ``.git`` and at least one uploaded entry."""
    patterns: Patterns | None
    """The patterns of the ``.distromlignore``, if there is one."""

    def rules_out(self, path: str) -> bool:
        """Return whether a file at ``path`` would be excluded if it existed, disregarding git's rules."""
        names = path.split("/")
        if not (_ENVIRONMENTS | _CACHES).isdisjoint(names):
            return True
        above = ["/".join(names[:count]) + "/" for count in range(len(names) - 1, 0, -1)]
        for candidate in (path, *above):
            if self.patterns and (verdict := self.patterns.ignores(candidate)) is not None:
                return verdict
            if candidate in self.left_out:
                return True
        return False

    @property
    def entry_count(self) -> int:
        return len(self.files) + len(self.others)


class _Scope(NamedTuple):
    """The ignore rules and walk state that a directory passes on to its subdirectories."""

    ignored: Ignored = lambda _: False
    has_git: bool = False
    excluded: Reason | None = None
    """The reason the directory is excluded. If set, it is searched only for paths that a ``!`` line re-includes."""
    ancestors: tuple[Path, ...] = ()
    """The real paths of the directory and its ancestors, for detecting symlink cycles."""


def select(root: Path, max_entries: int) -> Selection:
    """Select the files to upload from the resolved path ``root``, stopping once ``max_entries`` is exceeded.

    Raises:
        OSError: something in it cannot be read.
    """
    walk = _Walk(root, max_entries)
    walk.directory("", _Scope(ancestors=(root,)))
    return walk.found


class _Walk:
    """A recursive walk of a code directory that builds a ``Selection``."""

    def __init__(self, root: Path, max_entries: int) -> None:
        self._root = root
        self._max_entries = max_entries
        ignore_file = root / IGNORE_FILE
        self._patterns = Patterns(ignore_file) if ignore_file.exists() else None
        self.found = Selection([], [], {}, [], self._patterns)
        logins = CredentialsFile.of_user().path  # notebooks often run in the home directory
        self._logins = logins.stat() if os.path.exists(logins) else None

    def directory(self, prefix: str, scope: _Scope) -> None:
        if scope.excluded and not os.access(self._root / prefix, os.R_OK | os.X_OK):
            return
        with os.scandir(self._root / prefix) as listing:
            children = {child.name: child for child in listing}
        for marker, reason in _MARKS.items():
            if (
                prefix
                and marker.split("/")[0] in children
                and (self._root / prefix / marker).exists()
            ):
                self.found.left_out[prefix] = reason
                return
        scope = self._with_rules_of(prefix, scope, set(children))
        before = self.found.entry_count
        for name in sorted(children.keys() - _VERSION_CONTROL):
            if self.found.entry_count > self._max_entries:
                return
            self._child(children[name], prefix + name, scope)
        if prefix and ".git" in children and self.found.entry_count > before:
            self.found.repositories.append(prefix.rstrip("/"))
        if prefix and not scope.excluded and self.found.entry_count == before:
            self.found.others.append(Entry(path=prefix.rstrip("/")))  # a script may write there

    def _with_rules_of(self, prefix: str, scope: _Scope, names: set[str]) -> _Scope:
        """Return ``scope`` with a directory's own ignore rules. A nested repository replaces the inherited rules."""
        directory = self._root / prefix
        if not prefix or ".git" in names:
            from_git = asked_of_git(directory, prefix)
            scope = scope._replace(ignored=from_git or scope.ignored, has_git=from_git is not None)
            if from_git is None and not prefix:
                scope = scope._replace(ignored=ignored_from_above(directory))
        if not scope.has_git and ".gitignore" in names:
            ignored = read_from_gitignore(directory / ".gitignore", prefix, scope.ignored)
            return scope._replace(ignored=ignored)
        return scope

    def _child(self, child: os.DirEntry[str], path: str, scope: _Scope) -> None:
        is_directory = os.path.isdir(child) if child.is_symlink() else child.is_dir()
        shown = f"{path}/" if is_directory else path
        if child.name in _ENVIRONMENTS or child.name in _CACHES:
            self.found.left_out[shown] = (
                Reason.CACHE if child.name in _CACHES else Reason.ENVIRONMENT
            )
            return
        excluded = self._excluded(shown, scope)
        if excluded:
            if not scope.excluded:
                self.found.left_out[shown] = excluded
            if not (is_directory and self._patterns and self._patterns.may_reinclude_from(shown)):
                return
        if child.is_symlink():
            self._link(path, scope._replace(excluded=excluded))
        elif is_directory:
            ancestors = (*scope.ancestors, scope.ancestors[-1] / child.name)
            self.directory(shown, scope._replace(excluded=excluded, ancestors=ancestors))
        else:
            # On Windows, child.stat() lacks the inode by which the saved tokens are recognized.
            self._file(path, os.stat(child))

    def _excluded(self, path: str, scope: _Scope) -> Reason | None:
        verdict = self._patterns.ignores(path) if self._patterns else None
        if verdict is not None:
            return Reason.IGNORE_FILE if verdict else None
        if path == _ELASTIC_STATE:
            return Reason.STATE
        return scope.excluded or (Reason.GIT if scope.ignored(path) else None)

    def _link(self, path: str, scope: _Scope) -> None:
        """Add a symlink as a link if it stays inside the code, or else add its target, which the nodes do not have."""
        link = self._root / path
        target = Path(os.path.realpath(link))
        if not os.path.exists(link):
            self.found.left_out[path] = Reason.BROKEN_LINK
        elif target.is_relative_to(self._root):
            if not scope.excluded:
                relative = Path(os.path.relpath(target, link.parent))
                self.found.others.append(Entry(path=path, link=relative.as_posix()))
        elif not target.is_dir():
            self._file(path, target.stat())
        elif any(ancestor.is_relative_to(target) for ancestor in scope.ancestors):
            self.found.left_out[path] = Reason.BROKEN_LINK
        else:
            self.directory(
                f"{path}/", scope._replace(has_git=False, ancestors=(*scope.ancestors, target))
            )

    def _file(self, path: str, status: os.stat_result) -> None:
        if self._logins and os.path.samestat(status, self._logins):
            self.found.left_out[path] = Reason.LOGIN
        elif not stat.S_ISREG(status.st_mode):
            self.found.left_out[path] = Reason.SPECIAL
        elif status.st_size <= MAX_CREDENTIAL_BYTES and self._is_stray_credential(path):
            self.found.left_out[path] = Reason.CREDENTIAL
        else:
            executable = (
                windows.is_program(self._root / path)
                if windows.is_here()
                else bool(status.st_mode & stat.S_IXUSR)
            )
            self.found.files.append(
                Entry(path=path, size_bytes=status.st_size, executable=executable)
            )

    def _is_stray_credential(self, path: str) -> bool:
        is_reincluded = self._patterns is not None and self._patterns.ignores(path) is False
        return not is_reincluded and is_credential(self._root / path)
