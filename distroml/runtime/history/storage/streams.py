"""The local state of one history stream: its pending records and its segments on disk.

A record goes pending → in flight (in a write on the store's thread) → written. Only what is written
is read, announced and replicated: whatever another node or a client has seen survives SIGKILL of
this process, so a source that restarts never reuses a sequence number.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from distroml.runtime.history.records import MAX_RECORD_BYTES, StreamKey
from distroml.runtime.history.storage import segments
from distroml.runtime.history.storage.segments import Segment


@dataclass(frozen=True, slots=True)
class StreamWrite:
    """The file writes for one stream's pending records, and the stream's resulting segments."""

    stream: Stream
    writes: tuple[tuple[Path, int, bytes], ...]
    segments: tuple[Segment, ...]
    first_seq: int
    records: list[bytes]

    @property
    def added_bytes(self) -> int:
        return sum(len(data) for _, _, data in self.writes)


@dataclass(frozen=True, slots=True)
class HeldStream:
    """An immutable view of a stream's segments, for a reader in another thread."""

    key: StreamKey
    directory: Path
    segments: tuple[Segment, ...]
    first_seq: int
    head: int


@dataclass(slots=True, eq=False)
class Stream:
    """The mutable state of one stream: its segments and pending records. Only the event loop's thread changes it."""

    key: StreamKey
    directory: Path
    segments: tuple[Segment, ...] = ()
    """The contiguous segments, oldest first. New records go to the last one."""
    written: int = 0
    """The sequence number after the last record on disk."""
    accepted: int = 0
    """The next expected sequence number. ``accepted - written`` records are pending or being written."""
    local: bool = False
    """Whether its records originate at this node."""
    pending: list[bytes] = field(default_factory=list)
    pending_bytes: int = 0
    in_flight: bool = False
    dead: bool = False
    """Whether the stream was removed, so that nothing more is written."""
    unmarked: bool = False
    """Whether the empty last segment, whose name records ``written``, may still have no file."""
    hint: tuple[int, int, int] = (-1, -1, -1)
    """The position from which a sequential read resumes: sequence number, segment's first number, and byte offset."""

    @property
    def first_seq(self) -> int:
        """The sequence number of the oldest stored record, or ``written`` if there is none."""
        return self.segments[0].first_seq if self.segments else self.written

    @property
    def size_bytes(self) -> int:
        return sum(segment.size_bytes for segment in self.segments)

    @property
    def dirty(self) -> bool:
        return bool(self.pending) or self.unmarked

    def path(self, segment: Segment) -> Path:
        return self.directory / segments.segment_name(self.key, segment.first_seq)

    def accept(self, first_seq: int, records: Sequence[bytes]) -> int:
        """Queue the records that continue the stream, and return the number of bytes added."""
        skip = self.accepted - first_seq
        if skip < 0 or skip >= len(records):
            return 0
        fresh = records[skip:] if skip else records
        for record in fresh:
            if len(record) > MAX_RECORD_BYTES:
                raise ValueError(
                    f"a record of {len(record)} bytes for {self.key} is over {MAX_RECORD_BYTES}"
                )
        added = sum(map(len, fresh))
        self.pending.extend(fresh)
        self.pending_bytes += added
        self.accepted += len(fresh)
        return added

    def take(self, segment_bytes: int) -> StreamWrite:
        """Convert the pending records to file writes. ``commit`` or ``abort`` must follow."""
        records, self.pending, self.pending_bytes = self.pending, [], 0
        held = list(self.segments) or [Segment(self.written, 0)]
        writes: list[tuple[Path, int, bytes]] = []
        if self.unmarked:
            writes.append((self.path(held[-1]), held[-1].size_bytes, b""))
        seq, chunk = self.written, bytearray()
        for count, frame in segments.encode_frames(self.written, records):
            if held[-1].size_bytes + len(chunk) >= segment_bytes:
                self._close_chunk(held, writes, chunk)
                held.append(Segment(seq, 0))
            chunk += frame
            seq += count
        self._close_chunk(held, writes, chunk)
        self.in_flight = True
        return StreamWrite(self, tuple(writes), tuple(held), self.written, records)

    def _close_chunk(
        self, held: list[Segment], writes: list[tuple[Path, int, bytes]], chunk: bytearray
    ) -> None:
        if chunk:
            last = held[-1]
            writes.append((self.path(last), last.size_bytes, bytes(chunk)))
            held[-1] = Segment(last.first_seq, last.size_bytes + len(chunk))
            chunk.clear()

    def commit(self, write: StreamWrite) -> None:
        """Mark ``write`` as complete, which makes its records readable."""
        self.in_flight = False
        self.unmarked = False
        self.segments = write.segments
        self.written = write.first_seq + len(write.records)

    def abort(self, write: StreamWrite) -> None:
        """Requeue the records of a failed write, to be retried at the same offset."""
        self.in_flight = False
        self.pending = write.records + self.pending
        self.pending_bytes = sum(map(len, self.pending))

    def drop_through(self, first_seq: int) -> list[Path]:
        """Drop all segments up to the one that starts at ``first_seq``; returns their files.

        When that is the last one, an empty segment remains, whose name remembers the next sequence.
        """
        dropped = [segment for segment in self.segments if segment.first_seq <= first_seq]
        remaining = self.segments[len(dropped) :]
        if dropped and not remaining:
            remaining = (Segment(self.written, 0),)
            self.unmarked = True
        self.segments = remaining
        return [self.path(segment) for segment in dropped if segment not in remaining]

    def restart_at(self, seq: int) -> list[Path]:
        """Discard all segments and continue at ``seq``; return the files to remove."""
        gone = [self.path(segment) for segment in self.segments]
        self.segments = (Segment(seq, 0),)
        self.written = self.accepted = seq
        self.unmarked = True
        return gone

    def read(self, from_seq: int, max_bytes: int) -> tuple[list[bytes], Segment | None]:
        """Read records starting at ``from_seq``; return them and any segment found to be damaged.

        Raises:
            OSError: a segment file cannot be read.
        """
        result: list[bytes] = []
        if not self.first_seq <= from_seq < self.written:
            return result, None
        starts = [segment.first_seq for segment in self.segments]
        index = bisect_right(starts, from_seq) - 1
        while index < len(self.segments) and max_bytes > 0:
            segment = self.segments[index]
            end = self.segments[index + 1].first_seq if index + 1 < len(starts) else self.written
            wanted = from_seq + len(result)
            try:
                records, whole = self._read_segment(segment, wanted, max_bytes)
            except FileNotFoundError:
                return result, segment
            result += records
            max_bytes -= sum(map(len, records))
            if not whole:
                return result, None
            if from_seq + len(result) < end:
                return result, segment
            index += 1
        return result, None

    def _read_segment(
        self, segment: Segment, from_seq: int, max_bytes: int
    ) -> tuple[list[bytes], bool]:
        """Read one segment's records from ``from_seq``; return them and whether its end was reached."""
        seq, of_segment, offset = self.hint
        if of_segment != segment.first_seq or seq > from_seq:
            seq, offset = segment.first_seq, 0
        with self.path(segment).open("rb", buffering=0) as file:
            file.seek(offset)
            data = file.read(segment.size_bytes - offset)
        result: list[bytes] = []
        for frame in segments.frames(data, seq, offset):
            if frame.first_seq + frame.count <= from_seq:
                continue
            records = segments.records_of(frame)
            if not records:
                break
            for record in records[max(0, from_seq - frame.first_seq) :]:
                if result and max_bytes < len(record):
                    self.hint = (frame.first_seq, segment.first_seq, frame.offset)
                    return result, False
                result.append(record)
                max_bytes -= len(record)
            self.hint = (frame.first_seq + frame.count, segment.first_seq, frame.end)
        return result, True


def open_stream(key: StreamKey, directory: Path, first_seqs: Sequence[int]) -> Stream:
    """Load a stream from the segment files that start at ``first_seqs``.

    Only the last segment is scanned, and a partially written frame at its end is truncated.

    Raises:
        OSError: a file cannot be read or truncated.
    """
    stream = Stream(key, directory)
    held: list[Segment] = []
    for first in sorted(first_seqs):
        try:
            size = stream.path(Segment(first, 0)).stat().st_size
        except FileNotFoundError:  # dropped, and removed while we read
            held.clear()
            continue
        held.append(Segment(first, size))
    if not held:
        return stream
    last = held[-1]
    path = stream.path(last)
    stream.written, size = segments.scan(path, last.first_seq)
    if size < last.size_bytes:
        with path.open("r+b") as file:
            file.truncate(size)
    held[-1] = Segment(last.first_seq, size)
    stream.segments = tuple(held)
    stream.accepted = stream.written
    return stream
