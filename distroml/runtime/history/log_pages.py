"""Pagination of a job's log, with all ranks merged by generation and then by time.

A cursor is a *cut*: the next line number in each stream (``cursors.Position``). Paging therefore never skips or repeats
a line, regardless of the serving node, clock skew or late lines.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import zlib
from collections.abc import Iterator
from itertools import groupby

from msgspec import Struct

from distroml.errors import NotFound
from distroml.runtime.history.cursors import Position, parse_token
from distroml.runtime.history.log_files import Blocks, LogFiles, Needle, Step
from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.storage.store import HistoryStore

MAX_PAGE_CHARACTERS = 2 * 1024 * 1024
MAX_WORK = 128 * 1024 * 1024
"""The read cost (``LogFiles.work``) after which a search returns a partial page: a few tenths of a second."""

_Cut = dict[StreamKey, int]


class LogRequest(Struct, frozen=True, kw_only=True):
    """The filters and start position of a request for a log page.

    The page starts at ``cursor``, ``line`` or ``at``. By default it starts at the log's beginning, or at its end if
    ``backward``.
    """

    rank: int | None = None
    text: str = ""
    match_case: bool = False
    since: float | None = None
    until: float | None = None
    """The exclusive end of the time range."""
    cursor: str | None = None
    line: str | None = None
    at: float | None = None
    backward: bool = False
    limit: int = 1000


class Line(Struct, frozen=True, gc=False):
    key: StreamKey
    seq: int
    at: float
    text: str

    @property
    def id(self) -> str:
        """The line's identifier, which is identical on every node."""
        return _line_id(self.key, self.seq)


class LogPage(Struct, frozen=True, kw_only=True):
    lines: list[Line]
    """The page's lines, oldest first."""
    before: str
    after: str
    more: bool
    """Whether unexamined lines remain in the reading direction. They may not match the search."""
    kept: int
    dropped: int
    complete: bool
    """Whether no lines were evicted. Unlike ``dropped``, this also accounts for wholly evicted generations."""


class LogPages:
    """A reader of log pages that runs in a thread, one page at a time.

    More threads would only compete with the event loop for the GIL.
    """

    def __init__(self, store: HistoryStore, *, max_work: int = MAX_WORK) -> None:
        self._store, self._max_work = store, max_work
        self._blocks: Blocks = {}
        self._turn = asyncio.Lock()

    async def read(self, job_id: str, request: LogRequest) -> LogPage:
        """Read one page of a job's log.

        Raises InvalidRequest for an invalid cursor, and NotFound for a line that is not stored.
        """
        async with self._turn:
            streams = [LogFiles(stream, self._blocks) for stream in self._store.held_logs(job_id)]
            reading = _Reading(job_id, streams, request, self._max_work)
            try:
                return await asyncio.to_thread(reading.page, self._store.lost_streams(job_id))
            except asyncio.CancelledError:
                self._blocks = {}  # the thread continues to use the old cache
                raise


