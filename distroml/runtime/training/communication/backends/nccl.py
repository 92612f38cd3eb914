"""Connects the GPUs of one generation through NCCL, for tensors in device memory.

Everything else (rank statuses, step notes, state transfers) goes through the ``RankGroup`` and host memory. The device
group is opened and aborted together with it. Collectives of gradients and weights are queued on the current stream and
return immediately; all others block until they are done.

A collective whose partner died, or whose link failed, never finishes by itself. ``ncclCommAbort`` ends it, with garbage
in its output, so ``wait_for`` and ``confirm`` must precede anything irreversible. The host can block behind such a
collective anywhere, even in the user's ``loss.item()``, so a background thread watches for errors.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.link import end_process
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends import renamed
from distroml.runtime.training.communication.backends.gloo import DRAIN_TIMEOUT_S, RankGroup
from distroml.runtime.training.communication.collectives import (
    TAGS,
    Group,
    Messages,
    Request,
    Route,
)
from distroml.runtime.training.communication.device import CPU, vendor
from distroml.runtime.training.communication.stopwatch import paused
from distroml.runtime.training.communication.threads import inside_torch, use_device

PREFIX = "nccl"
"""The prefix of NCCL's keys in the generation's rendezvous store."""
WATCH_S = 0.05
"""The interval of polling for errors: half that of torch's NCCL watchdog."""
DRAIN_POLL_S = 0.001
LATE_S = 0.25
"""The time after launch from which a running exchange counts as waiting for another rank."""
MAX_UNDER_WAY = 64
"""The maximum number of exchanges by which the host may run ahead of its GPU.

This keeps the GPU busy and, with the events and sums, stays below the roughly 1,024 launches that CUDA queues. Torch
records events with the GIL held, so a full queue would block the abort too.
"""
CALL_TIMEOUT_S = 1.0
"""How long an abort waits for a running NCCL call before it frees the communicator."""

_configuring = threading.Lock()
"""Held while the environment has the variables for a new backend. An abandoned thread may still be making one."""


class _Exchange(NamedTuple):
    number: int
    launched_s: float
    began: torch.Event
    ended: torch.Event


@dataclass
class _Request:
    finish: Callable[[], None] | None

    def wait(self) -> None:
        if self.finish is not None:
            self.finish()
            self.finish = None


