"""``distroml watch``: show a job's progress until it finishes.

A terminal gets a live display. Other outputs get a line for each state change and periodic progress lines.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING

from distroml.cli.context import Ctx, JobReference, console, print_json_line
from distroml.cli.lookup import find_job
from distroml.cli.report.following import Follower
from distroml.cli.report.progress import JobProgress, render
from distroml.cli.report.verdicts import wrapped
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.job_document import format_metrics, shown_status
from distroml.model import JobStatus

if TYPE_CHECKING:
    from distroml.client import types

NOW = "now"
TYPES = ("metric", "state", "checkpoint", "resource")
REFRESHES_PER_S = 8
PLAIN_LINE_S = 2.0
"""Minimum interval between progress lines when the output is not a terminal."""

Show = Callable[[JobProgress, "types.StreamMessage"], None]


def watch(job_id: JobReference, /, *, ctx: Ctx) -> int:
    """Watch a job until it finishes; exits 0 if it is COMPLETED, else 1."""

    async def work(client: AsyncClient) -> int:
        return await watch_job(client, await find_job(client, job_id), as_json=ctx.json)

    return ctx.run(work)


async def watch_job(client: AsyncClient, job: types.JobView, *, as_json: bool) -> int:
    """Show the progress of ``job`` until it finishes, and return the exit code."""
    progress, follower = JobProgress(job), Follower(client, job)
    try:
        if as_json:
            await follow(client, progress, lambda _, event: print_json_line(event))
        elif sys.stdout.isatty():
            await _draw(client, progress, follower)
        else:
            await follow(client, progress, PlainLines().show, follower)
    except (KeyboardInterrupt, asyncio.CancelledError):
        note(f"The job keeps running; see 'distroml watch {job['job_id']}'.")
        raise
    if not as_json:
        await follower.sum_up(progress.job)
        say(ending(progress.job))
    return exit_code(progress.job)


async def follow(
    client: AsyncClient, progress: JobProgress, show: Show, follower: Follower | None = None
) -> None:
    """Feed ``progress`` from the stream of its job and call ``show`` with each event, until the end event."""
    job_id = progress.job["job_id"]
    async for event in client.stream(job_id, NOW, types=TYPES):
        progress.apply(event)
        show(progress, event)
        if follower is not None:
            await follower.hear(event)
    progress.refresh(await client.job(job_id))


def time_of_day(at: str | None) -> str:
    """Format an API timestamp as local time, with the date unless it is today. ``None`` means now."""
    now = datetime.now().astimezone()
    then = now if at is None else datetime.fromisoformat(at).astimezone()
    return then.strftime("%H:%M:%S" if then.date() == now.date() else "%Y-%m-%d %H:%M:%S")


class PlainLines:
    """A line-based progress display that prints each state change and, periodically, the current step.

    Args:
        stamp: builds each line's prefix from the event's API timestamp, where None means now.
    """

    def __init__(self, stamp: Callable[[str | None], str] = time_of_day) -> None:
        self._stamp = stamp
        self._seen: tuple[str, str] | None = None
        self._next_line_at = 0.0

    def show(self, progress: JobProgress, event: types.StreamMessage) -> None:
        """Print the latest state change if it is new, or else a progress line if one is due."""
        newest = progress.changes[-1] if progress.changes else None
        now = time.monotonic()
        if newest is not None and newest != self._seen:
            self._seen = newest
            status, reason = newest
            at = event.get("at")
            self.say(
                f"{status}: {reason}" if reason else status, at if isinstance(at, str) else None
            )
        elif now >= self._next_line_at:
            self._next_line_at = now + PLAIN_LINE_S
            self.say(progress.line(), progress.job.get("finished_at"))

    def say(self, text: str, at: str | None = None) -> None:
        """Print one line, prefixed with its timestamp."""
        for line in wrapped(f"{self._stamp(at)} {text}"):
            say(line)


async def _draw(client: AsyncClient, progress: JobProgress, follower: Follower) -> None:
    from rich.live import Live

    with Live(
        get_renderable=lambda: render(progress),
        console=console(),
        refresh_per_second=REFRESHES_PER_S,
    ):
        await follow(client, progress, lambda _progress, _event: None, follower)


def ending(job: types.JobView) -> str:
    """Format a finished job's status and final metrics as one line.

    The reason is omitted because it was already shown with the state changes.
    """
    metrics = format_metrics(job.get("result") or {}, ".4g")
    shown = ", ".join(f"{name} {value}" for name, value in metrics.items())
    status = shown_status(job)
    return f"{status}: {shown}" if shown else status


def exit_code(job: types.JobView) -> int:
    """Return the exit code for a finished job: 0 if it completed, otherwise 1."""
    return 0 if job["status"] == JobStatus.COMPLETED else 1
