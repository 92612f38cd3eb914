"""``HistoryStore``, a node's size-limited on-disk store of job metrics and logs.

History is a set of append-only streams (see ``records.StreamKey``). Agents append their workers' records,
``replication.service`` appends those of other nodes, and routes read and follow them. Accepted records are written in
the background within about ``flush_s``, and only then become readable. There is no fsync: records must survive a
process crash, while the voters' copies cover the loss of a host.

``<directory>/<job_id>/`` holds the segment files and the outlines of evicted metrics (``downsampling``); ``holdings``
describes the remaining files. All methods must be called in the event loop's thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from distroml.common.tasks import cancel_all
from distroml.runtime.history.records import StreamKey, check_id, check_key
from distroml.runtime.history.storage import limits as retention
from distroml.runtime.history.storage.downsampling import outline_path, read_before
from distroml.runtime.history.storage.holdings import Holdings
from distroml.runtime.history.storage.jobs import JobHistory, open_job
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.runtime.history.storage.streams import HeldStream, Stream, StreamWrite
from distroml.runtime.history.storage.subscriptions import Subscription, Subscriptions, Written
from distroml.runtime.history.storage.writeback import Writeback

log = logging.getLogger(__name__)

READ_BYTES = 256 * 1024


class HistoryStore:
    """A node's on-disk store of metric and log streams.

    Use it as an async context manager, or call ``start`` and ``close``.

    Args:
        directory: the root directory, which is created if missing. Nothing else may write to it.
        is_active: returns whether a job is unfinished. Such jobs stay loaded in memory and are evicted last.
        clock: returns Unix seconds, which determine the order in which jobs are evicted.
    """

    def __init__(
        self,
        directory: Path,
        limits: HistoryLimits | None = None,
        *,
        is_active: Callable[[str], bool] = lambda job_id: False,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.limits = limits or HistoryLimits()
        self._is_active = is_active
        self._jobs: dict[str, JobHistory] = {}
        """Jobs whose streams are in memory, the least recently used first."""
        self._digests: dict[str, bytes] = {}
        self._damaged: dict[StreamKey, int] = {}
        self._subscriptions = Subscriptions(self.limits.subscriptions)
        self._listeners: list[Callable[[Written, bool], None]] = []
        self._writeback = Writeback(
            self._committed,
            segment_bytes=self.limits.segment_bytes,
            flush_s=self.limits.flush_s,
        )
        self._measuring: asyncio.Task[None] | None = None
        """The initial disk scan. No job is evicted until it finishes, because their ages are unknown."""
        self._ordered = asyncio.Event()
        self._ordered.set()
        self._held = Holdings(
            directory, schedule_removal=self._writeback.schedule_removal, clock=clock
        )

    async def start(self) -> None:
        """Start background writes and the initial disk scan. Until then, only ``flush`` writes."""
        self._writeback.start()
        self._ordered.clear()
        self._measuring = asyncio.create_task(self._measure(), name="history-measuring")

    async def _measure(self) -> None:
        try:
            await self._held.find_times()
        finally:
            self._ordered.set()
        await self._held.find_sizes()
        self._measuring = None
        self._free_space()

    @property
    def is_ordered(self) -> bool:
        """Whether ``jobs`` is sorted by write time, which takes a moment after startup."""
        return self._ordered.is_set()

    async def ordered(self) -> None:
        await self._ordered.wait()

    async def close(self) -> None:
        """Write pending records and close all subscriptions."""
        await cancel_all(filter(None, [self._measuring]))
        await self._writeback.close()
        self._subscriptions.close()

    async def __aenter__(self) -> HistoryStore:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # --- writing -----------------------------------------------------------------------------------------------

    def append(
        self, key: StreamKey, first_seq: int, records: Sequence[bytes], *, local: bool = True
    ) -> int:
        """Append records to a stream, and return the next sequence number that it expects.

        Records before the expected number are ignored as duplicates. Nothing is accepted if ``first_seq`` would leave a
        gap, or if too many writes are pending; the caller then retries from the returned number. If the stream's job or
        generation was evicted, all records are acknowledged and discarded.

        Args:
            local: whether this node originates the stream (it runs the rank).

        Raises:
            ValueError: the key is invalid, or a record is too large.
        """
        try:
            stream = self._stream_for(key)
        except OSError as error:  # nothing accepted, as with a full disk
            log.error("history: cannot create %s: %s", key, error)
            return self.next_seq(key)
        if stream is None:
            return first_seq + len(records)
        if self._writeback.pending_bytes <= self.limits.pending_bytes:
            self._writeback.pending_bytes += stream.accept(first_seq, records)
            stream.local = local
            is_series = key.kind == "metrics" and stream.written > 0
            # Replicated records were already batched at their origin.
            is_awaited = not (local and is_series) or self.is_followed(key.job_id)
            self._writeback.mark(stream, is_awaited=is_awaited)
        return stream.accepted

    def skip_to(self, key: StreamKey, seq: int, peer_outline: Sequence[bytes] = ()) -> int:
        """Skip the records before ``seq``, which no reachable node has; return the next expected number.

        The stream's stored records are dropped, so that it never has a gap. Nothing happens while the stream has
        pending writes, so call again later.

        Args:
            peer_outline: a downsampled summary of the skipped records, from another node's ``before_first``.
        """
        stream = self._stream_for(key)
        if stream is None:
            return seq
        if stream.accepted < seq and not stream.pending and not stream.in_flight:
            held_bytes = stream.size_bytes
            self._drop(stream, stream.restart_at(seq), peer_outline)
            self._grew(self._jobs[key.job_id], -held_bytes)
            self._writeback.mark(stream)
        return stream.accepted

    @property
    def pending_bytes(self) -> int:
        """The number of bytes accepted but not yet written."""
        return self._writeback.pending_bytes

    def hurry(self) -> None:
        """Start writing pending records now, because a caller is waiting for them."""
        self._writeback.hurry()

    def expect_readers(self) -> None:
        """Suspend the longer batching of metric writes for ``EAGER_S``, because reads are likely, as when a job
        finishes.
        """
        self._writeback.expect_readers()

    def flush(self) -> None:
        """Write all pending records synchronously. Only for a store that has not been started."""
        self._writeback.flush()

    async def settled(self) -> None:
        """Return once everything accepted so far is written."""
        await self._writeback.settled()

    def _committed(self, writes: list[StreamWrite]) -> None:
        by_job: dict[str, list[StreamWrite]] = {}
        for write in writes:
            by_job.setdefault(write.stream.key.job_id, []).append(write)
        for job_id, of_job in by_job.items():
            job = self._jobs[job_id]
            self._grew(job, sum(write.added_bytes for write in of_job))
            gone = retention.trim(job, [write.stream for write in of_job], self.limits)
            if gone:
                self._bound_outlines(job)
            for stream, files in gone.items():
                self._drop(stream, files)
                self._writeback.mark(stream)
            self._grew(job, 0)
        self._drop_damaged()
        self._free_space()
        for write in writes:
            if write.records:
                written = Written(write.stream.key, write.first_seq, write.records)
                self._publish(written, write.stream.local)

    def _drop(
        self, stream: Stream, files: Sequence[Path], peer_outline: Sequence[bytes] = ()
    ) -> None:
        """Schedule the deletion of a stream's dropped segments, saving a downsampled summary of any metrics."""
        if stream.key.kind == "logs":
            self._writeback.schedule_removal(files)
        elif files or peer_outline:
            self._writeback.outline(outline_path(stream.directory, stream.key), files, peer_outline)
            self._jobs[stream.key.job_id].unmeasured.add(stream.key)

    def _bound_outlines(self, job: JobHistory) -> None:
        """Measure a job's new summaries of evicted metrics, and drop the oldest if the total exceeds the limit."""
        before = sum(job.outlines.values())
        for key in job.unmeasured:
            with contextlib.suppress(OSError):  # it could not be written
                job.outlines[key] = outline_path(job.directory, key).stat().st_size
        job.unmeasured.clear()
        for key in retention.surplus_outlines(job, self.limits):
            self._writeback.schedule_removal([outline_path(job.directory, key)])
            del job.outlines[key]
        job.size_bytes += sum(job.outlines.values()) - before

    def _publish(self, written: Written, local: bool) -> None:
        self._subscriptions.publish(written)
        for listener in self._listeners:
            try:
                listener(written, local)
            except Exception:  # a defect of one listener must not stop the writing
                log.exception("history: a listener failed on %s", written.key)

    # --- reading -----------------------------------------------------------------------------------------------

    def next_seq(self, key: StreamKey) -> int:
        """Return the next sequence number that ``append`` expects, or 0 for an unknown stream."""
        stream = self._stream(key)
        return stream.accepted if stream else 0

    def wanted(self, key: StreamKey) -> int | None:
        """Return a stream's next expected sequence number, or None if it is evicted or unreadable."""
        if key.job_id in self._held.evicted:
            return None
        job = self._job(key.job_id)
        if job is None:
            return 0 if key.job_id not in self._held.touched else None
        if job.below_floor(key):
            return None
        return self.next_seq(key)

    def is_stream_evicted(self, key: StreamKey) -> bool:
        """Return whether a stream was evicted along with its job or its generation."""
        job = self._job(key.job_id)
        return self.evicted(key.job_id) or bool(job and job.below_floor(key))

    def span(self, key: StreamKey) -> tuple[int, int]:
        """Return the half-open range of a stream's readable sequence numbers.

        The first is not 0 where old records were dropped to stay within the limits.
        """
        stream = self._stream(key)
        return (stream.first_seq, stream.written) if stream else (0, 0)

    def first_seq(self, key: StreamKey) -> int:
        """Return the oldest sequence number stored for a stream."""
        return self.span(key)[0]

    def before_first(self, key: StreamKey) -> list[bytes]:
        """Return the downsampled metric records that precede ``first_seq``, in step order."""
        stream = self._stream(key)
        if key.kind == "logs" or stream is None or not stream.first_seq:
            return []
        try:
            return read_before(stream.directory, key, stream.first_seq)
        except OSError as error:
            log.error("history: cannot read the outline of %s: %s", key, error)
            return []

    def spans(self, job_id: str) -> dict[StreamKey, tuple[int, int]]:
        """Return the ``span`` of each of a job's streams."""
        job = self._job(job_id)
        if job is None:
            return {}
        return {key: (stream.first_seq, stream.written) for key, stream in job.streams.items()}

    def held_logs(self, job_id: str) -> list[HeldStream]:
        """Return immutable views of a job's log streams, for reading in another thread."""
        job = self._job(job_id)
        return [
            HeldStream(key, stream.directory, stream.segments, stream.first_seq, stream.written)
            for key, stream in (job.streams.items() if job else ())
            if key.kind == "logs"
        ]

    def lost_streams(self, job_id: str) -> bool:
        """Return whether a job, or any whole generation of it, was evicted."""
        job = self._job(job_id)
        return self.evicted(job_id) or bool(job and job.floors)

    def own_heads(self, job_id: str) -> dict[StreamKey, int]:
        """Return the next sequence number, counting unwritten records, of a job's locally produced streams.

        Only the two newest generations count: older ones were written long ago, and may have been
        dropped elsewhere.
        """
        job = self._job(job_id)
        own = (
            {key: stream.accepted for key, stream in job.streams.items() if stream.local}
            if job
            else {}
        )
        newest = max((key.generation for key in own), default=0)
        return {key: head for key, head in own.items() if key.generation >= newest - 1}

    def heads(self, job_id: str | None = None) -> dict[StreamKey, int]:
        """Return the sequence number after the last readable record of each of a job's streams.

        Without ``job_id``, this covers all jobs and is slow.
        """
        if job_id is None:
            return {key: head for known in self.jobs() for key, head in self.heads(known).items()}
        return {key: head for key, (_, head) in self.spans(job_id).items()}

    def digest(self, job_id: str) -> bytes:
        """Return an 8-byte digest of a job's stream heads, or b'' for an unknown job."""
        if job_id not in self._digests:
            job = self._job(job_id)
            if job is None:
                return b""
            self._digests[job_id] = job.compute_digest()
        return self._digests[job_id]

    def digest_known(self, job_id: str) -> bool:
        """Return whether ``digest`` can be computed without opening files."""
        return job_id in self._digests or self.is_in_memory(job_id)

    def is_in_memory(self, job_id: str) -> bool:
        """Return whether a job's heads are known without opening files."""
        return job_id in self._jobs or job_id not in self._held.touched

    def path(self, job_id: str) -> Path:
        """Return the path of a job's history directory, which may not exist."""
        return self._held.path(job_id)

    def read(self, key: StreamKey, from_seq: int, max_bytes: int = READ_BYTES) -> list[bytes]:
        """Read records starting at ``from_seq``, up to ``max_bytes`` but at least one.

        Returns [] if there are none yet, or if ``from_seq`` is before ``first_seq(key)``; in that
        case resume from there.
        """
        stream = self._stream(key)
        if stream is None:
            return []
        try:
            records, damaged = stream.read(from_seq, max_bytes)
        except OSError as error:  # the error may be transient, so drop nothing
            log.error("history: cannot read %s from %d: %s", key, from_seq, error)
            return []
        if damaged is not None:
            log.error("history: %s is damaged at %d; dropped", key, from_seq + len(records))
            self._damaged[key] = damaged.first_seq
            if not records:
                self._drop_damaged()
        return records

    def jobs(self) -> list[str]:
        """Return the ids of all stored jobs, most recently written first once ``is_ordered``."""
        touched = self._held.touched
        return sorted(sorted(touched), key=touched.__getitem__, reverse=True)

    def evicted(self, job_id: str) -> bool:
        """Return whether a job's history was evicted to stay within the node's total limit."""
        return job_id in self._held.evicted

    @property
    def size_bytes(self) -> int:
        """The total size on disk of all jobs that have been measured so far."""
        return self._held.total_bytes

    # --- following ---------------------------------------------------------------------------------------------

    def subscribe(self, job_id: str) -> Subscription:
        """Subscribe to a job's new records; call ``unsubscribe`` when done.

        Raises:
            TooManyRequests: this node serves ``limits.subscriptions`` already.
        """
        return self._subscriptions.open(job_id)

    def unsubscribe(self, subscription: Subscription) -> None:
        """Close a subscription. Idempotent."""
        self._subscriptions.end(subscription)

    def is_followed(self, job_id: str) -> bool:
        """Return whether a job has any subscription."""
        return self._subscriptions.follow(job_id)

    def listen(self, listener: Callable[[Written, bool], None]) -> None:
        """Register ``listener(written, local)`` to be called after every write. It must not block."""
        self._listeners.append(listener)

    # --- letting go --------------------------------------------------------------------------------------------

    def remove(self, job_id: str) -> None:
        """Delete a job's history and the record of its eviction, if any, and close its subscriptions."""
        check_id(job_id, "job_id")
        self._remove_job(job_id)
        self._held.clear_eviction(job_id)
        self._subscriptions.end_job(job_id)

    def _remove_job(self, job_id: str) -> None:
        job = self._jobs.pop(job_id, None)
        for key, stream in job.streams.items() if job else ():
            self._writeback.forget(stream)
            self._damaged.pop(key, None)
        self._digests.pop(job_id, None)
        self._held.remove(job_id)

    def _free_space(self) -> None:
        excess = self._held.total_bytes - self.limits.total_bytes
        if excess > 0 and self._measuring is None:
            active = set(filter(self._is_active, self._held.sizes))
            for job_id in retention.to_evict(self._held.sizes, self._held.touched, active, excess):
                log.warning(
                    "history: job %s is evicted to free disk space (%d bytes over)", job_id, excess
                )
                self._held.mark_evicted(job_id)
                self._remove_job(job_id)
        self.close_idle_jobs()

    def close_idle_jobs(self) -> None:
        """Unload idle finished jobs beyond ``limits.open_jobs``. Call this when reading many jobs."""
        if len(self._jobs) <= self.limits.open_jobs:
            return
        finished = [job_id for job_id in self._jobs if not self._is_active(job_id)]
        idle = [job_id for job_id in finished if not self._jobs[job_id].busy]
        for job_id in idle[: max(0, len(finished) - self.limits.open_jobs)]:
            del self._jobs[job_id]

    def _drop_damaged(self) -> None:
        for key, first_seq in list(self._damaged.items()):
            stream = self._stream(key)
            if stream is None or stream.in_flight:
                continue
            del self._damaged[key]
            before = stream.size_bytes
            self._drop(stream, stream.drop_through(first_seq))
            self._grew(self._jobs[key.job_id], stream.size_bytes - before)
            self._writeback.mark(stream)

    # --- jobs and streams --------------------------------------------------------------------------------------

    def _job(self, job_id: str) -> JobHistory | None:
        if job_id not in self._held.touched:
            return None
        job = self._jobs.pop(job_id, None)
        if job is None:
            try:
                job = open_job(job_id, self._held.path(job_id))
            except OSError as error:
                log.error("history: cannot open job %s: %s", job_id, error)
                return None
            self._held.resize(job_id, job.size_bytes)
        self._jobs[job_id] = job
        return job

    def _stream(self, key: StreamKey) -> Stream | None:
        job = self._job(key.job_id)
        return job.streams.get(key) if job else None

    def _stream_for(self, key: StreamKey) -> Stream | None:
        """Return the stream to append to, or None if it was evicted or its job is unreadable.

        Creating a missing stream may delete the job's older ones.
        """
        if stream := self._stream(key):
            return stream
        check_key(key)
        if key.job_id in self._held.evicted:
            return None
        job = self._job(key.job_id)
        if job is None:
            if key.job_id in self._held.touched:
                return None  # it is there but cannot be read: do not write over it
            job = self._jobs[key.job_id] = JobHistory(key.job_id, self._held.add(key.job_id))
        if job.below_floor(key):
            return None
        stream = job.streams[key] = Stream(key, job.directory)
        if len(job.streams) > self.limits.streams_per_job:
            for dropped in job.raise_floor(self.limits.streams_per_job):
                self._writeback.forget(dropped)
                self._writeback.schedule_removal(
                    dropped.path(segment) for segment in dropped.segments
                )
            for outlined in [
                outline_key for outline_key in job.outlines if job.below_floor(outline_key)
            ]:
                self._writeback.schedule_removal([outline_path(job.directory, outlined)])
                job.size_bytes -= job.outlines.pop(outlined)
            self._grew(job, 0)
        return job.streams.get(key)

    def _grew(self, job: JobHistory, added_bytes: int) -> None:
        job.size_bytes += added_bytes
        self._digests.pop(job.job_id, None)
        self._held.resize(job.job_id, job.size_bytes)
        self._held.touch(job.job_id)
