"""Collects the evidence for ``checkers.results_kept``: the actual files and hosts, and the cluster's view of them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import aiohttp
from msgspec.structs import replace

from chaos.checkers import results_kept
from chaos.pools.admin import TRY_TIMEOUT_S, Admin
from chaos.pools.cloud import POOL_PATH, Cloud
from chaos.pools.results import CHECKPOINT_STEP, MODEL, digest_of
from chaos.records import Audited, Copy, Home, ResultFile, Stage
from distroml.common.backoff import Backoff

SETTLE_S = 90.0
"""How long the cluster may take to notice, copy, count and delete. It lists a provider's hosts once a minute."""
REPLICATED = "replicated"
PAUSES = Backoff(first_s=0.1, limit_s=1.0)


def located(files: Sequence[ResultFile], disks: Mapping[str, Path]) -> list[ResultFile]:
    """Return the files with all their copies. These are found by content, whatever their names and directories are."""
    sizes = {file.size_bytes for file in files}
    copies: defaultdict[str, list[Copy]] = defaultdict(list)
    for disk, root in disks.items():
        for path in (Path(at, name) for at, _, names in os.walk(root) for name in names):
            with contextlib.suppress(FileNotFoundError):  # the nodes are still running
                if path.lstat().st_size in sizes:
                    copy = Copy(disk, str(path.relative_to(root)))
                    copies[digest_of(path.read_bytes())].append(copy)
    return [replace(file, copies=tuple(copies[file.sha256])) for file in files]


async def audit(
    admin: Admin,
    cloud: Cloud,
    files: Sequence[ResultFile],
    disks: Mapping[str, Path],
    *,
    store_away: bool = False,
) -> Audited:
    """Inspect the disks, the provider and the cluster's API once, and return the findings.

    Args:
        disks: the data directories of all nodes, and the directory of ``SHARED_STORE``.
    """
    audited_files = located(files, disks)
    readable = (Home.LOCAL,) if store_away else (Home.LOCAL, Home.SHARED)
    for index, file in enumerate(audited_files):
        if file.stage in (Stage.ENDED, Stage.REMOVED) and file.home in readable and file.copies:
            audited_files[index] = replace(file, unreadable=await _read(admin, file))
        elif file.is_loose and file.copies:
            audited_files[index] = replace(file, listed_as=await _listed_as(admin, file, disks))
    projects = (await admin.read("/api/projects"))["projects"]
    pool = await admin.read(POOL_PATH)
    hosts = tuple(cloud.hosts())
    attention = str(await admin.read("/api/attention"))
    return Audited(
        files=tuple(audited_files),
        counted={project["name"]: project["usage"]["stored_bytes"] for project in projects},
        hosts=hosts,
        managed={host["name"]: f"{host['status']}: {host['reason']}" for host in pool["hosts"]},
        reported=tuple(name for name in hosts if name in attention),
        store_away=store_away,
    )


async def settled(look: Callable[[], Awaitable[Audited]], limit_s: float = SETTLE_S) -> Audited:
    """Repeat an audit until it finds no problem or ``limit_s`` passes, and return the last result.

    Stop early if two consecutive audits report a lost file. A single audit can miss a file that is being moved.
    """
    ends_s, pause_s, was_lost = time.monotonic() + limit_s, PAUSES.first_s, False
    while True:
        findings = await look()
        is_lost = any(results_kept.losses(findings))
        if (
            not results_kept.problems(findings)
            or (is_lost and was_lost)
            or time.monotonic() > ends_s
        ):
            return findings
        await asyncio.sleep(pause_s)
        pause_s, was_lost = PAUSES.after(pause_s), is_lost


async def _read(admin: Admin, file: ResultFile) -> str:
    """Read a file through the API, and return what is wrong with it, if anything."""
    url, job = _url_for(admin, file), f"/api/jobs/{file.job_id}"
    if file.path == MODEL:
        return await _download(f"{url}{job}/files/{MODEL}", file)
    path = f"{job}/checkpoints/{CHECKPOINT_STEP}/verify"
    response = await admin.api.ask("POST", url, path, timeout_s=TRY_TIMEOUT_S)
    return "" if response.ok and response.body["ok"] else response.error or str(response.body)


async def _listed_as(admin: Admin, file: ResultFile, disks: Mapping[str, Path]) -> str:
    """Return the status of the inventory record that holds a loose file, or an empty string.

    A record holds the file if the file can be downloaded from it or lies in its directory.
    """
    url, status = _url_for(admin, file), ""
    locations = [disks[copy.disk] / copy.path for copy in file.copies]
    for item in (await admin.read("/api/storage", loose="true"))["items"]:
        record = item["loose"]
        if item["size_bytes"] < file.size_bytes:
            continue
        if record["status"] == REPLICATED:
            path = f"/api/storage/{record['loose_id']}/files"
            listing = await admin.api.get(url, path, timeout_s=TRY_TIMEOUT_S)
            for entry in listing.body["files"] if listing.ok else ():
                same_size = entry["size_bytes"] == file.size_bytes
                if same_size and not await _download(f"{url}{path}/{entry['path']}", file):
                    return REPLICATED
        elif any(location.is_relative_to(record["path"]) for location in locations):
            status = record["status"]
    return status


def _url_for(admin: Admin, file: ResultFile) -> str:
    """Return a node's URL, preferring one with the file. Another would fetch it and so repair what is checked."""
    urls = admin.urls()
    return urls[max(urls, key=file.disks.__contains__)]


async def _download(url: str, file: ResultFile) -> str:
    """Download a URL. Return an empty string if the content matches the file, and otherwise describe the failure."""
    try:
        async with asyncio.timeout(TRY_TIMEOUT_S), aiohttp.request("GET", url) as response:
            content = await response.read()
    except (TimeoutError, aiohttp.ClientError) as error:
        return repr(error)
    return (
        "" if digest_of(content) == file.sha256 else f"{response.status} {content[:300].strip()!r}"
    )
