"""``python -m tests.compat.store COMMIT``: what three nodes of a commit stored, as an archive that later versions open.

Make one for each commit that changes a stored format, and commit the file; ``test_stored_data`` opens all of them. An
archive has the nodes' data directories as they were when every process was killed at once, amid training and with a
snapshot behind part of the log, and ``known.json``: what the nodes knew, and how they ended what was unfinished.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import signal
import sys
import tarfile
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from tests.compat.memory import (
    DATA,
    DERIVED,
    TEAM,
    of_datasets,
    of_derived,
    of_level_13,
    of_level_14,
    of_team,
    remembered,
)
from tests.compat.versions import NotInClone, package_at, unpack
from tests.integration.jobs import until_checkpoint, until_status, until_step
from tests.runtime.datasets.samples import FORMATS, write_dataset
from tests.runtime.datasets.tasks.chat_models import generated, write_lines, write_model

ARCHIVES = Path(__file__).parent / "stored"
KNOWN = "known.json"
SLOTS = (1, 1, 0)
"""A job with two workers trains on two nodes, and the next one waits."""
SNAPSHOT_ENTRIES = 100
"""The fewest that a node takes."""
WAIT_S = 120.0
SHARDED = {"distributed": {"strategy": "tensor"}}
"""It cuts even small tensors into regions, by rows and by columns."""
_OF_PROCESSES = (".sock", ".log", "lock", ".tmp")
"""Ends of names of files that mean nothing once a node's processes are gone."""


class Known(Struct, frozen=True):
    """What the nodes of an archive knew."""

    ended: dict[str, str]
    """Name → id of the jobs that had ended when they were killed."""
    remembered: dict[str, Any]
    """What they told of these, as of ``memory.remembered``."""
    unfinished: dict[str, str]
    """Name → id of the others: one trained, one was queued."""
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


def archives() -> list[Path]:
    """All of them, in the order in which they were made."""

    def made_at(path: Path) -> float:
        with tarfile.open(path) as tar:
            return next(iter(tar)).mtime

    return sorted(ARCHIVES.glob("*.tar.xz"), key=made_at)


def commit_of(archive: Path) -> str:
    """Whose nodes stored it."""
    return archive.name.partition(".")[0]


def open_archive(path: Path, folder: Path) -> Known:
    """Put the nodes' data directories into ``folder``, as ``LocalCluster`` looks for them there."""
    with tarfile.open(path) as tar:
        unpack(tar, folder)
    return msgspec.json.decode((folder / KNOWN).read_bytes(), type=Known)


def small_job(name: str, *, steps: int, every: int, **saving: Any) -> dict[str, Any]:
    """Two workers and a small network: a checkpoint has some kilobytes."""
    return {
        "name": name,
        "model_options": {"hidden": 8, "layers": 1},
        "dataset_options": {"samples": 2048, "features": 8},
        "resources": {"workers": 2},
        "hyperparameters": {"epochs": 1000},
        "checkpointing": {"every_n_steps": every, **saving},
        "steps": steps,
        "seed": 5,
    }


async def _train(cluster: LocalCluster, client: AsyncClient) -> dict[str, str]:
    """Jobs with every kind of past; their ids by name."""
    jobs: dict[str, str] = {}

    async def submit(name: str, **fields: Any) -> str:
        jobs[name] = (await client.submit(small_job(name, **fields)))["job_id"]
        return jobs[name]

    await client.wait(await submit("finished", steps=60, every=20), WAIT_S)

    recovered = await submit("recovered", steps=400, every=50, compression="zstd", delta=True)
    job = await until_step(cluster, client, recovered, 60)
    os.kill(job["workers"][1]["pid"], signal.SIGKILL)
    await client.wait(recovered, WAIT_S)

    sharded = small_job("sharded", steps=60, every=20, compression="zstd", delta=True) | SHARDED
    jobs["sharded"] = (await client.submit(sharded))["job_id"]
    await client.wait(jobs["sharded"], WAIT_S)

    placed = small_job("placed", steps=20, every=20) | {"topology": {"pack": "zone"}}
    jobs["placed"] = (await client.submit(placed))["job_id"]
    await client.wait(jobs["placed"], WAIT_S)

    # Each loss above the usual one is a spike, so the job skips, rolls back once and gives up.
    touchy = {"spike_factor": 1, "spike_min_rise": 0, "spike_window": 20, "max_rollbacks": 1}
    diverged = small_job("diverged", steps=5000, every=10) | {
        "health": {"on_divergence": "rollback", "skip_steps": [3], **touchy}
    }
    jobs["diverged"] = (await client.submit(diverged))["job_id"]
    if not (await client.wait(jobs["diverged"], WAIT_S))["anomalies"]:
        raise RuntimeError("the job that was to roll back has had no spike")

    for name, end in (("cancelled", client.cancel), ("stopped", client.stop)):
        job_id = await submit(name, steps=1_000_000, every=100_000)
        await until_step(cluster, client, job_id, 1)
        await end(job_id)
        await until_status(cluster, client, job_id, "CANCELLED")

    code = cluster.directory / "code"
    code.mkdir()
    (code / "train.py").write_text("print('step 1: loss 0.5'); open('model.bin', 'w').write('1.5')")
    script = {"script": "python train.py", "code": await client.upload_code(code)}
    jobs["script"] = (await client.submit(script))["job_id"]
    await client.wait(jobs["script"], WAIT_S)
    return jobs


