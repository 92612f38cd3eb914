"""A worker's side of a checkpoint: hash, write and fsync this rank's shard while training continues.

The step loop only copies the shard's tensors into the writer's host buffer, which is allocated once (touching
fresh memory costs more than the copy). One shard is in flight at a time. All that follows is done by threads of lower
priority than the step loop's. A shard that cannot be written after some attempts is abandoned; training never stops for it.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from msgspec import UNSET, Struct

from distroml.common.backoff import Backoff
from distroml.errors import StoreError
from distroml.model.reports import DataCursor, ShardFact
from distroml.runtime.checkpoint.assembly import Assembly, Base
from distroml.runtime.checkpoint.format.manifest import checkpoint_directory, file_names
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.shard_check import is_shard
from distroml.runtime.checkpoint.format.shard_file import (
    FORMAT,
    SHARDED_FORMAT,
    Codec,
    ShardNote,
    TensorBytes,
)
from distroml.runtime.checkpoint.host_memory import allocate, touch
from distroml.runtime.storage.stores.interface import CheckpointStore, StagingStore, exists
from distroml.runtime.storage.thread_priority import give_way

MAX_ATTEMPTS = 5
RETRY = Backoff(first_s=0.2, limit_s=5.0)
SMALL_BYTES = 1024 * 1024
"""Size below which a shard is written without a low-priority thread pool, whose startup would take longer."""
WRITE_THREADS = 2
"""Threads per shard. Hashing and the page cache each need about half a core to saturate a fast disk."""


class ShardIdentity(Struct, frozen=True, kw_only=True):
    """The job, run, generation and rank that a shard belongs to."""

    job_id: str
    run_id: str
    generation: int
    rank: int
    world_size: int
    strategy: str
    backend: str


class ShardWriter:
    """A background writer of one process's checkpoint shards, one at a time.

    Args:
        on_durable: called in the writing thread when a shard is fsynced under its final name.
        on_abandoned: called in the writing thread with (identity, step, reason) when a shard could not be written.
        wait_s: sleeps for the given seconds between attempts.
        base: called in the writing thread with (identity, step); returns the tensors of an earlier checkpoint that the
            shard may refer to. If None, every shard is self-contained.
        scattered: whether the store is a separate directory on each node; see ``file_names``.
    """

    def __init__(
        self,
        store: CheckpointStore,
        on_durable: Callable[[ShardIdentity, ShardFact], None],
        on_abandoned: Callable[[ShardIdentity, int, str], None],
        wait_s: Callable[[float], Any] | None = None,
        *,
        codec: Codec = "none",
        base: Callable[[ShardIdentity, int], Base] | None = None,
        scattered: bool = False,
    ) -> None:
        self._store = store
        self._on_durable, self._on_abandoned = on_durable, on_abandoned
        self._wait_s = wait_s or threading.Event().wait
        self._codec: Codec = codec
        self._base = base
        self._scattered = scattered
        self._buffer = memoryview(b"")
        self._thread: threading.Thread | None = None
        self._toucher: threading.Thread | None = None
        self._enough = threading.Event()
        """An event that stops the pre-faulting thread when the buffer is needed."""
        self.durable: tuple[int, int] | None = None
        """Generation and step of the newest shard that is durable."""
        self.store_problem = ""
        """The store's error message, if a store failure caused the last abandoned shard."""

    @property
    def busy(self) -> bool:
        """Whether a shard is being written, during which the buffer must not be modified."""
        return self._thread is not None and self._thread.is_alive()

    def buffer(self, size_bytes: int) -> memoryview:
        """Return ``size_bytes`` of the host buffer for the next ``write``. Must not be called while ``busy``."""
        if self._toucher is not None:
            self._enough.set()
            self._toucher.join()
            self._toucher = None
        if len(self._buffer) < size_bytes:
            self._buffer = memoryview(b"")  # free the old buffer before allocating a larger one
            self._buffer = allocate(size_bytes)
        return self._buffer[:size_bytes]

    def drop_buffer(self) -> None:
        """Release the buffer. A shard in flight holds on to it until the write finishes."""
        self._buffer = memoryview(b"")

    def make_room(self, size_bytes: int) -> None:
        """Allocate and pre-fault ``buffer`` in the background, so that its first use costs no more
        than the later ones."""
        if self.busy or len(self._buffer) >= size_bytes:
            return
        buffer = self.buffer(size_bytes)
        self._enough.clear()
        self._toucher = threading.Thread(
            target=self._touch, args=(buffer,), name="shard-buffer", daemon=True
        )
        self._toucher.start()

    def _touch(self, buffer: memoryview) -> None:
        give_way()
        touch(buffer, self._enough.is_set)

    def write(
        self,
        identity: ShardIdentity,
        step: int,
        cursor: DataCursor,
        tensors: Sequence[TensorBytes],
        values: dict[str, Any] | None,
        regions: dict[str, Region] | None = None,
        is_finite: Callable[[TensorBytes], bool] | None = None,
        after_reading: Callable[[], None] = lambda: None,
    ) -> None:
        """Start writing the shard of ``step`` in the background.

        Args:
            tensors: copies of the state's tensors, which the writer owns until the shard is durable.
            regions: the region of each tensor that is part of a larger one; None if the state is fully replicated.
            is_finite: called with each of ``tensors`` in the writing thread, for ``ShardFact.finite``.
            after_reading: see ``Assembly``.
        """
        note = ShardNote(
            format=FORMAT if regions is None else SHARDED_FORMAT,
            job_id=identity.job_id,
            run_id=identity.run_id,
            step=step,
            cursor=cursor,
            rank=identity.rank,
            world_size=identity.world_size,
            strategy=identity.strategy,
            backend=identity.backend,
            digests={},
            values=values,
            regions=UNSET if regions is None else regions,
        )
        run = partial(self._run, identity, note, tensors, is_finite, after_reading)
        self._thread = threading.Thread(target=run, name="shard-write", daemon=True)
        self._thread.start()

    def wait(self) -> None:
        """Block until the shard in flight is durable or abandoned."""
        if self._thread is not None:
            self._thread.join()

    def _run(
        self,
        identity: ShardIdentity,
        note: ShardNote,
        tensors: Sequence[TensorBytes],
        is_finite: Callable[[TensorBytes], bool] | None,
        after_reading: Callable[[], None],
    ) -> None:
        def check(tensor: TensorBytes) -> bool:
            passed = is_finite is None or is_finite(tensor)
            after_reading()
            return passed

        step, cursor = note.step, note.cursor
        try:
            base = self._base(identity, step) if self._base else None
            with _threads(sum(tensor.size_bytes for tensor in tensors)) as threads:
                # Check before assembling, because compression overwrites the bytes.
                finite = all(list(threads.map(check, tensors))) if is_finite else None
                shard = Assembly(
                    note,
                    tensors,
                    threads,
                    base=base,
                    codec=self._codec,
                    after_reading=after_reading,
                )
                file = self._store_shard(identity, step, shard)
            fact = ShardFact(
                step=step,
                cursor=cursor,
                rank=identity.rank,
                file=file,
                size_bytes=shard.size_bytes,
                sha256=shard.header_sha256(),
                finite=finite,
            )
        except Exception as error:
            self.store_problem = error.detail if isinstance(error, StoreError) else ""
            self._on_abandoned(identity, step, f"rank {identity.rank}: {error}")
            return
        self.durable = (identity.generation, step)
        self._on_durable(identity, fact)

    def _store_shard(self, identity: ShardIdentity, step: int, shard: Assembly) -> str:
        # All attempts share the name, since an earlier one may have made the file.
        unique_name = _unique_shard_name(identity.rank)
        for attempt in range(1, MAX_ATTEMPTS + 1):
            try:
                return self._put(identity, step, shard, unique_name)
            except StoreError as error:
                if attempt == MAX_ATTEMPTS:
                    raise StoreError(
                        f"{error.detail} Given up after {attempt} attempts."
                    ) from error
                self._wait_s(RETRY.pause_s(attempt))
        raise AssertionError("unreachable")

    def _put(self, identity: ShardIdentity, step: int, shard: Assembly, unique_name: str) -> str:
        """Store the shard durably, or reuse an identical existing file, and return the file name."""
        directory = checkpoint_directory(identity.job_id, identity.run_id, step)
        plain = f"worker_{identity.rank}.safetensors"
        # Another generation may have died while writing other bytes under the plain name.
        names = file_names(plain, identity.generation, scattered=self._scattered)
        if isinstance(self._store, StagingStore) and not self._store.guards_names(shard.size_bytes):
            plain, names = unique_name, (unique_name,)
        for file in dict.fromkeys((plain, *names)):
            path = f"{directory}/{file}"
            if not exists(self._store, path):
                if file not in names:
                    continue  # the name may be taken on another node
                if self._create(path, shard):
                    return file
            shard.hash()
            if is_shard(self._store, path, shard.header()):
                return file
        raise StoreError(f"{directory}/{file} exists with different contents.")

    def _create(self, path: str, shard: Assembly) -> bool:
        """Create the file; False if it already exists."""
        if not isinstance(self._store, StagingStore):
            shard.hash()
            return self._store.put_if_absent(path, shard.parts()).created
        with self._store.stage(path, shard.size_bytes) as staged:
            shard.write(staged.write)
            staged.sync()
            return staged.publish()


def _unique_shard_name(rank: int) -> str:
    """Return a random shard name, for stores that cannot stop two writers from using the same name.

    It looks like a generation's name, so every version can read it, but no real generation has so
    high a number.
    """
    return f"worker_{rank}.g{secrets.randbelow(9 * 10**11) + 10**11}.safetensors"


class _InlineExecutor(Executor):
    """An executor that runs each call synchronously in the submitting thread."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


def _threads(size_bytes: int) -> Executor:
    """Return an inline executor for a small shard, or a low-priority thread pool for a large one."""
    if size_bytes < SMALL_BYTES:
        return _InlineExecutor()
    return ThreadPoolExecutor(WRITE_THREADS, "shard-write", initializer=give_way)
