"""Writes pending history records to disk in a background thread, one batch at a time.

A batch is taken from the dirty streams in the event loop, written by the thread, and committed in
the event loop, so streams change in one thread only and a disk that stalls never stalls the node.
The same thread removes obsolete files after the batch; metric segments only once their outline is
saved.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from distroml.common.wakeups import aligned_s
from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.storage.downsampling import fold
from distroml.runtime.history.storage.segments import write_at
from distroml.runtime.history.storage.streams import Stream, StreamWrite

log = logging.getLogger(__name__)

RETRY_S = 1.0
"""The pause before retrying a failed disk write."""
IDLE_FLUSH_FACTOR = 12
"""The write interval, as a multiple of ``flush_s``, for records that no reader is waiting for.

A larger batch costs about as much to write as a small one.
"""
EAGER_S = 1.0
"""How long after ``expect_readers`` all records are written within ``flush_s``."""


class _Removal(NamedTuple):
    """Files or directories to delete, optionally after saving a downsampled summary of their metrics."""

    paths: tuple[Path, ...]
    outline: Path | None = None
    """The summary file into which the metrics in ``paths`` are merged first, if any."""
    peer_outline: tuple[bytes, ...] = ()
    """Summary records from another node, which are merged into the summary file too."""


class Writeback:
    """Writes dirty streams and removes the files scheduled for removal.

    Args:
        committed: called in the event loop with what has just become readable.
        segment_bytes: size at which a stream rolls over to a new file.
        flush_s: how long a record may wait for a write to start.
    """

    def __init__(
        self, committed: Callable[[list[StreamWrite]], None], *, segment_bytes: int, flush_s: float
    ) -> None:
        self.pending_bytes = 0
        """Bytes accepted but not yet written, across all live streams."""
        self._committed = committed
        self._segment_bytes = segment_bytes
        self._flush_s = flush_s
        self._dirty: dict[StreamKey, Stream] = {}
        self._failing: set[StreamKey] = set()
        self._removals: list[_Removal] = []
        self._due = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._eager_until_s = 0.0
        self._is_collecting = False
        """Whether the next write may be more than ``flush_s`` away."""
        self._written_s = 0.0
        """When the last write began, by the loop's clock."""
        self._idle = asyncio.Event()
        self._idle.set()
        self._thread: ThreadPoolExecutor | None = None
        self._task: asyncio.Task[None] | None = None

    def mark(self, stream: Stream, *, is_awaited: bool = True) -> None:
        """Schedule a write of the stream's pending data. Unless a reader awaits it, the write may be delayed longer."""
        if stream.dirty:
            self._dirty[stream.key] = stream
            self._wake(is_awaited=is_awaited)

    def schedule_removal(self, paths: Iterable[Path]) -> None:
        """Schedule the removal of files or directories."""
        if gone := tuple(paths):
            self._removals.append(_Removal(gone))
            self._wake()

    def outline(self, path: Path, gone: Iterable[Path], peer_outline: Iterable[bytes] = ()) -> None:
        """Schedule merging the segments ``gone`` into the downsampled summary at ``path``, and then deleting them."""
        self._removals.append(_Removal(tuple(gone), path, tuple(peer_outline)))
        self._wake()

    def forget(self, stream: Stream) -> None:
        """Discard a stream's pending records, and ignore the result of any write in flight."""
        stream.dead = True
        self.pending_bytes -= stream.pending_bytes
        if self._dirty.get(stream.key) is stream:
            del self._dirty[stream.key]

    def start(self) -> None:
        """Write in the background from now on."""
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="history")
        self._task = asyncio.create_task(self._run(), name="history-writeback")
        if self._dirty or self._removals:
            self._wake()

    async def close(self) -> None:
        """Stop the background task, then write what is pending."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
            self._task = None
        self._cancel_timer()
        if self._thread is not None:
            await asyncio.to_thread(self._thread.shutdown)
            self._thread = None
        self.flush()

    def hurry(self) -> None:
        """Start writing pending records now, without waiting for more."""
        self.expect_readers()
        if self._dirty:
            self._due.set()

    def expect_readers(self) -> None:
        """Start any delayed write now, and write new records within ``flush_s`` for the next ``EAGER_S``."""
        self._eager_until_s = time.monotonic() + EAGER_S
        if self._dirty and self._is_collecting:
            self._due.set()

    async def settled(self) -> None:
        """Return once all writes and removals accepted so far are done."""
        await self._idle.wait()

    def flush(self) -> None:
        """Write all that is pending, now and in this thread.

        Raises:
            RuntimeError: the background task is running.
        """
        if self._task is not None:
            raise RuntimeError("flush() is for a store whose background task is not running")
        batch = self._take()
        self._commit(batch, _write(batch, self._take_removals()))
        _write([], self._take_removals())
        self._set_idle_if_done()

    def _wake(self, *, is_awaited: bool = True) -> None:
        self._idle.clear()
        if self._task is None:
            return
        loop = self._task.get_loop()
        now_s, wait_s = loop.time(), self._flush_s
        if not is_awaited and time.monotonic() >= self._eager_until_s:
            if self._timer is not None:
                return
            self._is_collecting, written_s = True, self._written_s
            wait_s = max(
                wait_s, written_s + aligned_s(IDLE_FLUSH_FACTOR * wait_s, written_s) - now_s
            )
        if self._timer is None or now_s + wait_s < self._timer.when():
            self._cancel_timer()
            self._timer = loop.call_at(now_s + wait_s, self._due.set)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_idle_if_done(self) -> None:
        if not self._dirty and not self._removals:
            self._idle.set()

    async def _run(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            self._cancel_timer()
            batch, removals = self._take(), self._take_removals()
            loop = asyncio.get_running_loop()
            self._written_s, self._is_collecting = loop.time(), False
            write = loop.run_in_executor(self._thread, _write, batch, removals)
            try:
                failed = await asyncio.shield(write)
            except asyncio.CancelledError:
                # The thread cannot be cancelled, and close() must know what it wrote.
                self._commit(batch, await write)
                raise
            self._commit(batch, failed)
            self._set_idle_if_done()
            if failed:
                await asyncio.sleep(RETRY_S)

    def _take(self) -> list[StreamWrite]:
        dirty, self._dirty = self._dirty, {}
        return [stream.take(self._segment_bytes) for stream in dirty.values()]

    def _take_removals(self) -> list[_Removal]:
        removals, self._removals = self._removals, []
        return removals

    def _commit(self, batch: list[StreamWrite], failed: dict[StreamKey, OSError]) -> None:
        done: list[StreamWrite] = []
        for write in batch:
            stream = write.stream
            error = failed.get(stream.key)
            if stream.dead or error is None:
                self.pending_bytes -= sum(map(len, write.records))
            if stream.dead:
                continue
            if error is not None:
                if stream.key not in self._failing:  # the node's log may be on the same disk
                    log.error("history: cannot write %s: %s; trying again", stream.key, error)
                stream.abort(write)
                with contextlib.suppress(OSError):
                    stream.directory.mkdir(parents=True, exist_ok=True)
            else:
                stream.commit(write)
                done.append(write)
            # Records that arrived during the write have set their own timer.
            self.mark(stream, is_awaited=error is not None)
        self._failing = set(failed)
        self._committed(done)


def _write(batch: list[StreamWrite], removals: list[_Removal]) -> dict[StreamKey, OSError]:
    """Perform file writes and removals, and return the errors by stream. Runs in the writer thread."""
    failed: dict[StreamKey, OSError] = {}
    for write in batch:
        try:
            for path, offset, data in write.writes:
                write_at(path, offset, data)
        except OSError as error:
            failed[write.stream.key] = error
    for removal in removals:
        _remove(removal)
    return failed


def _remove(removal: _Removal) -> None:
    if removal.outline is not None:
        try:
            fold(removal.outline, removal.paths, removal.peer_outline)
        except FileNotFoundError:  # the job was removed meanwhile
            return
        except OSError as error:  # on a full disk, freeing space matters more
            log.error("history: cannot write %s: %s", removal.outline, error)
    for path in removal.paths:
        # a file that stays is found again when the job is next opened or removed
        with contextlib.suppress(OSError):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