class _Reading:
    """The state of one request for a log page."""

    def __init__(
        self, job_id: str, streams: list[LogFiles], request: LogRequest, max_work: int
    ) -> None:
        self._job_id, self._request, self._max_work = job_id, request, max_work
        self._all = sorted(streams, key=lambda stream: (*_generation(stream), stream.key.rank))
        self._streams = [stream for stream in self._all if request.rank in (None, stream.key.rank)]
        self._generations = [list(group) for _, group in groupby(self._streams, _generation)]
        self._needle = Needle(request.text, match_case=request.match_case) if request.text else None
        self._heads = {stream.key: stream.head for stream in self._streams}
        self._work = 0

    def page(self, lost_streams: bool) -> LogPage:
        request = self._request
        low = self._cut_at(-math.inf if request.since is None else request.since)
        high = self._cut_at(math.inf if request.until is None else request.until)
        start = self._start() or (high if request.backward else low)
        cut = dict(start)
        lines: list[Line] = []
        size, more = 0, False
        for key, step in self._merged(cut, low, high):
            if step.text is not None:
                if more := len(lines) == request.limit or size >= MAX_PAGE_CHARACTERS:
                    break
                lines.append(Line(key, step.seq, step.at, step.text))
                size += len(step.text)
            cut[key] = step.seq if request.backward else step.seq + 1
            if more := step.text is None and self._work >= self._max_work:
                break
        dropped = sum(stream.first for stream in self._streams)
        return LogPage(
            lines=lines[::-1] if request.backward else lines,
            before=self._token(cut if request.backward else start),
            after=self._token(start if request.backward else cut),
            more=more,
            kept=sum(self._heads.values()) - dropped,
            dropped=dropped,
            complete=not (dropped or lost_streams),
        )

    def _merged(self, cut: _Cut, low: _Cut, high: _Cut) -> Iterator[tuple[StreamKey, Step]]:
        backward = self._request.backward
        for group in reversed(self._generations) if backward else self._generations:
            iterators = [
                self._steps(stream, cut, low[stream.key], high[stream.key]) for stream in group
            ]
            yield from heapq.merge(
                *iterators, key=lambda item: (item[1].at, item[0].rank), reverse=backward
            )

    def _steps(
        self, stream: LogFiles, cut: _Cut, low: int, high: int
    ) -> Iterator[tuple[StreamKey, Step]]:
        key, backward = stream.key, self._request.backward
        charged_work = None  # do not charge the first read: every request repeats it, so a search of many ranks would stall
        start, end = (low, min(high, cut[key])) if backward else (max(low, cut[key]), high)
        for step in stream.steps(start, end, backward=backward, needle=self._needle):
            self._work += 0 if charged_work is None else stream.work - charged_work
            charged_work = stream.work
            yield key, step
        cut[key] = min(cut[key], low) if backward else max(cut[key], high)

    def _start(self) -> _Cut | None:
        request = self._request
        if request.cursor is not None:
            position = parse_token(request.cursor, self._job_id)
            # Preserve the cursor's positions in streams that have not reached this node yet.
            cut = position.listed()
            for key, head in self._heads.items():
                wanted = position.wanted(key)
                cut[key] = head if wanted is None else wanted
            return cut
        if request.line is not None:
            return self._cut_before(request.line)
        return None if request.at is None else self._cut_at(request.at)

    def _cut_at(self, at: float) -> _Cut:
        if at == math.inf:
            return dict(self._heads)
        cut: _Cut = {}
        begun = 0
        for group in reversed(self._generations):
            # In a planned change, a generation still writes after the next one has begun.
            if begun == 2:
                cut |= {stream.key: stream.head for stream in group}
            elif at > -math.inf and any(stream.first_time() < at for stream in group):
                cut |= {stream.key: stream.seek(at) for stream in group}
                begun += 1
            else:
                cut |= {stream.key: stream.first for stream in group}
        return cut

    def _cut_before(self, line_id: str) -> _Cut:
        own, line = self._find(line_id)
        cut: _Cut = {}
        for stream in self._streams:
            if stream is own:
                cut[stream.key] = line.seq
            elif _generation(stream) != _generation(own):
                cut[stream.key] = (
                    stream.head if _generation(stream) < _generation(own) else stream.first
                )
            else:  # of lines with the same time, those of lower ranks come first
                is_lower = stream.key.rank < own.key.rank
                cut[stream.key] = stream.seek(
                    math.nextafter(line.at, math.inf) if is_lower else line.at
                )
        return cut

    def _find(self, line_id: str) -> tuple[LogFiles, Step]:
        seq = int(line_id.split(".")[2])
        for stream in self._all:
            if _line_id(stream.key, seq) == line_id:
                for line in stream.steps(seq, min(seq + 1, stream.head)):
                    return stream, line
        raise NotFound(
            f"The log has no line {line_id}; old lines are dropped when a log grows too large.",
            field="line",
        )

    def _token(self, cut: _Cut) -> str:
        unread = {
            stream.key for stream in self._streams if cut[stream.key] <= stream.first < stream.head
        }
        listed = {key: seq for key, seq in cut.items() if seq and key not in unread}
        position = Position.at(self._job_id, listed)
        position.fold(self._heads)
        return position.token()


def _generation(stream: LogFiles) -> tuple[int, str]:
    return stream.key.generation, stream.key.run_id


def _line_id(key: StreamKey, seq: int) -> str:
    """Return a line's id, which includes a hash of the run id.

    A cluster restored from a backup can repeat generation numbers under a different run id.
    """
    return f"{key.generation}.{key.rank}.{seq}.{zlib.crc32(key.run_id.encode()) & 0xFFFF:04x}"
