"""``python -m tests.compat.store COMMIT``: makes the archive of a release, with that release's own code.

It needs PostgreSQL's programs, and JAX and TensorFlow in ``.venv/extras``.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
import os
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.model import levels
from distroml.model.commands.backups import RecordBackup
from distroml.model.levels import Feature
from distroml.spec import JobSpec
from tests.compat import workload
from tests.compat.archives import (
    BACKUP,
    DATABASE,
    KNOWN,
    LOCAL,
    SHARED_STORE,
    SNAPSHOT_ENTRIES,
    WAIT_S,
    Known,
    archive_of,
    local_files,
    read_local_files,
    results_of,
)
from tests.compat.keyed_requests import recognized, recording
from tests.compat.memory import (
    DATA,
    files_of,
    of_database,
    of_datasets,
    of_derived,
    of_housekeeping,
    of_level_13,
    of_level_14,
    of_loose_files,
    of_team,
    remembered,
)
from tests.compat.versions import NotInClone, Package, package_at
from tests.deployments.postgres.server import Server
from tests.deployments.postgres.test_cluster import flags, written
from tests.integration.jobs import SLOW_NODES
from tests.runtime.training.frameworks.extras import PACKAGES
from tests.warm.client import NODE_VARIABLE, warm_earlier

_OF_PROCESSES = (".sock", ".log", "lock", ".tmp", "-shm", "__pycache__")
"""Ends of names of files that mean nothing once a node's processes are gone."""


async def _make_snapshots(cluster: LocalCluster, client: AsyncClient) -> None:
    """Write entries that leave no job, until each node has a snapshot of all that came before."""
    earlier = set(cluster.directory.glob("*/raft/*.snap"))

    async def snapshots() -> set[Path]:
        job_id = (await client.submit({"name": "nothing", "resources": {"workers": 8}}))["job_id"]
        await client.cancel(job_id)
        await client.remove(job_id)
        return set(cluster.directory.glob("*/raft/*.snap"))

    def are_new(found: set[Path]) -> bool:
        return len(found) == len(cluster.nodes) and not found & earlier

    await cluster.until(snapshots, are_new, "each node to take a snapshot", timeout_s=WAIT_S)


async def _agreed(cluster: LocalCluster, jobs: Mapping[str, str]) -> dict[str, Any]:
    """What every node remembers, once history has come to all of them."""

    async def ask() -> list[dict[str, Any]]:
        answers = []
        for name in cluster.nodes:
            async with cluster.client(name) as client:
                answers.append(await remembered(client, jobs))
        return answers

    answers: list[dict[str, Any]] = await cluster.until(
        ask, lambda found: all(one == found[0] for one in found), "all nodes to know the same"
    )
    return answers[0]


async def _fill(cluster: LocalCluster, client: AsyncClient, database: Server, level: int) -> Known:
    """Run the workload, and return what the nodes know of it so far."""
    folder = cluster.directory
    with recording() as requests:
        await workload.found_team(client, level)
        ended = await workload.train(cluster, client, level)
        await written(cluster)
        database.run_client("pg_dump", "--no-owner", f"--file={folder / DATABASE}")
        database.stop()  # what follows stays in the outboxes
        ended |= await workload.register(cluster, client, level)
        if level >= Feature.LOOSE_FILES:
            ended |= await workload.run_scripts(cluster, client)
        await workload.leave_waiting(client, level, ended)
        if level >= workload.FRAMEWORKS_LEVEL:
            ended |= await workload.train_frameworks(folder, client, level)
    long = workload.small_job("outlined", steps=1500, every=1500) | {"resources": {"workers": 1}}
    outlined = await workload.complete(client, long)
    before = await _agreed(cluster, ended)
    if has_backups := levels.knows(level, RecordBackup):
        await client.backup(folder / BACKUP, files=True)
    await _make_snapshots(cluster, client)
    return Known(
        ended=ended,
        remembered=before,
        team=await of_team(client),
        datasets=await of_datasets(client, folder),
        derived=await of_derived(client, folder),
        level_13=await of_level_13(client, ended) if level >= Feature.TIMELINES else {},
        level_14=await of_level_14(client, ended) if "placed" in ended else {},
        housekeeping=await of_housekeeping(client) if has_backups else {},
        outlined={outlined: []},
        requests=requests,
        loose=await of_loose_files(client) if level >= Feature.LOOSE_FILES else [],
        unfinished={},
        results={},
    )


