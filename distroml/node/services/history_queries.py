"""The history queries that a learner can forward to a voter.

Each query declares its response type and can run itself against a local ``HistoryView``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Generic, TypeVar

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder, decode_msgpack
from distroml.errors import DistroMLError, InvalidRequest, all_kinds
from distroml.http.services import HistoryBatch, LatestMetrics, LogLine, MetricPoint, Series
from distroml.node.services.history_view import HistoryView
from distroml.runtime.history.log_pages import LogPage, LogRequest
from distroml.runtime.history.newest import Newest
from distroml.runtime.history.records import Id

MAX_JOBS = 1024
"""The maximum number of jobs in one ``NewestOf`` query."""

_A = TypeVar("_A")
_ERRORS = {kind.slug: kind for kind in all_kinds()}


class Refusal(Struct, frozen=True, array_like=True):
    """A serialized query error, which retrying on another node would not fix."""

    slug: str
    detail: str
    field: str | None


class Query(Struct, Generic[_A], frozen=True, array_like=True, tag=True):
    answer_type: ClassVar[Any]

    async def answer(self, view: HistoryView) -> _A:
        raise NotImplementedError

    async def encoded_answer(self, view: HistoryView) -> bytes:
        try:
            return msgspec.msgpack.encode((None, await self.answer(view)))
        except DistroMLError as error:
            return msgspec.msgpack.encode((Refusal(error.slug, error.detail, error.field), None))

    def decoded_answer(self, data: bytes) -> _A:
        """Parse a voter's response and return its result, or raise the error that it carries."""
        refusal, raw = _reply_decoder.decode(data)
        if refusal is not None:
            raise _ERRORS.get(refusal.slug, DistroMLError)(refusal.detail, field=refusal.field)
        result: _A = decode_msgpack(raw, type=self.answer_type)
        return result


class NewestOf(Query[list[Newest]], frozen=True):
    answer_type = list[Newest]
    job_ids: Annotated[tuple[Id, ...], Meta(max_length=MAX_JOBS)]
    one_of_many: bool

    async def answer(self, view: HistoryView) -> list[Newest]:
        return await view.newest_of_all(self.job_ids, one_of_many=self.one_of_many)


class JobQuery(Query[_A], frozen=True):
    """A query about one job, which only a node with that job's complete history may serve."""

    job_id: Id


class Latest(JobQuery[LatestMetrics], frozen=True):
    answer_type = LatestMetrics

    async def answer(self, view: HistoryView) -> LatestMetrics:
        return await view.latest_metrics(self.job_id)


class SeriesOf(JobQuery[Series], frozen=True):
    answer_type = Series
    name: str
    from_step: int
    to_step: int | None
    max_points: int
    rank: int | None

    async def answer(self, view: HistoryView) -> Series:
        return await view.metric_series(
            self.job_id, self.name, self.from_step, self.to_step, self.max_points, self.rank
        )


class Extreme(JobQuery[tuple[int, float] | None], frozen=True):
    answer_type = tuple[int, float] | None
    name: str
    highest: bool

    async def answer(self, view: HistoryView) -> tuple[int, float] | None:
        return await view.metric_extreme(self.job_id, self.name, highest=self.highest)


class Tail(JobQuery[list[LogLine]], frozen=True):
    answer_type = list[LogLine]
    rank: int | None
    lines: int

    async def answer(self, view: HistoryView) -> list[LogLine]:
        return list(await view.log_lines(self.job_id, self.rank, self.lines))


class Page(JobQuery[LogPage], frozen=True):
    answer_type = LogPage
    request: LogRequest

    async def answer(self, view: HistoryView) -> LogPage:
        return await view.log_page(self.job_id, self.request)


class End(JobQuery[str], frozen=True):
    answer_type = str

    async def answer(self, view: HistoryView) -> str:
        return await view.end_position(self.job_id)


class Batch(Struct, frozen=True, array_like=True):
    """The wire form of a ``HistoryBatch``. Each record has a metric or a log line, and a position."""

    records: Sequence[tuple[MetricPoint | None, LogLine | None, str]]
    position: str
    more: bool

    def for_api(self) -> HistoryBatch:
        records = tuple(
            (record, position) for *either, position in self.records for record in either if record
        )
        return HistoryBatch(records=records, position=self.position, more=self.more)


class After(JobQuery[Batch], frozen=True):
    answer_type = Batch
    position: str | None
    limit: int

    async def answer(self, view: HistoryView) -> Batch:
        try:
            batch = await view.read_after(self.job_id, self.position, self.limit)
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        records = [
            (None, record, position) if isinstance(record, LogLine) else (record, None, position)
            for record, position in batch.records
        ]
        return Batch(records, batch.position, batch.more)


class News(JobQuery[int], frozen=True):
    """A long-poll query that returns a job's record count once it differs from ``seen`` or times out."""

    answer_type = int
    seen: int

    async def answer(self, view: HistoryView) -> int:
        return await view.wait_for_new_records(self.job_id, self.seen)


class FileNames(JobQuery[list[str]], frozen=True):
    answer_type = list[str]

    async def answer(self, view: HistoryView) -> list[str]:
        return await view.file_names(self.job_id)


class File(JobQuery[bytes | None], frozen=True):
    answer_type = bytes | None
    name: Annotated[str, Meta(pattern=r"^\w[\w.-]{0,254}\Z")]

    async def answer(self, view: HistoryView) -> bytes | None:
        return await view.file(self.job_id, self.name)


AnyQuery = (
    NewestOf | Latest | SeriesOf | Extreme | Tail | Page | End | After | News | FileNames | File
)
_query_decoder: MsgpackDecoder[AnyQuery] = MsgpackDecoder(AnyQuery)
_reply_decoder = MsgpackDecoder(tuple[Refusal | None, msgspec.Raw])


def decode(data: bytes) -> AnyQuery:
    """Parse a serialized query. Raise one of ``UNDECODABLE`` if it is malformed."""
    return _query_decoder.decode(data)