class DeviceGroup(Group):
    """The group that exchanges GPU tensors among the ranks of ``group``, of which there must be at least two.

    Args:
        on_stuck: a callback that exits this process, given the reason. It is called from a background thread if the GPU
            is still blocked after an abort.
    """

    def __init__(
        self, group: RankGroup, device: torch.device, on_stuck: Callable[[str], None] = end_process
    ) -> None:
        self._group, self._device, self._on_stuck = group, device, on_stuck
        self.rank, self.world_size, self.host = group.rank, group.world_size, group.host
        self.locations = group.locations
        self._handle: c10d.ProcessGroup | None = None
        self._calling = threading.Lock()
        self._under_way: deque[_Exchange] = deque(maxlen=MAX_UNDER_WAY)
        self.launches = 0
        """The number of calls into NCCL so far."""
        self.pending: tuple[int, bool] | None = None
        """The number of the oldest call that is late, and whether the GPU has started it."""
        self._next_input: torch.Event | None = None
        self._connected = {group.rank}
        self._is_watched = self._is_open = False
        self._over, self._drained = threading.Event(), threading.Event()
        use_device(device)

    def open(self, peers: Iterable[int] | None = None) -> None:
        """Connect to the GPUs of ``peers``, by default of all ranks. Each of them must name this rank too.

        A further call adds peers. Every connection takes GPU memory, so a large group should name only those it needs.

        Raises:
            CollectiveBroken: a rank did not join in time or disconnected, or the group was aborted.
            InvalidSpec: torch has no collective library for this vendor's GPUs.
        """
        torch_compat.require(torch_compat.Part.GPUS)
        ranks = sorted({*(self.ranks if peers is None else peers)} - self._connected)
        built = threading.Event()
        refusals: list[InvalidSpec] = []

        def build() -> None:
            try:
                self._build(ranks)
            except InvalidSpec as error:
                refusals.append(error)
            except Exception as error:
                self._group.break_off("connecting GPUs", str(error))
            finally:
                built.set()

        self._group.accompany(built.set)
        self._group.accompany(self._over.set)
        # In a thread that can be abandoned: while torch waits for a connection, it holds the lock that an abort needs.
        self._group.threads.start(build, "nccl-build")
        with self._group.waiting():
            built.wait()
        if refusals:
            raise refusals[0]
        self._group.check()
        self._is_open, self._group.device_group = True, self

    def _build(self, ranks: list[int]) -> None:
        if not self._is_watched:
            self._handle = connect(self._group, self._device)
            threading.Thread(target=self._watch, name="nccl-watch", daemon=True).start()
            self._is_watched = True
        elif not ranks:
            return
        elif self._device != CPU:
            torch.accelerator.set_device_index(self._device)
        # Two ranks connect at their first message, which would block the training thread if one of them had died.
        sent, received = torch.zeros(2, self.world_size, 1, device=self._device)
        sends, receives = ([(rows[rank], rank) for rank in ranks] for rows in (sent, received))
        self._put_messages("connecting GPUs", sends, receives)
        self._finish()
        self._connected.update(ranks)

    @contextmanager
    def expecting(self, ready: torch.Event) -> Iterator[None]:
        """Count the next call as ``pending`` during the block. The GPU has come to it once it has passed ``ready``."""
        self._next_input = ready
        try:
            yield
        finally:
            self._next_input = None

    def close(self) -> None:
        """Free the communicator while the generation goes on. All ranks must have finished their last exchange."""
        self._group.device_group = None
        self._over.set()
        self.drain()

    def drain(self) -> None:
        """Wait, after the group was closed, until the GPU is ready for another generation."""
        if self._is_watched:
            self._drained.wait()

    # --- watching and aborting ---------------------------------------------------------------------------------

    def _watch(self) -> None:
        try:
            if self._device != CPU:
                torch.accelerator.set_device_index(self._device)
            self._watch_until_over()
        except RuntimeError as error:
            self._group.break_off("watching the GPU", str(error))
        try:
            with inside_torch():
                self._abort()
        finally:
            # Free the events here. Any thread may drop this object, also one whose device is still 0.
            self._under_way = deque(maxlen=MAX_UNDER_WAY)
            self._drained.set()

    def _watch_until_over(self) -> None:
        with ExitStack() as waiting:
            awaited = None
            while not self._over.wait(WATCH_S):
                with inside_torch():
                    if error := self._error():
                        self._group.break_off("the link between the GPUs", error)
                    late = self._late_exchange()
                if late is not awaited:
                    waiting.close()
                    if (awaited := late) is not None:
                        waiting.enter_context(self.waiting())

    def _error(self) -> str:
        kind = torch_compat.error_of(self._line, self._device)
        return kind and f"{kind}; the log of rank {self.rank} has the details"

    def _late_exchange(self) -> _Exchange | None:
        """Return the exchange in which the GPU is waiting for other ranks, if any, and update ``pending``.

        An exchange that has not started does not count, since it waits for this rank's own kernels.
        """
        for exchange in self._under_way.copy():
            if time.monotonic() - exchange.launched_s < LATE_S:
                break
            if not exchange.ended.query():
                self.pending = exchange.number, (has_started := exchange.began.query())
                return exchange if has_started else None
        ready = self._next_input
        self.pending = None if ready is None else (self.launches + 1, ready.query())
        return None

    def _abort(self) -> None:
        """Abort the backend and wait for queued exchanges to finish; call ``on_stuck`` if they do not.

        Some backends cannot abort, and NCCL's abort has been seen to hang. Only exiting the process helps then.
        """
        aborting = self._group.threads.start(self._abort_backend, "nccl-abort")
        ends_s = time.monotonic() + DRAIN_TIMEOUT_S
        if self._is_open:  # the next communicator needs its memory
            aborting.join(DRAIN_TIMEOUT_S)
        with suppress(RuntimeError):  # a broken GPU is reported by the thread that trains
            while not all(exchange.ended.query() for exchange in self._under_way.copy()):
                if time.monotonic() >= ends_s:
                    self._on_stuck(
                        f"the GPU did not end its exchanges within {DRAIN_TIMEOUT_S:g} s of their abort, "
                        f"so this worker is replaced ({self._group.broken})"
                    )
                    return
                time.sleep(DRAIN_POLL_S)

    def _abort_backend(self) -> None:
        """Abort the process group, and drop it in this thread, since its destructor waits for torch's watchdog."""
        is_idle = self._calling.acquire(timeout=CALL_TIMEOUT_S)
        handle, self._handle = self._line, None
        if is_idle:
            self._calling.release()  # later calls find the group broken
        with suppress(RuntimeError):  # only whether the exchanges finish matters
            handle.abort()

    @contextmanager
    def _launching(self, operation: str) -> Iterator[None]:
        """Serialize a call into NCCL, which is not thread-safe, and record events before and after its work."""
        self._make_room()  # outside the lock, which an abort needs
        with self._calling, paused():
            self.check()
            try:
                self.launches += 1
                began = self._mark()
                yield
                if began is not None and (ended := self._mark()) is not None:
                    self._under_way.append(_Exchange(self.launches, time.monotonic(), began, ended))
            except RuntimeError as error:
                raise self._group.break_off(operation, str(error)) from error

    def _make_room(self) -> None:
        """Wait for the oldest exchange to finish if ``MAX_UNDER_WAY`` are being tracked."""
        under_way = self._under_way
        if len(under_way) == MAX_UNDER_WAY and not (end := under_way[0].ended).query():
            self.wait_for(end)

    def _mark(self) -> torch.Event | None:
        return None if self._device == CPU else torch.accelerator.current_stream().record_event()

    def check(self) -> None:
        self._group.check()

    def waiting(self) -> AbstractContextManager[None]:
        return self._group.waiting()

    def wait_for(self, queued: torch.Event | torch.Stream | None) -> None:
        self._group.wait_for(queued)

    def on(self, device: torch.device) -> Group:
        return self if device.type == self._device.type else self._group

    # --- messages ----------------------------------------------------------------------------------------------

    def post(self, sends: Messages, receives: Messages, route: Route) -> Request:
        self.check()
        if not sends and not receives:
            return _Request(None)
        if not route.in_turn:
            return self._post_via_host(sends, receives, route)
        for values, rank in sends:
            self._group.count_sent(rank, values.nbytes)
        self._put_messages("a message", sends, receives)
        return _Request(self._finish)

    def _put_messages(self, operation: str, sends: Messages, receives: Messages) -> None:
        with self._launching(operation):
            for work in self._batch(sends, receives):
                if work is not None:  # None means that it runs on the current stream
                    work.wait()

    def _batch(self, sends: Messages, receives: Messages) -> list[c10d.Work | None]:
        """Launch all messages as one kernel. Launched one by one, two ranks that send to each other would deadlock."""
        line = self._line
        coalesces = torch_compat.backend_of(line, self._device).supports_coalescing
        if coalesces:
            torch_compat.start_coalescing(line, self._device)
        try:
            works: list[c10d.Work | None] = [
                line.recv([tensor], rank, 0) for tensor, rank in receives
            ]
            works += [line.send([tensor], rank, 0) for tensor, rank in sends]
        finally:
            # Always close the batch. NCCL counts open batches per thread, and would otherwise launch none of this
            # thread's later calls, on any communicator.
            if coalesces:
                works = [torch_compat.end_coalescing(line, self._device)]
        return works

    def _finish(self) -> None:
        self.wait_for(self._mark())

    def _post_via_host(self, sends: Messages, receives: Messages, route: Route) -> Request:
        """Exchange messages through host memory, since NCCL has no tags and an unmatched message blocks all later ones."""
        staged = [(torch.empty_like(values, device="cpu"), rank) for values, rank in receives]
        request = self._group.post([(values.cpu(), rank) for values, rank in sends], staged, route)

        def finish() -> None:
            request.wait()
            for (target, _), (source, _) in zip(receives, staged, strict=True):
                target.copy_(source)

        return _Request(finish)

    # --- collectives -------------------------------------------------------------------------------------------

    def all_to_all(
        self, output: Tensor, values: Tensor, received: list[int], sent: list[int]
    ) -> None:
        """Queue an all-to-all as one batch of point-to-point messages.

        On a nonblocking communicator torch's ``all_to_all_single`` polls NCCL without the lock that its watchdog takes for the same
        call, which frees the launch. A batch takes that lock (https://github.com/pytorch/pytorch/issues/169484).
        """
        sends, receives = (
            [(part, rank) for rank, part in enumerate(whole.view(-1).split(sizes))]
            for whole, sizes in ((values, sent), (output, received))
        )
        self.enqueue(sends, receives, TAGS)

    def all_gather_into(self, output: Tensor, copies: Tensor) -> None:
        """Queue NCCL's native all-gather into ``output``, which needs only the first of ``copies``."""
        self._group.count_parts(copies)
        own = copies.view(self._group.world_size, -1)[0]
        self._put("all_gather", lambda: renamed.all_gather_single(self._line, output.view(-1), own))

    def all_reduce(self, values: Tensor) -> None:
        """Sum ``values`` in place, in NCCL's own order."""
        self._group.count_ring(values)
        self._put("all_reduce", lambda: self._line.allreduce([values]))

    def enqueue_broadcast(self, values: Tensor, source: int) -> None:
        """Overwrite ``values`` with those of rank ``source``, by NCCL's own broadcast."""
        if (following := (self.rank + 1) % self.world_size) != source:
            self._group.count_sent(following, values.nbytes)
        options = c10d.BroadcastOptions()
        options.rootRank = source
        self._put("broadcast", lambda: self._line.broadcast([values], options))

    def all_gather_rows(self, rows: Tensor) -> None:
        """Fill row i of ``rows`` with what rank i has in that row, by NCCL's own all-gather."""
        self._count_ring_pass(rows)
        own = rows[self.rank]
        self._put("all_gather", lambda: renamed.all_gather_single(self._line, rows.view(-1), own))

    def reduce_scatter_rows(self, rows: Tensor, total: Tensor) -> None:
        """Write the sum of all ranks' row i to ``total`` on rank i, in NCCL's own order."""
        self._count_ring_pass(rows)
        flat = rows.view(-1)
        self._put("reduce_scatter", lambda: renamed.reduce_scatter_single(self._line, total, flat))

    def _count_ring_pass(self, rows: Tensor) -> None:
        self._group.count_sent((self.rank + 1) % self.world_size, rows[1:].nbytes)

    @property
    def _line(self) -> c10d.ProcessGroup:
        handle = self._handle
        if handle is None:
            self._group.check()
            raise RuntimeError("the line between the GPUs is not open")
        return handle

    def _put(self, operation: str, begin: Callable[[], c10d.Work]) -> None:
        """Launch a collective, and make the current stream wait for it without blocking this thread."""
        with self._launching(operation):
            begin().wait()


