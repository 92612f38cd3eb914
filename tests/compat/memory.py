"""What a cluster remembers of its jobs, as its API tells it, and how a later version may tell more but not less."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from distroml.client import AsyncClient
from distroml.runtime.datasets.index import decode
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from tests.runtime.datasets.samples import FORMATS, number_of

MAX_POINTS = 10_000
MAX_LINES = 1_000
TEAM = "vision"
DATA = "data"
"""The folder beside the nodes' that has a dataset of each format."""
DERIVED = "derived"
"""The folder in that with datasets whose samples are more than their files say."""


async def remembered(client: AsyncClient, jobs: Mapping[str, str]) -> dict[str, Any]:
    """All that is stored of jobs that have ended.

    Args:
        jobs: a name of each → its id.
    """
    return {name: await _of_job(client, job_id) for name, job_id in jobs.items()}


async def of_team(client: AsyncClient) -> dict[str, Any]:
    """What is stored of one project. Its group of external workers is left out, since that expires."""
    jobs = (await client.jobs(project=TEAM))["jobs"]
    return {
        "project": await client.project(TEAM),
        "jobs": [
            {name: job[name] for name in ("status", "tags", "notes", "submitted_by")}
            for job in jobs
        ],
        "tokens": [
            one for one in (await client.tokens(ended=True))["tokens"] if TEAM in one["roles"]
        ],
        "webhooks": await client.webhooks(project=TEAM),
        "audit": await client.audit(project=TEAM),
    }


async def of_level_13(client: AsyncClient, jobs: Mapping[str, str]) -> dict[str, Any]:
    """The timelines of jobs that have ended, and the team's saved views and changed priorities."""
    return {
        "timelines": {name: await client.timeline(job_id) for name, job_id in jobs.items()},
        "views": await client.views(TEAM),
        "priorities": [
            job["spec"]["priority"] for job in (await client.jobs(project=TEAM))["jobs"]
        ],
    }


async def of_level_14(client: AsyncClient, jobs: Mapping[str, str]) -> dict[str, Any]:
    """The settings of pools, and the topology that a job asked for."""
    placed = await client.job(jobs["placed"])
    return {
        "pools": {one["name"]: one["settings"] for one in (await client.pools())["pools"]},
        "topology": placed["spec"]["topology"],
    }


async def of_housekeeping(client: AsyncClient) -> dict[str, Any]:
    """Return the files that removed jobs have left, and the time of the last backup."""
    return {
        "leftovers": await client.leftovers(),
        "backup": (await client.backup_state())["last"]["at"],
    }


async def of_loose_files(client: AsyncClient) -> list[Any]:
    """Return the files of each set of loose files that has been replicated."""
    items = (await client.storage())["items"]
    return [
        (await client.loose_files(loose["loose_id"]))["files"]
        for item in items
        if (loose := item["loose"]) and loose["status"] == "replicated"
    ]


async def of_database(client: AsyncClient, runs: Iterable[str]) -> dict[str, Any]:
    """Return what PostgreSQL has of runs, by their ids."""
    return {
        run_id: {
            "run": await client.archived_run(run_id),
            "metrics": await client.archived_metrics(run_id),
            "incidents": await client.archived_incidents(run_id),
            "checkpoints": await client.archived_checkpoints(run_id),
        }
        for run_id in runs
    }


async def of_datasets(client: AsyncClient, folder: Path) -> dict[str, Any]:
    """Each dataset's version, and the batches that its stored index gives of its files, wherever those lie now."""
    found = {}
    for kind in (one for one in FORMATS if (folder / DATA / one).exists()):  # some came later
        index = decode(await client.dataset_index(f"some-{kind}"))
        data = Dataset([Member(kind, index, DirectSupply(LocalStore(folder / DATA / kind)))])
        found[kind] = {
            "version": await client.dataset(f"some-{kind}"),
            "digest": index.digest,
            "batches": [list(map(number_of, one)) for one in data.batches(8, collate=list)],
        }
    return found


async def of_derived(client: AsyncClient, folder: Path) -> dict[str, Any]:
    """The same with all values, for a filter with casts, for metadata and for packed chats."""
    found = {}
    for place in sorted((folder / DATA / DERIVED).glob("*")):
        index = decode(await client.dataset_index(place.name))
        data = Dataset([Member(place.name, index, DirectSupply(LocalStore(place)))])
        samples = json.dumps(list(data.batches(8, collate=list)), default=np.ndarray.tolist)
        found[place.name] = {"digest": index.digest, "batches": samples}
    return found


async def _of_job(client: AsyncClient, job_id: str) -> dict[str, Any]:
    checkpoints = (await client.checkpoints(job_id))["checkpoints"]
    checks = [await client.verify_checkpoint(job_id, one["step"]) for one in checkpoints]
    job = await client.job(job_id)
    return {
        "job": job,
        "checkpoints": checkpoints,
        "whole": [check["ok"] for check in checks],
        "incidents": (await client.incidents(job_id))["incidents"],
        "metrics": (await client.metrics(job_id, max_points=MAX_POINTS))["series"],
        "logs": (await client.logs(job_id, tail=MAX_LINES))["lines"],
        "files": await files_of(client, job_id) if job["spec"].get("script") else {},
    }


async def files_of(client: AsyncClient, job_id: str) -> dict[str, str]:
    """The text of each file that a script wrote."""
    found = {}
    with tempfile.TemporaryDirectory() as folder:
        for number, file in enumerate((await client.files(job_id))["files"]):
            target = Path(folder, str(number))
            await client.download_file(job_id, file["path"], target)
            found[file["path"]] = await asyncio.to_thread(
                target.read_text, errors="backslashreplace"
            )
    return found


def drop_assumed_echoes(incidents: Iterable[dict[str, Any]]) -> None:
    """Remove from archived answers the echoes that release 0.5.0 listed without having seen their errors."""
    for incident in incidents:
        if (verdict := incident.get("verdict")) and (clues := incident["cause"].get("clues")):
            verdict["echoes"] = [rank for rank in verdict["echoes"] if rank in clues["echoes"]]


def forgotten(before: Any, now: Any, where: str = "") -> list[str]:
    """What of ``before`` is gone or other ``now``, a line each. New fields are no loss; new elements of a list are."""
    if isinstance(before, dict) and isinstance(now, dict):
        return [
            line
            for name, value in before.items()
            for line in (
                forgotten(value, now[name], f"{where}.{name}")
                if name in now
                else [f"{where}.{name} is gone; it was {_short(value)}"]
            )
        ]
    if isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        pairs = enumerate(zip(before, now, strict=True))
        return [
            line for at, (one, other) in pairs for line in forgotten(one, other, f"{where}[{at}]")
        ]
    return [] if before == now else [f"{where} is {_short(now)}; it was {_short(before)}"]


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:200]}…"
