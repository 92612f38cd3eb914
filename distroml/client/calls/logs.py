"""Paging through a job's log, searching it, and downloading it."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from distroml.client.calls.base import LONG_TIMEOUT_S, Calls, blocking, job_path

if TYPE_CHECKING:
    from distroml.client import types


class LogCalls(Calls):
    """The ``AsyncClient`` methods for searching and downloading logs. Naive datetimes are local time."""

    async def log_page(
        self,
        job_id: str,
        *,
        rank: int | None = None,
        text: str | None = None,
        match_case: bool = False,
        since: datetime | None = None,
        until: datetime | None = None,
        direction: Literal["backward", "forward"] = "backward",
        cursor: str | None = None,
        line: str | None = None,
        at: datetime | None = None,
        limit: int | None = None,
    ) -> types.LogPageView:
        """Return one page of a job's log lines that match the filters, by default the newest.

        While the result's ``more`` is true, continue by passing its ``before`` (backward) or ``after`` (forward) as
        ``cursor``. Naive datetimes are local time.
        """
        params = _filter(rank, text, match_case, since, until)
        params |= {"direction": direction, "cursor": cursor, "line": line, "limit": limit}
        params["at"] = _time(at)
        return await self._call("GET", job_path(job_id, "logs", "lines"), params=params)

    async def download_logs(
        self,
        job_id: str,
        target: str | Path,
        *,
        rank: int | None = None,
        text: str | None = None,
        match_case: bool = False,
        since: datetime | None = None,
        until: datetime | None = None,
        timeout_s: float = LONG_TIMEOUT_S,
    ) -> int:
        """Atomically save a job's retained log lines that match the filters, and return the file's size in bytes."""
        return await self._transport.download(
            job_path(job_id, "logs", "download"),
            Path(target),
            params=_filter(rank, text, match_case, since, until),
            timeout_s=timeout_s,
        )


def _filter(
    rank: int | None,
    text: str | None,
    match_case: bool,
    since: datetime | None,
    until: datetime | None,
) -> dict[str, str | int | None]:
    return {
        "rank": rank,
        "text": text,
        "match_case": "true" if match_case else None,
        "since": _time(since),
        "until": _time(until),
    }


def _time(moment: datetime | None) -> str | None:
    return moment.astimezone().isoformat() if moment else None


class BlockingLogCalls:
    """Synchronous versions of the ``LogCalls`` methods, for ``Client``."""

    log_page = blocking(LogCalls.log_page)
    download_logs = blocking(LogCalls.download_logs)
