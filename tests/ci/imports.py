"""Reads which of the repository's files a test file imports."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path, PurePosixPath


class Imports:
    """The imports between a repository's files, which are named by their paths relative to its root."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._direct: dict[str, frozenset[str]] = {}

    def direct(self, file: str) -> frozenset[str]:
        """Return the files that this one imports, also within functions."""
        if file not in self._direct:
            stems = {name.replace(".", "/") for name in _names((self._root / file).read_bytes())}
            paths = (path for stem in stems for path in (f"{stem}.py", f"{stem}/__init__.py"))
            self._direct[file] = frozenset(path for path in paths if (self._root / path).is_file())
        return self._direct[file]

    def helpers(self, file: str) -> frozenset[str]:
        """Return the files of ``tests`` that load with a test file: its conftests, and all that they and it import.

        The outermost conftest is left out, since it would tie every test to every plugin.
        """
        conftests = (f"{folder}/conftest.py" for folder in PurePosixPath(file).parents[:-2])
        pending = [file, *(path for path in conftests if (self._root / path).is_file())]
        loaded = set(pending)
        while pending:
            new = {
                path for path in self.direct(pending.pop()) if path.startswith("tests/")
            } - loaded
            loaded |= new
            pending += new
        return frozenset(loaded - {file})


def _names(source: bytes) -> Iterator[str]:
    """Yield the dotted names that a module imports. Not all of them are modules."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
