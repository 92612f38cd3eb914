"""The limits on stored history, and the eviction rules that enforce them."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from msgspec import Struct

from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.storage.jobs import JobHistory
from distroml.runtime.history.storage.streams import Stream
from distroml.spec import MAX_SCRIPT_RANKS

OUTLINES_PART = 4
"""The divisor of a job's size limit that gives the limit on its downsampled summaries of evicted metrics."""


class HistoryLimits(Struct, frozen=True, kw_only=True):
    """The disk and memory limits of a node's history store."""

    segment_bytes: int = 512 * 1024
    """Size at which a stream rolls over to a new file; old records are dropped in units of this
    size."""
    log_stream_bytes: int = 8 * 1024 * 1024
    metric_stream_bytes: int = 64 * 1024 * 1024
    job_bytes: int = 256 * 1024 * 1024
    total_bytes: int = 4 * 1024 * 1024 * 1024
    streams_per_job: int = 4 * MAX_SCRIPT_RANKS
    """The maximum number of streams per job. Beyond it, the oldest generations are dropped. Two of the largest fit."""
    pending_bytes: int = 16 * 1024 * 1024
    """The limit on accepted but unwritten bytes over all streams. Beyond it, appends are rejected."""
    open_jobs: int = 64
    """The number of finished jobs whose stream indexes stay in memory. Others are loaded on demand."""
    subscriptions: int = 1024
    flush_s: float = 0.05
    """How long accepted records may wait for a write to start. The metrics of a job that trains steadily, and that nobody
    follows, may wait ``writeback.IDLE_FLUSH_FACTOR`` times as long."""


def trim(
    job: JobHistory, written: Iterable[Stream], limits: HistoryLimits
) -> dict[Stream, list[Path]]:
    """Drop segments until a job is within its limits; return the files to delete, by stream.

    First, each newly written stream is trimmed to its own limit. Then the job's limit is enforced, starting with the
    largest stream of the oldest generation.
    """
    gone: dict[Stream, list[Path]] = {}

    def drop_oldest(stream: Stream) -> None:
        before = stream.size_bytes
        gone.setdefault(stream, []).extend(stream.drop_through(stream.segments[0].first_seq))
        job.size_bytes += stream.size_bytes - before

    for stream in written:
        logs = stream.key.kind == "logs"
        limit = limits.log_stream_bytes if logs else limits.metric_stream_bytes
        while stream.size_bytes > limit:
            drop_oldest(stream)
    while job.size_bytes > limits.job_bytes:
        held = [stream for stream in job.streams.values() if stream.size_bytes]
        oldest = min(stream.key.generation for stream in held)
        drop_oldest(
            max(
                (stream for stream in held if stream.key.generation == oldest),
                key=lambda stream: (stream.size_bytes, stream.key),
            )
        )
    return gone


def surplus_outlines(job: JobHistory, limits: HistoryLimits) -> list[StreamKey]:
    """Return the streams whose downsampled summaries exceed their share of the job's size limit, oldest first."""
    over_bytes = sum(job.outlines.values()) - limits.job_bytes // OUTLINES_PART
    chosen: list[StreamKey] = []
    for key in sorted(job.outlines, key=lambda key: (key.generation, -key.rank, key.run_id)):
        if over_bytes <= 0:
            break
        over_bytes -= job.outlines[key]
        chosen.append(key)
    return chosen


def to_evict(
    sizes: Mapping[str, int],
    touched: Mapping[str, float],
    active: Collection[str],
    excess_bytes: int,
) -> list[str]:
    """Return the jobs to evict to free ``excess_bytes``.

    Finished jobs come before active ones, least recently written first. The most recently written job is never evicted.
    """
    order = sorted(sizes, key=lambda job_id: (job_id in active, touched.get(job_id, 0.0), job_id))
    newest = max(order, key=lambda job_id: touched.get(job_id, 0.0), default=None)
    chosen: list[str] = []
    for job_id in order:
        if excess_bytes <= 0:
            break
        if job_id != newest and sizes[job_id]:
            chosen.append(job_id)
            excess_bytes -= sizes[job_id]
    return chosen


def written_at(directory: Path) -> float:
    """Return a job directory's modification time in Unix seconds, or 0 if it cannot be read."""
    try:
        return directory.stat().st_mtime
    except OSError:
        return 0.0


def size_of(directory: Path) -> int:
    """Return the total size of a job's files, or 0 if they cannot be read."""
    try:
        with os.scandir(directory) as entries:
            return sum(entry.stat().st_size for entry in entries)
    except OSError:
        return 0
