"""Connects the ranks of one generation through a Gloo group that has no global state.

Each generation has its own ``RankGroup``. It uses none of c10d's globals, so the next group can be created in the same
process without any cleanup.

Any thread may call ``abort`` to end the generation for this rank. Threads that wait for the rendezvous or a collective
then get ``CollectiveBroken`` immediately, on this rank and on its peers. To achieve that, ``abort`` interrupts the
store's waits, completes the future of each running collective, and shuts down the group's sockets, which unblocks
Gloo's threads.
"""

from __future__ import annotations

import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.common.host import open_files
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends import renamed
from distroml.runtime.training.communication.backends.pending import (
    Operation,
    Pending,
    PendingMessages,
    Waiters,
)
from distroml.runtime.training.communication.backends.sockets import (
    open_sockets,
    reading_ended,
    shut_down,
)
from distroml.runtime.training.communication.collectives import Group, Messages, Request, Route
from distroml.runtime.training.communication.rendezvous import CollectiveBroken, RendezvousStore
from distroml.runtime.training.communication.stopwatch import paused
from distroml.runtime.training.communication.threads import GroupThreads
from distroml.runtime.training.communication.traffic import Traffic

COLLECTIVE_TIMEOUT_S = 600.0
"""The timeout of a collective. It is a backstop: agents end a generation much earlier if a rank is lost or stalls."""
SLOWEST_TIMEOUT_S = 7 * 24 * 3600.0
"""The timeout of ``wait_for_slowest``, for ranks that take many steps between synchronizations."""
DRAIN_TIMEOUT_S = 10.0
"""How long a GPU may take to finish the queued collectives of an aborted generation."""
DEVICE_POLL_S = 0.0001
GLOO_THREADS = 2
OPEN_FILES_PER_RANK = 4
"""File descriptors per rank: its socket, that of a generation still closing, and two for the job's own files."""
GROUP_NAME = "distroml"


