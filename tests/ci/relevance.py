"""Decides how close a changed file is to a test file.

Most slow tests reach the product through other processes, so imports alone would miss them. Folders and areas count too.
"""

from __future__ import annotations

import functools
import posixpath
from collections.abc import Mapping
from enum import IntEnum
from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.suite.areas import AREAS, is_in

Changes = Mapping[str, int]
"""The changed files, each with the age of its last change in commits. An uncommitted change has the age 0."""

_MIRRORS = {
    "distroml/deploy/": "deployments/",
    "distroml/": "",
    "tests/": "",
    "deploy/": "deployments/",
    "README.md": "docs/",
    "CONTRIBUTING.md": "docs/",
    "constraints.txt": "stacks/",
    "pyproject.toml": "stacks/",
    "Makefile": "packaging.py",
    "MANIFEST.in": "packaging.py",
    "wheels/backend.py": "packaging.py",
}
"""The beginnings of paths, and what replaces them below ``tests``. The first match counts; other paths stay."""
_RECORD = "tests/suite/record.jsonl"


class Distance(IntEnum):
    ITSELF = 0
    FOLDER = 1
    """The change is in the folder that the test's folder mirrors, or in a helper beside the test."""
    PART = 2
    """The change is in a subfolder of those, or in a file that the test imports."""
    AREA = 3


class Relevance(NamedTuple):
    """A change that concerns a test file. Closer changes sort first, and then newer ones."""

    distance: Distance
    age: int
    path: str


def nearest_change(file: str, imported: frozenset[str], changes: Changes) -> Relevance | None:
    """Return the change that concerns a test file most, if any does."""
    return min(
        (
            Relevance(distance, age, path)
            for path, age in changes.items()
            if (distance := _distance(file, imported, path)) is not None
        ),
        default=None,
    )


def _distance(file: str, imported: frozenset[str], path: str) -> Distance | None:
    if path == file:
        return Distance.ITSELF
    if (mirror := _mirror(path)) is None:
        return Distance.PART if path in imported else None
    own = file.removeprefix("tests/")
    folder = posixpath.dirname(own)
    if mirror == own or (folder and posixpath.dirname(mirror) == folder):
        return Distance.FOLDER
    if path in imported or mirror.startswith(f"{folder}/"):
        return Distance.PART
    return Distance.AREA if _areas(mirror) & _areas(own) else None


@functools.cache
def _mirror(path: str) -> str | None:
    """Return the path below ``tests`` at which a file's tests would be, or None if the file is itself a test or the record."""
    if path == _RECORD or fnmatchcase(path, "tests*/test_*.py"):
        return None
    start = next(filter(path.startswith, _MIRRORS), "")
    folder, name = posixpath.split(_MIRRORS.get(start, "") + path.removeprefix(start))
    return posixpath.join(folder, f"test_{name}")


@functools.cache
def _areas(file: str) -> frozenset[str]:
    return frozenset(area for area in AREAS if is_in(area, file))
