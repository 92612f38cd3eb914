"""Pages of a job's log: all ranks merged, generation by generation and by time within one.

A cursor is a *cut*: for each stream, the number of the line before which it stands (``cursors.Position``). So paging
neither skips nor repeats a line, at whichever node, whatever the clocks did, and however late a line arrives.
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
"""``LogFiles.work`` after which a search returns what it has: a few tenths of a second."""

_Cut = dict[StreamKey, int]


class LogRequest(Struct, frozen=True, kw_only=True):
    """Which lines, and from where: ``cursor``, ``line``, ``at``, or else the end that lies behind."""

    rank: int | None = None
    text: str = ""
    match_case: bool = False
    since: float | None = None
    until: float | None = None
    """Exclusive."""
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
        """The same at every node."""
        return _line_id(self.key, self.seq)


class LogPage(Struct, frozen=True, kw_only=True):
    lines: list[Line]
    """Oldest first."""
    before: str
    after: str
    more: bool
    """Whether lines are left to look at in the direction that was read."""
    kept: int
    dropped: int
    complete: bool
    """False also where whole generations are gone, whose lines are not in ``dropped``."""


class LogPages:
    """Reads in a thread, one page at a time: more threads would only take the interpreter from the event loop."""

    def __init__(self, store: HistoryStore, *, max_work: int = MAX_WORK) -> None:
        self._store, self._max_work = store, max_work
        self._blocks: Blocks = {}
        self._turn = asyncio.Lock()

    async def read(self, job_id: str, request: LogRequest) -> LogPage:
        """Raises InvalidRequest for a cursor that is not this job's, and NotFound for a line that is not kept."""
        async with self._turn:
            streams = [LogFiles(one, self._blocks) for one in self._store.held_logs(job_id)]
            reading = _Reading(job_id, streams, request, self._max_work)
            try:
                return await asyncio.to_thread(reading.page, self._store.lost_streams(job_id))
            except asyncio.CancelledError:
                self._blocks = {}  # the thread goes on with the old ones
                raise


class _Reading:
    """One request."""

    def __init__(
        self, job_id: str, streams: list[LogFiles], request: LogRequest, max_work: int
    ) -> None:
        self._job_id, self._request, self._max_work = job_id, request, max_work
        self._all = sorted(streams, key=lambda one: (*_generation(one), one.key.rank))
        self._streams = [one for one in self._all if request.rank in (None, one.key.rank)]
        self._generations = [list(group) for _, group in groupby(self._streams, _generation)]
        self._needle = Needle(request.text, match_case=request.match_case) if request.text else None
        self._heads = {one.key: one.head for one in self._streams}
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
        dropped = sum(one.first for one in self._streams)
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
            each = [self._steps(one, cut, low[one.key], high[one.key]) for one in group]
            yield from heapq.merge(
                *each, key=lambda one: (one[1].at, one[0].rank), reverse=backward
            )

    def _steps(
        self, stream: LogFiles, cut: _Cut, low: int, high: int
    ) -> Iterator[tuple[StreamKey, Step]]:
        key, backward = stream.key, self._request.backward
        counted = None  # each request pays for the first step again, so with many ranks none would get further
        start, end = (low, min(high, cut[key])) if backward else (max(low, cut[key]), high)
        for step in stream.steps(start, end, backward=backward, needle=self._needle):
            self._work += 0 if counted is None else stream.work - counted
            counted = stream.work
            yield key, step
        cut[key] = min(cut[key], low) if backward else max(cut[key], high)

    def _start(self) -> _Cut | None:
        request = self._request
        if request.cursor is not None:
            position = parse_token(request.cursor, self._job_id)
            # What it says of streams that have not reached this node yet must not get lost.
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
                cut |= {one.key: one.head for one in group}
            elif at > -math.inf and any(one.first_time() < at for one in group):
                cut |= {one.key: one.seek(at) for one in group}
                begun += 1
            else:
                cut |= {one.key: one.first for one in group}
        return cut

    def _cut_before(self, line_id: str) -> _Cut:
        own, line = self._find(line_id)
        cut: _Cut = {}
        for one in self._streams:
            if one is own:
                cut[one.key] = line.seq
            elif _generation(one) != _generation(own):
                cut[one.key] = one.head if _generation(one) < _generation(own) else one.first
            else:  # of lines with the same time, those of lower ranks come first
                is_lower = one.key.rank < own.key.rank
                cut[one.key] = one.seek(math.nextafter(line.at, math.inf) if is_lower else line.at)
        return cut

    def _find(self, line_id: str) -> tuple[LogFiles, Step]:
        seq = int(line_id.split(".")[2])
        for one in self._all:
            if _line_id(one.key, seq) == line_id:
                for line in one.steps(seq, min(seq + 1, one.head)):
                    return one, line
        raise NotFound(
            f"The log has no line {line_id}; old lines are dropped when a log grows too large.",
            field="line",
        )

    def _token(self, cut: _Cut) -> str:
        unread = {one.key for one in self._streams if cut[one.key] <= one.first < one.head}
        listed = {key: seq for key, seq in cut.items() if seq and key not in unread}
        position = Position.at(self._job_id, listed)
        position.fold(self._heads)
        return position.token()


def _generation(stream: LogFiles) -> tuple[int, str]:
    return stream.key.generation, stream.key.run_id


def _line_id(key: StreamKey, seq: int) -> str:
    """A cluster that was restored from a backup repeats generations, under the id of another run."""
    return f"{key.generation}.{key.rank}.{seq}.{zlib.crc32(key.run_id.encode()) & 0xFFFF:04x}"
