"""Datasets and their tasks in words."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from distroml.cli.context import local_time
from distroml.client.calls.datasets import DONE, RUNNING
from distroml.common.text.quantities import counted, first_of
from distroml.common.text.sizes import size
from distroml.model.datasets.task_jobs import progress_of

if TYPE_CHECKING:
    from distroml.client import types

MAX_CLASSES = 20
RECENT: Final = timedelta(days=1)
DOING: Final = {"index": "Indexing", "verify": "Verifying", "prepare": "Preparing"}


def headline(version: types.DatasetView) -> str:
    """Such as ``wiki@1: 12 files, 3,400 samples, 5.6 MiB of jsonl``."""
    counts = f"{counted(version['files'], 'file')}, {counted(version['samples'], 'sample')}"
    return f"{version['reference']}: {counts}, {size(version['size_bytes'])} of {version['format']}"


def place(url: str) -> str:
    """A directory as people type it."""
    path = unquote(url.removeprefix("file://"))
    return path if url.startswith("file://") and path.isprintable() else url


def described(version: types.DatasetDetails) -> Iterator[str]:
    yield headline(version)
    by = f" by {version['created_by']}" if version["created_by"] else ""
    facts = {
        "Project": version["project"],
        "Place": place(version["url"]),
        "Created": local_time(version["created_at"]) + by,
        "Digest": version["digest"],
        "Chunks": f"{version['chunks']:,}, the largest of {size(version['largest_chunk_bytes'])}",
        "Order": "shuffled in each epoch" if version["shuffle"] else "the same in each epoch",
    }
    if version["shard_size"]:
        facts["Shards"] = f"of at least {counted(version['shard_size'], 'sample')}"
    yield from (f"{name + ':':<9}{value}" for name, value in facts.items())
    yield "Fields:"
    width = max((len(one["name"]) for one in version["fields"]), default=0)
    yield from (f"  {one['name']:<{width}}  {one['type']}" for one in version["fields"])
    if classes := version["classes"]:
        yield f"Classes: {first_of(classes, MAX_CLASSES)}"
    if version["findings"]:
        broken = counted(version["skipped"], "broken sample")
        yield f"Left out ({broken}):" if version["skipped"] else "Left out:"
        for one in version["findings"]:
            line = f", line {one['line']}" if one["line"] else ""
            yield f"  {one['file']}{line}: {one['reason']}"
    yield from (f"Warning: {one}" for one in version["warnings"])


def open_tasks(tasks: Sequence[types.TaskView], now: datetime) -> list[types.TaskView]:
    """Of tasks, the newest first: those under way, and recent failures that no later task of their kind has followed."""
    latest = {(one["project"], one["name"], one["kind"]): one for one in reversed(tasks)}
    failed = [
        one
        for one in latest.values()
        if one["status"] not in (RUNNING, DONE)
        and one["finished_at"]
        and now - datetime.fromisoformat(one["finished_at"]) < RECENT
    ]
    return [*failed, *(one for one in tasks if one["status"] == RUNNING)]


def standing(job: types.JobView) -> str:
    """How far the job of a running task is, or what it waits for."""
    if job["outcome"]:
        return "merging the results"
    if job["status"] != "RUNNING":
        return f"{job['status']}, {job['reason']}"
    workers = job["workers"]
    problem = next((one["data_problem"] for one in workers if one.get("data_problem")), "")
    waits = f"; waiting for the store: {problem}" if problem else ""
    progress = progress_of(job["metrics"], (one["step"] for one in workers))
    if progress is None:
        return f"listing the files{waits}"
    return (
        f"{100 * progress.done_bytes // progress.total_bytes} %, "
        f"{size(progress.done_bytes)} of {size(progress.total_bytes)}, "
        f"about {progress.done_files:,} of {counted(progress.total_files, 'file')}, "
        f"{counted(len(workers), 'worker')}{waits}"
    )