async def _register(cluster: LocalCluster, client: AsyncClient) -> dict[str, str]:
    """A dataset of each format, and a job that has trained on a mix; its id by its name."""
    for kind in FORMATS:
        place = write_dataset(kind, cluster.directory / DATA / kind, samples=24, files=2)
        await _done(
            client, await client.add_dataset(f"some-{kind}", place, chunk_bytes=256, workers=1)
        )
    await _derive(cluster.directory, client)
    mixed = small_job("mixed", steps=20, every=10) | {
        "dataset": {"mix": {"some-jsonl": 0.7, "some-parquet@1": 0.3}},
        "dataset_options": {"inputs": "x", "targets": "label", "classes": 2},
        "hyperparameters": {"batch_size": 8},
    }
    job = await client.wait((await client.submit(mixed))["job_id"], WAIT_S)
    if job["status"] != "COMPLETED":
        raise RuntimeError(job["reason"])
    return {"mixed": job["job_id"]}


async def _derive(folder: Path, client: AsyncClient) -> None:
    derived = folder / DATA / DERIVED
    place = write_dataset("jsonl", derived / "chosen", samples=24, files=2)
    query = {"columns": ["number", "x"], "casts": {"x": "float16"}, "filter": "label == 1"}
    await _done(client, await client.add_dataset("chosen", place, chunk_bytes=256, **query))

    place = write_dataset("images", derived / "captioned", samples=4, files=2)
    names = sorted(str(one.relative_to(place)) for one in place.rglob("*.*"))
    write_lines(place / "metadata.jsonl", [{"file_name": one, "text": one} for one in names])
    await _done(client, await client.add_dataset("captioned", place))

    chats = write_lines(folder / "chats.jsonl", generated(8))
    await _done(client, await client.add_dataset("chats", chats))
    how = {"tokenizer": write_model(folder / "model"), "chat": True, "context": 256}
    await _done(
        client, await client.prepare_dataset("chats", "packed", to=derived / "packed", **how)
    )


async def _done(client: AsyncClient, task: dict[str, Any]) -> None:
    if (task := await client.wait_for_dataset(task["job_id"], WAIT_S))["status"] != "done":
        raise RuntimeError(task["reason"])


async def _found_team(client: AsyncClient) -> None:
    """A project with one of everything. Its only job is paused, so its webhook is never called."""
    await client.create_project(TEAM, quota={"slots": 2})
    await client.create_token("researcher", {TEAM: "submit"})
    await client.revoke_token((await client.create_token("former", {TEAM: "read"}))["token_id"])
    await client.allow_destinations("hooks.invalid")
    await client.add_webhook("https://hooks.invalid/team", project=TEAM)
    await client.webhook_secret(project=TEAM)
    spec = small_job("paused", steps=1_000_000, every=100_000) | {"project": TEAM}
    job_id = (await client.submit(spec))["job_id"]
    await client.label(job_id, tags={"data": "v2"}, notes="kept")
    await client.set_priority(job_id, 3)
    await client.pause(job_id)
    await client.save_view("best", "sort=loss", project=TEAM)
    await client.set_pool("unused", max_hosts=0, slots=2, labels={"zone": "east"})
    worker = await client.register_worker("outside", "w0", rank=0, world_size=1, project=TEAM)
    await client.report_checkpoint(worker, 7, path="step-7", sha256="ab" * 32, size_bytes=1)
    await client.leave_worker_group(worker)