def connect(group: RankGroup, device: torch.device) -> c10d.ProcessGroup:
    """Create a process group for the ranks of ``group`` with the GPU vendor's collective library.

    The first operation on it waits until the ranks are connected.

    Raises:
        InvalidSpec: the vendor has no such library.
    """
    maker = vendor(device)
    if maker.collectives is None:
        raise InvalidSpec(
            f"Torch cannot connect several of {maker.name}'s GPUs. Set resources.workers to 1.",
            field="resources.workers",
        )
    torch.accelerator.set_device_index(device)  # the current device is per thread
    maker.set_defaults(os.environ, "NCCL_", "TORCH_NCCL_")
    renamed.empty_cache(device)  # NCCL takes memory that torch does not know of
    store = c10d.PrefixStore(PREFIX, group.store)
    plugin = torch_compat.backend_plugin(c10d.get_default_backend_for_device(device))
    kind: Any = plugin or getattr(c10d, f"ProcessGroup{maker.collectives}")
    if not plugin and maker.collectives == "XCCL" and "Options" not in vars(kind):  # torch 2.8
        backend = kind(store, group.rank, group.world_size)
    elif not hasattr(kind, "Options"):  # plugins need only this signature
        backend = kind(store, group.rank, group.world_size, timedelta(seconds=group.timeout_s))
    else:
        options = torch_compat.backend_options(kind, group.timeout_s)
        options.global_ranks_in_group = list(group.ranks)
        if maker.is_nonblocking:
            options.config.blocking = 0  # NCCL lets another thread abort only such a communicator
        with _configuring, maker.requiring(os.environ):  # a script's own groups keep their watchdog
            backend = kind(store, group.rank, group.world_size, options)
        backend.eager_connect_single_device(device)
    if isinstance(backend, c10d.ProcessGroup):
        return backend
    handle = c10d.ProcessGroup(store, group.rank, group.world_size)
    name = "CUSTOM" if plugin else maker.collectives
    torch_compat.set_backend(
        handle, torch.device(device.type), getattr(c10d.ProcessGroup.BackendType, name), backend
    )
    return handle
