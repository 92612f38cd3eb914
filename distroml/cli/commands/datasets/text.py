"""Human-readable descriptions of datasets and their tasks."""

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
    """Summarize a dataset version, such as ``wiki@1: 12 files, 3,400 samples, 5.6 MiB of jsonl``."""
    counts = f"{counted(version['files'], 'file')}, {counted(version['samples'], 'sample')}"
    return f"{version['reference']}: {counts}, {size(version['size_bytes'])} of {version['format']}"


def place(url: str) -> str:
    """Format a dataset's location, showing a ``file://`` URL as a plain path if it is printable."""
    path = unquote(url.removeprefix("file://"))
    return path if url.startswith("file://") and path.isprintable() else url


def described(version: types.DatasetDetails) -> Iterator[str]:
    """Yield the lines that ``distroml dataset show`` prints for a dataset version."""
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
    width = max((len(field["name"]) for field in version["fields"]), default=0)
    yield from (f"  {field['name']:<{width}}  {field['type']}" for field in version["fields"])
    if classes := version["classes"]:
        yield f"Classes: {first_of(classes, MAX_CLASSES)}"
    if version["findings"]:
        broken = counted(version["skipped"], "broken sample")
        yield f"Left out ({broken}):" if version["skipped"] else "Left out:"
        for finding in version["findings"]:
            line = f", line {finding['line']}" if finding["line"] else ""
            yield f"  {finding['file']}{line}: {finding['reason']}"
    yield from (f"Warning: {warning}" for warning in version["warnings"])


def open_tasks(tasks: Sequence[types.TaskView], now: datetime) -> list[types.TaskView]:
    """Return the tasks that are running, or that failed recently and were not retried.

    ``tasks`` must be ordered newest first. Any later task of the same type for the same dataset counts as a retry.
    """
    latest = {(task["project"], task["name"], task["kind"]): task for task in reversed(tasks)}
    failed = [
        task
        for task in latest.values()
        if task["status"] not in (RUNNING, DONE)
        and task["finished_at"]
        and now - datetime.fromisoformat(task["finished_at"]) < RECENT
    ]
    return [*failed, *(task for task in tasks if task["status"] == RUNNING)]


def describe_progress(job: types.JobView) -> str:
    """Describe the progress of a dataset task's job, or what the job is waiting for."""
    if job["outcome"]:
        return "merging the results"
    if job["status"] != "RUNNING":
        return f"{job['status']}, {job['reason']}"
    workers = job["workers"]
    problem = next((worker["data_problem"] for worker in workers if worker.get("data_problem")), "")
    waits = f"; waiting for the store: {problem}" if problem else ""
    progress = progress_of(job["metrics"], (worker["step"] for worker in workers))
    if progress is None:
        return f"listing the files{waits}"
    return (
        f"{100 * progress.done_bytes // progress.total_bytes} %, "
        f"{size(progress.done_bytes)} of {size(progress.total_bytes)}, "
        f"about {progress.done_files:,} of {counted(progress.total_files, 'file')}, "
        f"{counted(len(workers), 'worker')}{waits}"
    )
