"""Matching of paths against git's ignore rules and ``.distromlignore``.

Paths are relative to the directory being packed and use ``/`` as the separator. A directory's path ends in ``/``.
"""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Callable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from distroml.common.text.decoding import Unreadable, decode
from distroml.errors import InvalidSpec

IGNORE_FILE: Final = ".distromlignore"
_LIST_IGNORED: Final = (
    "ls-files",
    "-z",
    "--others",
    "--ignored",
    "--exclude-standard",
    "--directory",
)

Ignored = Callable[[str], bool]


class Patterns:
    """The parsed patterns of a ``.gitignore``-style file.

    Raises:
        InvalidSpec: a line is not a valid pattern.
    """

    def __init__(self, file: Path) -> None:
        # Imported late: the import takes as long as packing a small directory, and is often unnecessary.
        from pathspec import GitIgnoreSpec

        lines = _composed(_text_of(file)).splitlines()
        patterns, for_git = [], []
        for number, line in enumerate(lines, 1):
            try:
                parsed = list(GitIgnoreSpec.from_lines([line]).patterns)
            except ValueError:
                if file.name == IGNORE_FILE:  # git skips invalid lines in its own files
                    message = f"{file}, line {number}: {line!r} is not a pattern; write it as in a .gitignore."
                    raise InvalidSpec(message, field="code") from None
                continue
            patterns += parsed
            if _counts_for_git(line):
                for_git += parsed
        self._spec = GitIgnoreSpec(patterns)
        self._negated = [line[1:].rstrip(" /") for line in lines if line.startswith("!")]
        self.names_git = any(map(GitIgnoreSpec(for_git).match_file, (".git/", ".git/HEAD")))
        """Whether a pattern explicitly excludes ``.git``. A catch-all such as ``*`` does not count."""

    def ignores(self, path: str) -> bool | None:
        """Return whether ``path`` is ignored, or ``None`` if no pattern matches it.

        ``False`` means that a ``!`` line re-includes the path.
        """
        return self._spec.check_file(_composed(path)).include

    def may_reinclude_from(self, directory: str) -> bool:
        """Return whether a ``!`` line may re-include something in an ignored directory.

        If not, the directory, which may hold a whole dataset, need not be searched.
        """
        return any(_may_match_below(line, _composed(directory)) for line in self._negated)


def _counts_for_git(line: str) -> bool:
    """Return whether a pattern affects the decision to upload ``.git``.

    A catch-all does not, since it only starts an allowlist of files. A ``!`` line does only if it mentions ``.git``.
    """
    return ".git" in line if line.startswith("!") else bool(line.strip().strip("*/"))


def _may_match_below(pattern: str, directory: str) -> bool:
    if "/" not in pattern:
        return True
    names = directory.rstrip("/").split("/")
    for wanted, name in zip(pattern.lstrip("/").split("/"), names, strict=False):
        if wanted == "**" or "\\" in wanted:
            return True
        if not fnmatchcase(name, wanted):
            return False
    return True


def asked_of_git(directory: Path, prefix: str) -> Ignored | None:
    """Query git for the ignored paths in a directory, and return a predicate that matches them.

    Returns ``None`` if git is not installed, finds no repository, or ignores the whole directory.

    Args:
        prefix: the directory's path within the package.
    """
    # Imported here since most commands pack nothing.
    from distroml.client.code.git import program

    try:
        listing = program.run(directory, *_LIST_IGNORED)
    except program.GitTooSlow:
        raise InvalidSpec(
            f"git has not listed the files of {directory} within {program.TIMEOUT_S:g} s. Submit from a smaller directory.",
            field="code",
        ) from None
    except program.GitFailed:
        return None
    names = os.fsdecode(listing).split("\0")
    if "./" in names:
        return None
    ignored = {_composed(prefix + name).rstrip("/") for name in names if name}
    # Git also lists a directory whose entries are all ignored, although it is not ignored itself.
    ignored -= {path.rpartition("/")[0] for path in ignored}
    return lambda path: _composed(path).rstrip("/") in ignored


def read_from_gitignore(file: Path, prefix: str, outer: Ignored) -> Ignored:
    """Return an ignore predicate that applies a ``.gitignore`` below ``prefix``, for when git is unavailable.

    Paths that the file does not match are passed to ``outer``, so the nearest matching file decides.
    """
    patterns = Patterns(file)

    def ignored(path: str) -> bool:
        verdict = patterns.ignores(path.removeprefix(prefix))
        return outer(path) if verdict is None else verdict

    return ignored


def ignored_from_above(directory: Path) -> Ignored:
    """Return a predicate for hidden files, such as ``.env``, that an enclosing repository ignores by name.

    This is the fallback for when git cannot be queried.
    """
    ancestors = [directory, *directory.parents]
    top = next((depth for depth, folder in enumerate(ancestors) if (folder / ".git").exists()), 0)
    files = (folder / ".gitignore" for folder in ancestors[1 : top + 1])
    rules = [Patterns(file) for file in files if file.is_file()]

    def ignored(path: str) -> bool:
        name = Path(path).name + "/" * path.endswith("/")
        return name.startswith(".") and any(patterns.ignores(name) for patterns in rules)

    return ignored


def _text_of(file: Path) -> str:
    raw = file.read_bytes()
    try:
        return decode(raw)
    except Unreadable:  # such as a comment in Latin-1, which git does not mind
        return raw.decode(errors="replace")


def _composed(text: str) -> str:
    """Normalize a string to NFC. macOS may list names with decomposed accents, unlike git and editors."""
    return unicodedata.normalize("NFC", text)