class RankGroup(Group):
    """The ranks of one generation and the collectives among them.

    A world of one rank has no sockets and no threads; all collectives are then local.
    """

    def __init__(
        self,
        generation: int,
        rank: int,
        world_size: int,
        host: str,
        publish: Callable[[str, bytes], None],
    ) -> None:
        self.generation, self.rank, self.world_size = generation, rank, world_size
        self.store = RendezvousStore(generation, publish)
        self.broken: str | None = None
        """The reason why the group was aborted, such as its first failed collective, or None while it works."""
        self.broken_at: float | None = None
        """The Unix time of the abort, in seconds."""
        self.is_closed = False
        self.traffic = Traffic()
        self.sent_to = [0] * world_size
        """The payload bytes that this rank has sent to each rank, over any transport."""
        self.device_group: Group | None = None
        """The group for GPU tensors among the same ranks, once it is connected."""
        self.on_abort: Callable[[str], None] = lambda reason: None
        """A callback that ``abort`` calls once with the reason, in the aborting thread."""
        self.host = host
        self.patience_s = 0.0
        """Extra time added to the timeouts, for data waits and a job's own hang limit. Set it before ``open``."""
        self.threads = GroupThreads()
        self._handle: c10d.ProcessGroup | None = None
        self._lock = threading.RLock()
        self._pending: set[Operation] = set()
        self._waiters = Waiters(self.threads)
        self._waits_s: list[float] = []
        """The monotonic start time of each wait in progress, in any thread."""
        self._abort_callbacks: list[Callable[[], None]] = []
        """The abort callbacks registered with ``accompany``."""
        self._before: frozenset[str] | None = None
        self._sockets: frozenset[str] | None = None
        self._built = threading.Event()
        self._build_error: BaseException | None = None

    @property
    def timeout_s(self) -> float:
        """The time that a collective waits for the other ranks."""
        return COLLECTIVE_TIMEOUT_S + self.patience_s

    # --- life --------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Exchange addresses with the other ranks, and connect to each of them.

        Raises:
            CollectiveBroken: a rank did not join in time or disconnected, or the group was aborted.
        """
        self.check()
        if self.world_size == 1:
            return
        open_files.raise_limit_to(OPEN_FILES_PER_RANK * self.world_size)
        self.store.patience_s = self.patience_s
        with self._lock:
            self._before = frozenset(open_sockets())
        self.threads.stop_at_exit(self._stop_threads)
        # In a thread of its own: the constructor cannot be interrupted, only abandoned.
        self.threads.start(self._build, "group-build")
        with self.waiting():
            self._built.wait()
        with self._lock:
            self.check()
            if self._build_error is not None:
                raise self.break_off("rendezvous", str(self._build_error))
            self._sockets = frozenset(open_sockets()) - self._before

    def _build(self) -> None:
        try:
            options = torch_compat.gloo_options(self.host, self.timeout_s, GLOO_THREADS)
            backend = c10d.ProcessGroupGloo(self.store, self.rank, self.world_size, options)
            handle = c10d.ProcessGroup(self.store, self.rank, self.world_size)
            torch_compat.set_backend(
                handle, torch.device("cpu"), c10d.ProcessGroup.BackendType.GLOO, backend
            )
            torch_compat.set_group_name(handle, GROUP_NAME)
            self.threads.start(_Reaper(handle, backend, self._waiters).run, "group-reaper")
            with self._lock:
                if self.broken is None:
                    self._handle = handle
        except BaseException as error:
            self._build_error = error
        finally:
            self._built.set()

    def check(self) -> None:
        """Raise ``CollectiveBroken`` if the generation is over for this rank. Call it before
        anything irreversible."""
        if self.broken is not None:
            raise CollectiveBroken(self.broken)

    def accompany(self, abort: Callable[[], None]) -> None:
        """Register a callback to run in its own thread when the group is aborted. If it already was, call it now."""
        with self._lock:
            if self.broken is None:
                self._abort_callbacks.append(abort)
                return
        abort()

    def abort(self, reason: str) -> None:
        """End the generation for this rank; may be called from any thread, any number of times."""
        with self._lock:
            if self.broken is not None:
                return
            self.broken, self.broken_at = reason, host_time()
            self.store.abort()
            self._waiters.close()
            self._built.set()
            pending, self._pending = self._pending, set()
            companions, self._abort_callbacks = self._abort_callbacks, []
            if self._before is not None:
                shut_down(self._sockets, but_for=self._before)
        for operation in pending:
            operation.release(reason)
        for callback in companions:  # they may take a while
            threading.Thread(target=callback, name="group-abort", daemon=True).start()
        self.on_abort(reason)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark this rank as waiting for others, so that it is not blamed for a hang."""
        since_s = time.monotonic()
        self._waits_s.append(since_s)
        try:
            with paused():
                yield
        finally:
            self._waits_s.remove(since_s)

    def wait_for(self, queued: torch.Event | torch.Stream | None) -> None:
        """Block until the queued GPU work has finished, and raise ``CollectiveBroken`` on a timeout or an abort.

        This does not count as ``waiting``, since this rank's own device may be the one that hangs. ``DeviceGroup``
        distinguishes the two cases.
        """
        if queued is not None:
            event = queued.record_event() if isinstance(queued, torch.Stream) else queued
            ends_s = time.monotonic() + self.timeout_s
            while not event.query():
                now_s = time.monotonic()
                if self.broken is not None:  # an aborted kernel still writes to its output
                    ends_s = min(ends_s, now_s + DRAIN_TIMEOUT_S)
                if now_s >= ends_s:
                    raise self.break_off("work on the GPU", f"no end within {self.timeout_s:g} s")
                time.sleep(DEVICE_POLL_S)
        self.check()

    def confirm(self) -> None:
        """Wait until ``wait_for`` has succeeded on all ranks. Every rank calls this before an update.

        An aborted kernel skips its copies but still signals its partners to continue (NCCL's ``prims_simple.h``). So
        one rank's abort can complete another rank's exchange with garbage before that rank knows of any failure.
        """
        if self.device_group is not None:
            self.barrier()

    def confirm_with(self, others: Sequence[int]) -> None:
        sends = [(torch.zeros(1, device="cpu"), rank) for rank in others]
        receives = [(torch.empty_like(token), rank) for token, rank in sends]
        self.sub(self.ranks, "confirmations").transfer(sends, receives)

    @property
    def blocked_since_s(self) -> float | None:
        """The monotonic time at which this rank started waiting for others, or None if it is not waiting."""
        return min(self._waits_s, default=None)

    def on(self, device: torch.device) -> Group:
        if device.type == "cpu" or self.world_size == 1:
            return self
        if self.device_group is None:
            self.check()
            raise RuntimeError(f"the ranks are not connected for tensors on {device}")
        return self.device_group

    @property
    def duplex(self) -> Group:
        """A subgroup of all ranks whose collectives send and receive at the same time.

        Gloo's all_to_all sends before it announces that it is ready to receive. That notice queues behind the data, so
        the two directions take turns. A subgroup's collectives use ``post``, which posts the receives first.
        """
        return self.sub(self.ranks, "duplex")

    def close(self) -> None:
        """Abort the group and release it, without waiting for Gloo's threads."""
        self.abort(f"generation {self.generation} was left")
        self.is_closed, self.device_group = True, None
        self._handle = None
        self.threads.begin_grace()

    def _stop_threads(self) -> None:
        """Stop the group's threads as the process exits.

        Unlike ``abort``, this notifies nobody. Woken threads would continue into torch, and other ranks that failed
        before this process had exited could be blamed in its place.
        """
        with self._lock:
            sockets = self._sockets if self.broken is None else frozenset()
            self.broken = self.broken or "the process exits"
            self._pending = set()
        with reading_ended(sockets, but_for=self._before or frozenset()):
            self.store.abort()
            self._handle = None
            self.threads.join()

    def break_off(self, operation: str, error: str) -> CollectiveBroken:
        """Abort the group because ``operation`` failed, and return the exception to raise."""
        self.abort(f"{operation} of generation {self.generation} failed: {error}")
        return CollectiveBroken(self.broken)

    # --- bytes sent --------------------------------------------------------------------------------------------

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent in this generation."""
        return self.traffic.sent_bytes

    def count_sent(self, rank: int, size_bytes: int) -> None:
        if rank != self.rank:
            self.traffic.add(size_bytes)
            with self._lock:
                self.sent_to[rank] += size_bytes

    def count_parts(self, values: Tensor, sizes: Sequence[int] | None = None) -> None:
        """Record the traffic of scattering ``values``: ``sizes[rank]`` elements to each rank, or equal parts."""
        element_bytes = values.element_size()
        sizes = sizes or [values.numel() // self.world_size] * self.world_size
        for rank, size in enumerate(sizes):
            self.count_sent(rank, size * element_bytes)

    def count_ring(self, values: Tensor) -> None:
        """Record the traffic of a backend's native all-reduce, assuming a ring algorithm."""
        size = self.world_size
        self.count_sent((self.rank + 1) % size, 2 * values.nbytes * (size - 1) // size)

    # --- collectives under way (see Pending) -------------------------------------------------------------------

    def enter(self, pending: Operation) -> None:
        """Register an operation so that an abort releases it. If the group is already aborted, release it now."""
        with self._lock:
            if self.broken is None:
                self._pending.add(pending)
                return
        pending.release(self.broken)

    def leave(self, pending: Operation, error: str | None) -> None:
        """Release a finished operation, unless an abort already has. Called from a background thread."""
        with self._lock:
            if pending not in self._pending:
                return
            self._pending.discard(pending)
        pending.release(error)

    def _start(self, operation: str, output: Tensor, begin: Callable[[], c10d.Work]) -> Pending:
        self.check()
        try:
            work = begin()
        except RuntimeError as error:
            raise self.break_off(operation, str(error)) from error
        return Pending(self, operation, output).begin(work)

    @property
    def _group(self) -> c10d.ProcessGroup:
        handle = self._handle
        if handle is None:
            self.check()
            raise RuntimeError("the process group is not open (or the world has one rank)")
        return handle

    # --- collectives -------------------------------------------------------------------------------------------

    def post(self, sends: Messages, receives: Messages, route: Route) -> Request:
        self.check()
        works: list[c10d.Work] = []
        try:
            for values, rank in receives:  # post receives first; see ``duplex``
                works.append(self._group.recv([values], rank, route.number))
            for values, rank in sends:
                works.append(self._group.send([values], rank, route.number))
                self.count_sent(rank, values.nbytes)
        except RuntimeError as error:
            raise self.break_off("a message", str(error)) from error
        return PendingMessages(self, works, self._waiters)

    def all_gather_async(self, values: Tensor) -> Pending:
        """Start gathering ``values`` (contiguous, same shape and dtype on each rank) into [world_size, *shape]."""
        if self.world_size == 1:
            self.check()
            return Pending(self, "all_gather", values.unsqueeze(0))
        copies = values.expand(self.world_size, *values.shape).contiguous()
        output = torch.empty_like(copies)
        return self._exchange("all_gather", output, copies)

    def all_gather(self, values: Tensor) -> Tensor:
        """Gather ``values`` from all ranks into a tensor [world_size, *values.shape], in rank order."""
        return self.all_gather_async(values).wait()

    def all_gather_into(self, output: Tensor, copies: Tensor) -> None:
        """Gather into ``output`` by sending one row of ``copies`` directly to each rank.

        This takes one hop. Gloo's own all_gather passes data around a ring, and allocates memory on every call.
        """
        self._exchange("all_gather", output, copies).wait()

    def broadcast(self, values: Tensor, source: int) -> None:
        """Overwrite ``values`` (contiguous) on each rank with those of rank ``source``."""
        if self.world_size > 1:
            if source == self.rank:
                self.count_parts(values, [values.numel()] * self.world_size)
            self._start("broadcast", values, lambda: self._group.broadcast(values, source)).wait()

    def all_reduce(self, values: Tensor) -> None:
        """Sum ``values`` in place, in Gloo's own order."""
        if self.world_size > 1:
            self.count_ring(values)
            self._start("all_reduce", values, lambda: self._group.allreduce([values])).wait()

    def wait_for_slowest(self) -> None:
        """Wait at a barrier whose timeout allows ranks to arrive hours apart."""
        if self.world_size > 1:
            options = c10d.AllToAllOptions()
            options.timeout = timedelta(seconds=SLOWEST_TIMEOUT_S)
            received, sent = torch.zeros(2, self.world_size, device="cpu")
            self._start(
                "barrier",
                received,
                lambda: renamed.all_to_all_single(self._group, received, sent, [], [], options),
            ).wait()

    def all_to_all(
        self, output: Tensor, values: Tensor, received: list[int], sent: list[int]
    ) -> None:
        self._exchange("all_to_all", output, values, received, sent).wait()

    def _exchange(
        self,
        operation: str,
        output: Tensor,
        values: Tensor,
        received: list[int] | None = None,
        sent: list[int] | None = None,
    ) -> Pending:
        """Start sending a part of ``values`` to each rank; without sizes all parts are equal."""
        into, out = output.view(-1), values.view(-1)
        if self.world_size == 1:
            self.check()
            into.copy_(out)
            return Pending(self, operation, output)
        self.count_parts(values, sent)
        return self._start(
            operation,
            output,
            lambda: renamed.all_to_all_single(self._group, into, out, received or [], sent or []),
        )


class _Reaper:
    """Runs a Gloo backend's destructor in a background thread, once its process group is dropped.

    The destructor joins Gloo's threads, and a thread whose message was interrupted blocks until its timeout.
    """

    def __init__(
        self, handle: c10d.ProcessGroup, backend: c10d.ProcessGroupGloo, waiters: Waiters
    ) -> None:
        self._backend, self._waiters = backend, waiters
        self._dropped: queue.SimpleQueue[object] = queue.SimpleQueue()
        # Not ``weakref.finalize``, which calls nothing after the exit handlers.
        self._handle = weakref.ref(handle, self._dropped.put)

    def run(self) -> None:
        self._dropped.get()
        self._waiters.close()  # the group may have been dropped without an abort
        del self._backend
