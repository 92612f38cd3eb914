"""The in-memory index of one job's streams, and loading it from disk."""

from __future__ import annotations

import hashlib
import logging
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.storage.downsampling import stream_of
from distroml.runtime.history.storage.segments import parse_name
from distroml.runtime.history.storage.streams import Stream, open_stream

log = logging.getLogger(__name__)

DIGEST_BYTES = 8
FLOOR = "floor"
"""The prefix of the empty files ``floor.<run_id>.<generation>``, which mark a run's earlier generations as evicted."""


@dataclass(slots=True)
class JobHistory:
    """The in-memory state of all streams of one job. ``open_job`` loads it, and ``HistoryStore`` updates it."""

    job_id: str
    directory: Path
    streams: dict[StreamKey, Stream] = field(default_factory=dict)
    floors: dict[str, int] = field(default_factory=dict)
    """The oldest retained generation of each run."""
    outlines: dict[StreamKey, int] = field(default_factory=dict)
    """Last measured size of each outline of evicted metrics (``downsampling``)."""
    unmeasured: set[StreamKey] = field(default_factory=set)
    """Streams whose outlines have been written since they were measured."""
    size_bytes: int = 0

    @property
    def busy(self) -> bool:
        """Whether the job has pending writes, and so must stay in memory."""
        return any(stream.dirty or stream.in_flight for stream in self.streams.values())

    def below_floor(self, key: StreamKey) -> bool:
        return key.generation < self.floors.get(key.run_id, 0)

    def compute_digest(self) -> bytes:
        """Return a hash of all stream heads. Evicting a stream's old records does not change it."""
        parts = [
            (key.run_id, key.generation, key.rank, key.kind, stream.written)
            for key, stream in sorted(self.streams.items())
            if stream.written
        ]
        return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=DIGEST_BYTES).digest()

    def raise_floor(self, limit: int) -> list[Stream]:
        """Remove and return the oldest generations' streams until at most ``limit`` remain.

        The newest generation always stays. The new floor is written to disk first, so that removed streams cannot
        reappear.
        """
        gone: list[Stream] = []
        generations = sorted({(key.generation, key.run_id) for key in self.streams})
        for generation, run_id in generations[:-1]:
            if len(self.streams) <= limit:
                break
            self.floors[run_id] = generation + 1
            (self.directory / f"{FLOOR}.{run_id}.{generation + 1}").touch()
            for key in [key for key in self.streams if self.below_floor(key)]:
                stream = self.streams.pop(key)
                self.size_bytes -= stream.size_bytes
                gone.append(stream)
        return gone


def open_job(job_id: str, directory: Path) -> JobHistory:
    """Load a job's streams from disk. Unreadable streams are logged and skipped."""
    job = JobHistory(job_id, directory)
    segment_starts: dict[StreamKey, list[int]] = {}
    for entry in directory.iterdir():
        if parsed := parse_name(job_id, entry.name):
            segment_starts.setdefault(parsed[0], []).append(parsed[1])
        elif entry.name.startswith(f"{FLOOR}."):
            run_id, generation = entry.name.split(".")[1:]
            job.floors[run_id] = max(job.floors.get(run_id, 0), int(generation))
        elif outlined := stream_of(job_id, entry.name):
            job.outlines[outlined] = entry.stat().st_size
    job.size_bytes = sum(job.outlines.values())
    for key, first_seqs in segment_starts.items():
        if job.below_floor(key):
            continue
        try:
            stream = open_stream(key, directory, first_seqs)
        except OSError as error:
            log.error("history: cannot open %s: %s", key, error)
            continue
        job.streams[key] = stream
        job.size_bytes += stream.size_bytes
    return job