async def _begin(cluster: LocalCluster, client: AsyncClient) -> dict[str, str]:
    """A sharded job that trains and has a checkpoint, and one that waits for its slots."""
    specs = (
        small_job("running", steps=150, every=20) | SHARDED,
        small_job("queued", steps=60, every=20),
    )
    jobs = {spec["name"]: (await client.submit(spec))["job_id"] for spec in specs}
    await until_checkpoint(cluster, client, jobs["running"])
    return jobs


async def _make_snapshots(cluster: LocalCluster, client: AsyncClient) -> None:
    """Entries that leave nothing, until each node has a snapshot."""

    async def counts() -> list[int]:
        job_id = (await client.submit({"name": "nothing"}))["job_id"]
        await client.cancel(job_id)
        await client.remove(job_id)
        return [len(list(node.data_dir.glob("raft/*snap*"))) for node in cluster.nodes.values()]

    await cluster.until(counts, all, "each node to take a snapshot")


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


async def results_of(client: AsyncClient, jobs: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """What comes of unfinished jobs."""
    ended = {name: await client.wait(job_id, WAIT_S) for name, job_id in jobs.items()}
    if not ended["running"]["restarts"]:
        raise RuntimeError("the job that was to be interrupted had ended before; try again")
    return {name: job["result"] for name, job in ended.items()}


async def make(commit: str, target: Path) -> None:
    """Run nodes of ``commit``, kill them all, pack what is on their disks, and see how they resume from there."""
    environ = package_at(commit).environ
    arguments = ["--snapshot-entries", str(SNAPSHOT_ENTRIES), "--labels", "zone=west"]
    with tempfile.TemporaryDirectory(prefix="distroml-store-") as place:
        folder, fresh = Path(place), target.with_suffix(".new")
        cluster = LocalCluster(folder, slots=SLOTS, arguments=arguments, environ=environ, auth=True)
        async with cluster, cluster.client() as client:
            await _found_team(client)
            ended = await _train(cluster, client) | await _register(cluster, client)
            before = await _agreed(cluster, ended)
            await _make_snapshots(cluster, client)
            team, datasets = await of_team(client), await of_datasets(client, folder)
            derived, level_13 = await of_derived(client, folder), await of_level_13(client, ended)
            level_14 = await of_level_14(client, ended)
            unfinished = await _begin(cluster, client)
            for node in cluster.nodes.values():
                node.power_off()
            with tarfile.open(fresh, "w:xz", preset=9) as tar:
                for name in (*cluster.nodes, "admin-token", DATA):
                    tar.add(folder / name, name, filter=_stored)
                for node in cluster.nodes.values():
                    node.start()
                await cluster.wait_ready()
                results = await results_of(client, unfinished)
                known = Known(
                    ended, before, unfinished, results, team, datasets, derived, level_13, level_14
                )
                _add(tar, KNOWN, known)
        fresh.replace(target)


def _stored(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if entry.name.endswith(_OF_PROCESSES) else entry


def _add(tar: tarfile.TarFile, name: str, document: Struct) -> None:
    text = msgspec.json.format(msgspec.json.encode(document), indent=1)
    entry = tarfile.TarInfo(name)
    entry.size = len(text)
    tar.addfile(entry, io.BytesIO(text))


def main() -> int:
    """The script."""
    parser = argparse.ArgumentParser(prog="python -m tests.compat.store", description=__doc__)
    parser.add_argument("commit", help="whose nodes are to store something")
    commit = parser.parse_args().commit
    target = ARCHIVES / f"{commit}.tar.xz"
    if target.exists():
        parser.error(f"{target} is there already: what was stored once must open for ever")
    target.parent.mkdir(exist_ok=True)
    try:
        asyncio.run(make(commit, target))
    except NotInClone as error:
        parser.error(str(error))
    print(f"{target}: {target.stat().st_size} bytes")
    return 0


if __name__ == "__main__":
    sys.exit(main())
