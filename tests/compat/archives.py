"""The stored archives: what they hold, and how tests open them. ``store`` makes them.

An archive has the data directories of three nodes as they were when every process was killed at once, amid training and with a
snapshot behind part of the log, and ``known.json``: what the nodes knew, and how they ended what was unfinished.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from distroml.client import AsyncClient
from tests.compat.keyed_requests import KeyedRequest
from tests.compat.releases import RELEASES
from tests.compat.versions import ROOT, unpack

ARCHIVES = Path(__file__).parent / "stored"
KNOWN = "known.json"
LOCAL = "local"
"""The folder of ``in_release.local_files``."""
SHARED_STORE = "shared"
"""The store of one script. Opened nodes do not find it, since the job names its former path."""
BACKUP = "backup.tar"
DATABASE = "database.sql"
WITH_ALL_FORMATS = [one.commit for one in RELEASES[1:]]
"""The releases whose archives have more than the disks of nodes."""
SLOTS = (1, 1, 0)
"""A job with two workers trains on two nodes, and the next one waits."""
SNAPSHOT_ENTRIES = 100
"""The fewest that a node takes."""
WAIT_S = 120.0


class Known(Struct, frozen=True):
    """What the nodes of an archive knew."""

    ended: dict[str, str]
    """Name → id of the jobs that had ended when they were killed."""
    remembered: dict[str, Any]
    """What they told of these, as of ``memory.remembered``."""
    unfinished: dict[str, str]
    """Name → id of the others: one trained, the rest were queued."""
    results: dict[str, dict[str, Any]]
    """What came of these after the same nodes had been started again. On another processor the bits differ."""
    team: dict[str, Any] = {}
    """As of ``memory.of_team``; empty for versions without accounts."""
    datasets: dict[str, Any] = {}
    """As of ``memory.of_datasets``; empty for versions without them."""
    derived: dict[str, Any] = {}
    """As of ``memory.of_derived``, likewise."""
    level_13: dict[str, Any] = {}
    """As of ``memory.of_level_13``, likewise."""
    level_14: dict[str, Any] = {}
    """As of ``memory.of_level_14``, likewise."""
    housekeeping: dict[str, Any] = {}
    """As of ``memory.of_housekeeping``. Archives from between releases, and the first, lack this and all that follows."""
    outlined: dict[str, Any] = {}
    """By the id of a job whose first metrics were dropped: the series that node b reads from its disk."""
    database: dict[str, Any] = {}
    """As of ``memory.of_database``, once the outboxes were written."""
    requests: list[KeyedRequest] = []
    """The requests that the nodes recognized when they were repeated."""
    local: dict[str, Any] = {}
    """What the release itself read from the folder ``LOCAL``."""
    loose: list[Any] = []
    """As of ``memory.of_loose_files``. Archives from before 0.4.0 lack this and all that follows."""
    queued: dict[str, dict[str, str]] = {}
    """By the id of a script whose last commit was queued: its files, once the nodes had been started again."""


def archive_of(commit: str) -> Path:
    return ARCHIVES / f"{commit}.tar.xz"


def archives() -> list[Path]:
    """Return the archives of releases and of the commits between them."""
    return sorted(ARCHIVES.glob("*.tar.xz"))


def commit_of(archive: Path) -> str:
    """Whose nodes stored it."""
    return archive.name.partition(".")[0]


def open_archive(path: Path, folder: Path) -> Known:
    """Put the nodes' data directories into ``folder``, as ``LocalCluster`` looks for them there."""
    with tarfile.open(path) as tar:
        unpack(tar, folder)
    return msgspec.json.decode((folder / KNOWN).read_bytes(), type=Known)


async def results_of(client: AsyncClient, jobs: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """What comes of unfinished jobs."""
    ended = {name: await client.wait(job_id, WAIT_S) for name, job_id in jobs.items()}
    if not ended["running"]["restarts"]:
        raise RuntimeError("the job that was to be interrupted had ended before; try again")
    if failed := {name: job["reason"] for name, job in ended.items() if not job["result"]}:
        raise RuntimeError(f"jobs have failed: {failed}")
    return {name: job["result"] for name, job in ended.items()}


def local_files(action: str, folder: Path, package: Path = ROOT) -> None:
    """Run ``in_release.local_files`` with a package on the folder of an archive."""
    command = [
        sys.executable,
        "-P",
        "-m",
        "tests.compat.in_release.local_files",
        action,
        folder / LOCAL,
    ]
    environ = os.environ | {"PYTHONPATH": f"{package}{os.pathsep}{ROOT}"}
    subprocess.run(command, env=environ, timeout=WAIT_S, check=True)


def read_local_files(folder: Path, package: Path = ROOT) -> dict[str, Any]:
    """Return what a package reads from an archive's local files, which it changes by using them."""
    local_files("read", folder, package)
    return msgspec.json.decode((folder / LOCAL / "found.json").read_bytes())
