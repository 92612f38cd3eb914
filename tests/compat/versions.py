"""The package as it was at an earlier commit, so that its nodes run beside today's.

``python -m distroml.node`` started with ``package_at(commit).environ`` is a node of that commit; everything else
about it (``distroml.local_cluster``, the client) is today's.
"""

from __future__ import annotations

import atexit
import functools
import importlib.util
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import pysyncobj
import pytest
from msgspec import Struct

ROOT = Path(__file__).parents[2]
FIRST = "2bc8b45"
"""The first commit whose promises hold; see docs/compatibility.md."""
AT_LEVEL_2 = "f1f4591"
"""One of those that know level 2 and nothing newer."""
AT_LEVEL_4 = "6fe288a"
AT_LEVEL_5 = "505018e"

_IMPORTS = re.compile(r"^(\s*(?:from|import) )(distroml|pysyncobj)\b", re.MULTILINE)


class NotInClone(Exception):
    """The commit cannot be taken from git here; the text says why."""


class Package(Struct, frozen=True):
    """A copy of the package at one commit."""

    commit: str
    path: Path
    """The folder that has ``distroml/``."""

    @property
    def environ(self) -> dict[str, str]:
        """The whole environment of a process that imports this copy, wherever it is started."""
        # Without PYTHONSAFEPATH the working directory comes first, and it may have today's package.
        return {**os.environ, "PYTHONPATH": str(self.path), "PYTHONSAFEPATH": "1"}


@functools.cache
def package_at(commit: str) -> Package:
    """The copy at ``commit``; made once in a process and removed at its end.

    Raises:
        NotInClone: git or the commit is missing, as in a shallow clone.
    """
    try:
        archive = subprocess.run(
            ["git", "archive", commit, "distroml"], cwd=ROOT, capture_output=True, check=True
        ).stdout
    except FileNotFoundError:
        raise NotInClone("git is not installed") from None
    except subprocess.CalledProcessError as error:
        said = error.stderr.decode(errors="replace").strip()
        raise NotInClone(f"git has no commit {commit} here ({said})") from None
    path = Path(tempfile.mkdtemp(prefix=f"distroml-{commit}-"))
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(path, filter="data")
    return Package(commit, path)


@functools.cache
def importable(commit: str) -> str:
    """The name under which the package of then can be imported beside today's, also by processes started later.

    It gets a library of its own too, since each changes the module that it drives.

    Raises:
        NotInClone: as ``package_at``.
    """
    names = {name: f"{name}_{commit}" for name in ("distroml", "pysyncobj")}
    if importlib.util.find_spec(names["distroml"]) is None:
        package = package_at(commit).path
        beside = package / "beside"  # apart, or the old package could be taken for today's
        shutil.copytree(package / "distroml", beside / names["distroml"])
        shutil.copytree(Path(pysyncobj.__file__).parent, beside / names["pysyncobj"])
        for file in (beside / names["distroml"]).rglob("*.py"):
            file.write_text(
                _IMPORTS.sub(lambda found: found[1] + names[found[2]], file.read_text())
            )
        sys.path.append(str(beside))
        given = os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = os.pathsep.join([*([given] if given else []), str(beside)])
    return names["distroml"]


def need_package(commit: str) -> Package:
    """``package_at`` for a test, which is skipped where that commit cannot be had."""
    try:
        return package_at(commit)
    except NotInClone as error:
        pytest.skip(f"needs the package of {commit}: {error}")
