"""Code packages: the selected files of a directory, hashed and checked against the size limits."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from distroml.client.code.ignoring import IGNORE_FILE
from distroml.client.code.selection import Reason, Selection, select
from distroml.common.text.sizes import files_and_size, size
from distroml.errors import InvalidSpec
from distroml.model import trees
from distroml.model.trees import Entry, Tree, is_within

CHUNK_BYTES: Final = 256 * 1024
MAX_NAMED: Final = 8
"""Maximum number of paths listed in one message."""


@dataclass(frozen=True)
class Package:
    """A hashed tree of code files that is ready for upload, with the reasons for excluded paths."""

    root: Path = Path()
    tree: Tree = Tree()
    left_out: Mapping[str, Reason] = field(default_factory=dict)
    generated: Mapping[str, bytes] = field(default_factory=dict)
    """The contents of the files in the tree that do not exist on disk, by path."""
    git_notes: Sequence[str] = ()

    def adding(self, files: Mapping[str, bytes]) -> Package:
        """Return a copy of this package with additional files, given as contents by path."""
        added = [
            Entry(path=path, blob=trees.name_of(data), size_bytes=len(data))
            for path, data in files.items()
        ]
        tree = trees.tree_of([*self.tree.entries, *added])
        return replace(self, tree=tree, generated={**self.generated, **files})

    def replacing(self, files: Mapping[str, bytes]) -> Package:
        """Return a copy of this package in which some of its files have other contents, given by path."""
        entries = [
            entry
            if (data := files.get(entry.path)) is None
            else msgspec.structs.replace(entry, blob=trees.name_of(data), size_bytes=len(data))
            for entry in self.tree.entries
        ]
        return replace(self, tree=trees.tree_of(entries), generated={**self.generated, **files})

    def has(self, path: str) -> bool:
        """Return whether the package contains a file, link or directory at ``path``."""
        return any(is_within(entry.path, path) for entry in self.tree.entries)

    def has_files(self, path: str) -> bool:
        """Return whether the package contains a regular file at or below ``path``. The root is ``.``."""
        return any(
            path == "." or is_within(entry.path, path) for entry in self.tree.entries if entry.blob
        )

    def path_of(self, local: str | os.PathLike[str]) -> str | None:
        """Convert an absolute local path to one relative to ``root``, or return ``None`` if it is outside.

        The path does not have to be included in the package.
        """
        for spelling in (Path(os.path.normpath(local)), Path(os.path.realpath(local))):
            if spelling.is_relative_to(self.root):
                return spelling.relative_to(self.root).as_posix()
        return None

    def left_out_below(self, path: str) -> list[str]:
        """Return the excluded paths within the directory ``path``."""
        return [excluded for excluded in self.left_out if path == "." or is_within(excluded, path)]

    def why_left_out(self, path: str) -> Reason | None:
        """Return why ``path`` or its nearest excluded parent was excluded, or ``None`` if neither was."""
        above = [out for out in self.left_out if is_within(path, out.rstrip("/"))]
        return self.left_out[max(above, key=len)] if above else None

    def contents(self, entry: Entry) -> Iterator[bytes]:
        """Yield a file's contents in chunks, and verify them against the entry's hash.

        Data appended since the file was hashed, as to a log, is ignored.

        Raises:
            InvalidSpec: the file has changed in any other way.
        """
        if (data := self.generated.get(entry.path)) is not None:
            yield from (data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES))
            return
        digest = blake3()
        for chunk in _read(self.root, entry):
            digest.update(chunk)
            yield chunk
        if digest.hexdigest() != entry.blob:
            raise _changed(entry)

    def notes(self) -> list[str]:
        """Return notes for the user on what is uploaded and what is excluded."""
        sizes = [
            entry.size_bytes
            for entry in self.tree.entries
            if entry.blob and ".git" not in entry.path.split("/")
        ]
        lines = [f"Code: {files_and_size(len(sizes), sum(sizes))}, from {self.root}"]
        for reason in Reason:
            paths = [path for path, why in self.left_out.items() if why is reason]
            # List top-level directories first: they are the most likely to hold data that the script needs.
            paths.sort(key=lambda path: (path.rstrip("/").count("/"), not path.endswith("/")))
            if paths:
                lines.append(
                    f"Left out ({reason}): {_some([self._shown(path) for path in paths[:MAX_NAMED]], len(paths))}"
                )
        return [*lines, *self.git_notes]

    def _shown(self, left_out: str) -> str:
        return f"{left_out} (in part)" if self.has(left_out.rstrip("/")) else left_out


def pack(directory: str | os.PathLike[str], *, with_git: bool = True) -> Package:
    """Select and hash the files to upload from a directory.

    Args:
        with_git: add a ``.git`` that has the commit and the uncommitted changes, if the directory is in a repository.

    Raises:
        InvalidSpec: it is not a directory, is over a limit, or has a file that cannot be read.
    """
    root = Path(os.path.realpath(os.path.expanduser(directory)))
    if not os.path.isdir(root):
        raise InvalidSpec(
            f"code: {root} is not a directory; name the one that has your code.", field="code"
        )
    try:
        selection = select(root, trees.MAX_ENTRIES)
    except OSError as error:
        raise _unreadable(error) from None
    _check(root, selection)
    files = [_hashed(root, entry) for entry in selection.files]
    package = Package(root, trees.tree_of([*files, *selection.others]), selection.left_out)
    return _with_git(package, selection) if with_git else package


def _with_git(package: Package, selection: Selection) -> Package:
    # Imported here since most commands pack nothing.
    from distroml.client.code.git.shipping import not_recorded, shipped_git

    if selection.patterns and selection.patterns.names_git:
        git = not_recorded(f"{IGNORE_FILE} names .git")
    else:
        git = shipped_git(
            package.root, package.tree.entries, selection.repositories, selection.rules_out
        )
    entries = (*package.tree.entries, *(Entry(path=path) for path in git.directories))
    whole = replace(package, tree=Tree(entries=entries), git_notes=git.notes).adding(git.files)
    if len(whole.tree.entries) > trees.MAX_ENTRIES or whole.tree.size_bytes > trees.MAX_CODE_BYTES:
        return replace(package, git_notes=not_recorded("the code is at its limit").notes)
    return whole


def _check(root: Path, selection: Selection) -> None:
    entries = [*selection.files, *selection.others]
    size_bytes = sum(entry.size_bytes for entry in entries)
    if len(entries) > trees.MAX_ENTRIES:
        counts = _largest({entry.path: 1 for entry in entries})
        largest = [f"{path} ({count:,})" for path, count in counts]
        raise _too_large(f"{root} has more files than the limit of {trees.MAX_ENTRIES:,}", largest)
    if size_bytes > trees.MAX_CODE_BYTES:
        sizes = _largest({entry.path: entry.size_bytes for entry in entries})
        largest = [f"{path} ({size(count)})" for path, count in sizes]
        raise _too_large(
            f"{root} has {size(size_bytes)}, and the limit is {size(trees.MAX_CODE_BYTES)}", largest
        )
    for entry in entries:
        if problem := trees.path_problem(entry.path):
            raise InvalidSpec(
                f"code: {entry.path!r} {problem}, or name it in {IGNORE_FILE}.", field="code"
            )


def _largest(weights: Mapping[str, int], below: str = "") -> list[tuple[str, int]]:
    """Return the heaviest entries of the directory ``below``, with their total weights.

    If one subfolder accounts for over 90% of an entry, it is returned instead.
    """
    totals: Counter[str] = Counter()
    for path, weight in weights.items():
        if path.startswith(below):
            name, slash, _ = path.removeprefix(below).partition("/")
            totals[below + name + slash] += weight
    largest = []
    for path, total in totals.most_common(1 if below else MAX_NAMED):
        inner, share = _largest(weights, path)[0] if path.endswith("/") else ("", 0)
        largest.append(
            (inner, share) if inner.endswith("/") and share > 0.9 * total else (path, total)
        )
    return largest


def _hashed(root: Path, entry: Entry) -> Entry:
    digest = blake3()
    for chunk in _read(root, entry):
        digest.update(chunk)
    return msgspec.structs.replace(entry, blob=digest.hexdigest())


def _read(root: Path, entry: Entry) -> Iterator[bytes]:
    remaining = entry.size_bytes
    try:
        with open(os.path.join(root, entry.path), "rb", buffering=0) as file:
            while remaining:
                if not (chunk := file.read(min(remaining, CHUNK_BYTES))):
                    raise _changed(entry)
                remaining -= len(chunk)
                yield chunk
    except OSError as error:
        raise _unreadable(error) from None


def _some(shown: Sequence[str], count: int) -> str:
    return ", ".join(shown) + (f" and {count - len(shown):,} more" if count > len(shown) else "")


def _too_large(what: str, largest: Sequence[str]) -> InvalidSpec:
    return InvalidSpec(
        f"The code in {what}. The largest: {', '.join(largest)}. Name what the job does not need in {IGNORE_FILE}, and keep "
        "data where all nodes can read it.",
        field="code",
    )


def _unreadable(error: OSError) -> InvalidSpec:
    return InvalidSpec(
        f"code: {error.filename} cannot be read: {error.strerror}. If the job does not need it, name it in {IGNORE_FILE}.",
        field="code",
    )


def _changed(entry: Entry) -> InvalidSpec:
    return InvalidSpec(
        f"code: {entry.path} changed before it was sent. Submit again, or name it in {IGNORE_FILE}.",
        field="code",
    )
