"""Which environments stay on a node, and what is left of one whose maker died."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from distroml.runtime.workspace.environments import cache

DIES_HALFWAY = """
import os, pathlib, sys
from distroml.runtime.workspace.environments import cache
folder = pathlib.Path(sys.argv[1])
def make(lock):
    (folder / "half").mkdir(parents=True)
    os.kill(os.getpid(), 9)
cache.obtain(folder, make, int)
"""


def obtain(folder: Path) -> None:
    cache.obtain(folder, lambda _: (folder / "all").mkdir(parents=True), int)


def used(folder: Path, *, ago_s: float) -> None:
    folder.mkdir(exist_ok=True)
    folder.with_suffix(".lock").touch()
    (folder / cache.COMPLETE_MARK).touch()
    os.utime(folder / cache.COMPLETE_MARK, (time.time() - ago_s,) * 2)


def test_what_a_killed_worker_left_is_made_again_or_removed(tmp_path: Path) -> None:
    for name in ("forgotten", "wanted"):
        died = subprocess.call([sys.executable, "-c", DIES_HALFWAY, tmp_path / name], timeout=120)
        assert died == -signal.SIGKILL
    obtain(tmp_path / "wanted")
    assert set(os.listdir(tmp_path)) == {"wanted", "wanted.lock"}
    assert set(os.listdir(tmp_path / "wanted")) == {"all", cache.COMPLETE_MARK}


def test_the_least_recently_used_make_room_unless_they_are_in_use(tmp_path: Path) -> None:
    obtain(tmp_path / "busy")
    used(tmp_path / "busy", ago_s=2 * cache.KEPT_S)
    names = [f"idle{number}" for number in range(cache.KEPT_ENVIRONMENTS + 2)]
    for hours, name in enumerate(names):
        used(tmp_path / name, ago_s=hours * 3600)
    obtain(tmp_path / "new")
    kept = {"busy", "new", *names[: cache.KEPT_ENVIRONMENTS - 1]}
    assert {one.stem for one in tmp_path.iterdir()} == kept


def test_long_unused_environment_is_evicted_even_with_room() -> None:
    old, recent = Path("old"), Path("recent")
    assert cache.outdated({old: 0, recent: 2}, now=cache.KEPT_S + 1) == [old]
