"""``distroml logs``: print, search and follow the output of a job's workers."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Mapping
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypedDict

from cyclopts import Parameter

from distroml.cli.commands.watch import NOW, exit_code
from distroml.cli.context import Ctx, JobReference, print_json, print_json_line
from distroml.cli.durations import parse_duration
from distroml.cli.lookup import find_job
from distroml.cli.report.following import PREFIX, Follower
from distroml.cli.report.verdicts import COLUMNS, wrapped
from distroml.cli.terminal import has_colours, log_line, note
from distroml.client import AsyncClient
from distroml.client.job_document import shown_status
from distroml.common.text.losses import COSTS
from distroml.errors import InvalidRequest, Unavailable
from distroml.model import TERMINAL, WAITING, JobStatus
from distroml.model.nodes.names import in_users_words

if TYPE_CHECKING:
    from distroml.client import types

DEFAULT_TAIL = 200
LINES_PER_PAGE = 5000
_TOLD_ELSEWHERE = (JobStatus.QUEUED, JobStatus.RECOVERING, *TERMINAL)
_FAILURE = re.compile(r"generation \d+: ")
"""The beginning of a reason that only repeats the failure from which a job recovers."""


class _Wanted(TypedDict):
    """The filters of a log query, as keyword arguments for the client."""

    rank: int | None
    text: str | None
    match_case: bool
    since: datetime | None


def logs(
    job_id: JobReference,
    /,
    *,
    follow: Annotated[bool, Parameter(name=("--follow", "-f"), show_default=False)] = False,
    rank: int | None = None,
    tail: int = DEFAULT_TAIL,
    grep: str | None = None,
    match_case: Annotated[bool, Parameter(show_default=False)] = False,
    since: str | None = None,
    output: Annotated[Path | None, Parameter(name=("--output", "-o"))] = None,
    ctx: Ctx,
) -> int:
    """Print the output of a job's workers.

    Args:
        follow: stream output until the job finishes; exits 0 if it is COMPLETED, else 1.
        rank: only this rank's output.
        tail: start with this many of the most recent lines.
        grep: only lines that contain this text, from the whole log.
        match_case: make --grep case-sensitive.
        since: how far back, such as 30m or 7d.
        output: save all matching lines to this file, with timestamps.
    """
    if follow and (grep or since or output):
        raise InvalidRequest(
            "--follow does not go with --grep, --since or --output; leave one out."
        )
    if match_case and not grep:
        note("--match-case has no effect without --grep.")
    back = None if since is None else timedelta(seconds=parse_duration(since, "--since"))
    filters = _Wanted(
        rank=rank,
        text=grep,
        match_case=match_case,
        since=None if back is None else datetime.now(UTC) - back,
    )

    async def work(client: AsyncClient) -> int:
        job = await find_job(client, job_id)
        missing = unknown_rank(job, rank)
        if missing and not ctx.json:
            note(missing)
        if follow:
            return await follow_logs(client, job["job_id"], rank, tail, as_json=ctx.json)
        if output is not None:
            size = await client.download_logs(job["job_id"], output, **filters)
            ctx.show({"path": str(output), "size_bytes": size}, f"Saved the log as {output}.")
            return 0
        if grep or since:
            await _print_matches(client, job["job_id"], filters, tail, as_json=ctx.json)
            return 0
        page = await client.logs(job["job_id"], rank=rank, tail=tail)
        if ctx.json:
            print_json(page)
        else:
            for line in page["lines"]:
                _print_line(line, rank)
            if tail and not page["lines"] and not missing:
                note(f"Job {job['job_id']} ({job['name']}) has no output.")
        return 0

    return ctx.run(work)


async def _print_matches(
    client: AsyncClient, job_id: str, filters: _Wanted, tail: int, *, as_json: bool
) -> None:
    lines: list[types.LogPageLine] = []
    cursor, more, complete = None, True, True
    while more and len(lines) < tail:
        limit = min(tail - len(lines), LINES_PER_PAGE)
        page = await client.log_page(job_id, cursor=cursor, limit=limit, **filters)
        lines[:0] = page["lines"]
        cursor, more, complete = page["before"], page["more"], page["complete"]
    if as_json:
        print_json({"job_id": job_id, "lines": lines, "more": more, "complete": complete})
        return
    for line in lines:
        _print_line(line, filters["rank"])
    if more:
        note(f"Stopped at the newest {len(lines)}; raise --tail for older ones.")
    elif not complete:
        note("Older lines of this log were dropped to save space.")
    elif not lines:
        note("No line matches.")


def unknown_rank(job: types.JobView, rank: int | None) -> str:
    """Return a message if the job has no such rank, or an empty string otherwise."""
    workers = job["spec"]["resources"]["workers"]
    if rank is None or rank < workers:
        return ""
    ranks = f"its ranks are 0 to {workers - 1}" if workers > 1 else "its only rank is 0"
    return f"Job {job['job_id']} ({job['name']}) has no rank {rank}: {ranks}."


async def follow_logs(
    client: AsyncClient, job_id: str, rank: int | None, tail: int, *, as_json: bool
) -> int:
    """Print the last ``tail`` log lines, follow the log to its end, and return the exit code.

    The tail is fetched after the stream's first event has arrived, so no line is missed in between.
    """
    shown: set[tuple[object, ...]] = set()
    tail_printed = False
    async with aclosing(client.stream(job_id, NOW, types=("log",))) as events:
        async for event in events:
            if not tail_printed:
                tail_printed = True
                for line in (await client.logs(job_id, rank=rank, tail=tail))["lines"]:
                    shown.add(_identity(line))
                    if as_json:
                        print_json_line({"type": "log", **line})
                    else:
                        _print_line(line, rank)
            if event["type"] == "state":
                continue  # only marks the start of the stream
            wanted = event["type"] != "log" or rank in (None, event["rank"])
            if wanted and _identity(event) not in shown:
                _show(event, rank, as_json)
    return exit_code(await client.job(job_id))


async def follow_script(client: AsyncClient, job: types.JobView, *, as_json: bool) -> int:
    """Print a job's output from its first line until it finishes, and return the exit code.

    Status changes and the job's story go to standard error. With ``as_json``, every event goes to standard output instead.
    """
    job_id, shown = job["job_id"], ""
    status: str = job["status"]
    follower = Follower(client, job)
    try:
        async with aclosing(client.stream(job_id, types=("log", "state", "resource"))) as events:
            async for event in events:
                if as_json:
                    print_json_line(event)
                    continue
                if event["type"] == "log":
                    _print_within_columns(event)
                status = event["status"] if event["type"] == "state" else status
                if (reason := _news(event, status)) and reason != shown:
                    shown = reason
                    _note_status(status, reason)
                await follower.hear(event)
    except (KeyboardInterrupt, asyncio.CancelledError, Unavailable):
        note(
            f"The job keeps running; see 'distroml logs -f {job_id}', or end it with 'distroml stop {job_id}'."
        )
        raise
    job = await client.job(job_id)
    if not as_json:
        _note_status(shown_status(job), job["reason"])
        await follower.sum_up(job)
    return exit_code(job)


def _note_status(status: str, reason: str) -> None:
    for line in wrapped(f"{status}: {in_users_words(reason, '')}"):
        note(line)


def _print_within_columns(entry: types.LogLineView) -> None:
    """Print a line of the log. DistroML's own are wrapped, or left out if the story tells the same."""
    text = entry["line"]
    if not text.startswith(PREFIX):
        _print_line(entry, None)
    elif not text.startswith(PREFIX + COSTS):
        for line in wrapped(text, COLUMNS - len(f"[{entry['rank']}] ")):
            _print_line({**entry, "line": line}, None)