async def _interrupt(cluster: LocalCluster, client: AsyncClient, known: Known, level: int) -> Known:
    """Begin what is to be unfinished, and kill all nodes amid it."""
    async with contextlib.AsyncExitStack() as stack:
        if level >= Feature.STORED_RESULTS:
            queued = workload.queued_commit(cluster, client, known.ended)
            job_id, successor = await stack.enter_async_context(queued)
            known = replace(known, queued={job_id: {}}, unfinished={"from-variables": successor})
        unfinished = known.unfinished | await workload.begin(cluster, client, known.ended)
        for node in cluster.nodes.values():
            node.power_off()
    return replace(known, unfinished=unfinished)


async def _resume(cluster: LocalCluster, client: AsyncClient, known: Known) -> Known:
    """Start the killed nodes again, and add what they make of their disks."""
    for node in cluster.nodes.values():
        node.start()
    await cluster.wait_ready()
    results = await results_of(client, known.unfinished)
    for job_id in known.queued:
        await client.wait(job_id, WAIT_S)
    async with cluster.client("b") as of_b:
        outlined = {one: (await of_b.metrics(one))["series"] for one in known.outlined}
    await written(cluster)
    # The first run is in the dump, and the second only in the outboxes.
    runs = [known.remembered[name]["job"]["run_id"] for name in ("recovered", "mixed")]
    return replace(
        known,
        results=results,
        queued={job_id: await files_of(client, job_id) for job_id in known.queued},
        outlined=outlined,
        database=await of_database(client, runs),
        requests=await recognized(cluster, known.requests),
    )


async def _pack(package: Package, folder: Path, database: Server, tar: tarfile.TarFile) -> None:
    """Run nodes of a package, kill them all, pack what is on their disks, and see how they resume from there."""
    local_files("write", folder, package.path)
    tar.add(folder / LOCAL, LOCAL, filter=_stored)
    local = read_local_files(folder, package.path)
    options = warm_earlier(package.environ)
    options["environ"][NODE_VARIABLE] = "tests.compat.in_release.short_history_node"
    if package.level >= workload.FRAMEWORKS_LEVEL:
        options["environ"]["PYTHONPATH"] += f"{os.pathsep}{PACKAGES}"
    arguments = [*flags(database), *SLOW_NODES, f"--snapshot-entries={SNAPSHOT_ENTRIES}"]
    if package.level >= levels.of_field(JobSpec, "topology"):
        arguments += ["--labels", "zone=west"]
    cluster = LocalCluster(folder, slots=workload.SLOTS, arguments=arguments, auth=True, **options)
    async with cluster, cluster.client(timeout_s=WAIT_S) as client:
        known = await _fill(cluster, client, database, package.level)
        known = await _interrupt(cluster, client, known, package.level)
        for name in (*cluster.nodes, "admin-token", DATA, DATABASE, BACKUP, SHARED_STORE):
            if (folder / name).exists():
                tar.add(folder / name, name, filter=_stored)
        database.start()
        _add(tar, KNOWN, replace(await _resume(cluster, client, known), local=local))


def make(package: Package, target: Path) -> None:
    """Write the archive of a package."""
    packed = io.BytesIO()
    with (
        tempfile.TemporaryDirectory(prefix="distroml-store-") as folder,
        tempfile.TemporaryDirectory(prefix="distroml-postgres-") as server_folder,
        tarfile.open(fileobj=packed, mode="w:xz", preset=9) as tar,
    ):
        database = Server(Path(server_folder))
        try:
            database.start()
            asyncio.run(_pack(package, Path(folder), database, tar))
        finally:
            database.stop()
    target.write_bytes(packed.getvalue())


def _stored(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return None if entry.name.endswith(_OF_PROCESSES) else entry


def _add(tar: tarfile.TarFile, name: str, document: Struct) -> None:
    text = msgspec.json.encode(document)
    entry = tarfile.TarInfo(name)
    entry.size = len(text)
    tar.addfile(entry, io.BytesIO(text))


def main() -> int:
    """The script."""
    parser = argparse.ArgumentParser(prog="python -m tests.compat.store", description=__doc__)
    parser.add_argument("commit", help="whose nodes are to store something")
    commit = parser.parse_args().commit
    target = archive_of(commit)
    if target.exists():
        parser.error(f"{target} is there already: what was stored once must open for ever")
    target.parent.mkdir(exist_ok=True)
    try:
        make(package_at(commit), target)
    except NotInClone as error:
        parser.error(str(error))
    print(f"{target}: {target.stat().st_size} bytes")
    return 0


if __name__ == "__main__":
    sys.exit(main())
