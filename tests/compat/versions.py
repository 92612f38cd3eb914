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

from tests.compat.releases import RELEASES

ROOT = Path(__file__).parents[2]
FIRST = RELEASES[0].commit
"""The first commit whose promises hold; see docs/compatibility.md."""
AT_LEVEL_2 = "f1f4591"
"""One of those that know level 2 and nothing newer."""
AT_LEVEL_4 = "6fe288a"
AT_LEVEL_5 = "505018e"
AT_LEVEL_7 = RELEASES[1].commit
AT_LEVEL_10 = "9e22a082"
BEFORE_THE_MOVE = "5e7ba85"
"""The commit that has the most modules under their former names."""

_LEVELS = ("distroml/model/levels.py", "distroml/levels.py")
"""Where it is, and where it was."""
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

    @property
    def level(self) -> int:
        """The newest that it knows."""
        present, former = _LEVELS
        return self._constant(present if (self.path / present).exists() else former, "NEWEST")

    @property
    def worker_protocol(self) -> int:
        return self._constant("distroml/runtime/control/protocol.py", "WORKER_PROTOCOL")

    def _constant(self, file: str, name: str) -> int:
        """The first version has neither levels nor protocols, and counts as 1 of both."""
        return 1 if self.commit == FIRST else _number_in((self.path / file).read_text(), name)


def _number_in(source: str, name: str) -> int:
    (number,) = re.findall(rf"^{name}\b.* = (\d+)$", source, re.MULTILINE)
    return int(number)


def _git(*arguments: str) -> bytes:
    try:
        return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=True).stdout
    except FileNotFoundError:
        raise NotInClone("git is not installed") from None
    except subprocess.CalledProcessError as error:
        said = error.stderr.decode(errors="replace").strip()
        raise NotInClone(f"'git {' '.join(arguments)}' fails here ({said})") from None


def last_at_level(level: int) -> str:
    """The latest commit that knows this level and no newer one.

    Raises:
        NotInClone: the history does not reach back to it.
    """
    raising = _git("log", "--first-parent", "--format=%H", "-G^NEWEST", "--", *_LEVELS)
    # HEAD is that commit while the next level is not committed yet.
    for commit in ("HEAD", *(f"{one}^" for one in raising.decode().split())):
        line = _git("grep", "-h", "^NEWEST", commit, "--", *_LEVELS).decode()
        if _number_in(line, "NEWEST") == level:
            return _git("rev-parse", "--short", commit).decode().strip()
    raise NotInClone(f"no commit here has level {level} as its newest")


@functools.cache
def package_at(commit: str) -> Package:
    """The copy at ``commit``; made once in a process and removed at its end.

    Raises:
        NotInClone: git or the commit is missing, as in a shallow clone.
    """
    archive = _git("archive", commit, "distroml")
    path = Path(tempfile.mkdtemp(prefix=f"distroml-{commit}-"))
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        unpack(tar, path)
    return Package(commit, path)


def file_at(commit: str, path: str) -> bytes:
    """Return a file of the repository as it was at ``commit``.

    Raises:
        NotInClone: as ``package_at``.
    """
    return _git("show", f"{commit}:{path}")


def unpack(tar: tarfile.TarFile, folder: Path) -> None:
    """With the filter for data where Python has it: from 3.11.4 on."""
    tar.extraction_filter = getattr(tarfile, "data_filter", None)
    tar.extractall(folder)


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