def _news(event: types.StreamMessage, status: str) -> str | None:
    """Return an event's reason for a status change or a wait, if it should be printed.

    Submission, failures and completion are reported separately.
    """
    if event["type"] == "state" and status not in _TOLD_ELSEWHERE:
        is_restart = event["generation"] > 1 and status == JobStatus.RUNNING
        return None if is_restart else event["reason"]
    reason = event.get("reason") if event["type"] == "resource" and status in WAITING else None
    return None if status == JobStatus.RECOVERING and _FAILURE.match(reason or "") else reason


def _identity(line: Mapping[str, object]) -> tuple[object, ...]:
    return tuple(line.get(name) for name in ("generation", "rank", "at", "line"))


def _show(event: types.StreamMessage, rank: int | None, as_json: bool) -> None:
    if as_json:
        print_json_line(event)
    elif event["type"] == "log":
        _print_line(event, rank)


def _print_line(entry: types.LogLineView, rank: int | None) -> None:
    """Print a worker's log line. On a terminal, all control sequences except colours are removed."""
    prefix, line = "" if rank is not None else f"[{entry['rank']}] ", entry["line"]
    if sys.stdout.isatty():
        sys.stdout.write(f"{prefix}{log_line(line, colours=has_colours())}\n")
        sys.stdout.flush()
    else:  # a file gets UTF-8 whatever the locale is, as with the output of the worker itself
        sys.stdout.buffer.write(f"{prefix}{line}\n".encode(errors="replace"))
        sys.stdout.buffer.flush()
