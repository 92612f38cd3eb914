"""Connects the GPUs of one generation: NCCL, for tensors that are on them.

Everything else (who stands where, notes of steps, states for ranks behind) goes through the
``RankGroup`` and so through host memory; this group is opened and aborted with it. The three collectives
of gradients are put on the current stream and return at once; all others return when they are done.

A collective whose partner died never ends by itself. ``ncclCommAbort`` makes it end, with garbage in its output:
whoever waits for a stream asks the ``RankGroup`` afterwards whether it is whole, before anything that cannot be undone.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.collectives import Group, Messages, Request, Route
from distroml.runtime.training.communication.device import CPU, has_finished

PREFIX = "nccl"
"""Prefix of its keys in the generation's store."""


@dataclass
class _Request:
    finish: Callable[[], None] | None

    def wait(self) -> None:
        if self.finish is not None:
            self.finish()
            self.finish = None


class DeviceGroup(Group):
    """The exchange of device memory among the ranks of ``group``, of which there are at least two."""

    def __init__(self, group: RankGroup, device: torch.device) -> None:
        self._group, self._device = group, device
        self.rank, self.world_size, self.host = group.rank, group.world_size, group.host
        self._handle: c10d.ProcessGroup | None = None
        self._lock = threading.Lock()
        self._aborted = False

    def open(self) -> None:
        """Connect to the GPUs of the other ranks.

        Raises:
            CollectiveBroken: some rank did not come in time, left again, or the group was aborted.
        """
        torch_compat.require(torch_compat.Part.GPUS)
        built = threading.Event()
        failure: list[BaseException] = []

        def build() -> None:
            try:
                self._build()
            except BaseException as error:
                failure.append(error)
            finally:
                built.set()

        def abort() -> None:
            built.set()
            self.abort()

        self._group.accompany(abort)
        # In a thread of its own: NCCL's way to connect cannot be interrupted, only abandoned (for
        # good, if a rank is lost there).
        threading.Thread(target=build, name="nccl-build", daemon=True).start()
        with self._group.waiting():
            built.wait()
        self._group.check()
        if failure:
            raise self._group.break_off("connecting GPUs", str(failure[0])) from failure[0]
        self._group.device_group = self

    def _build(self) -> None:
        handle = connect(self._group, self._device)
        with self._lock:
            self._handle = handle
            late = self._aborted
        if late:
            handle.abort()

    def abort(self) -> None:
        """End what is under way, in whichever thread."""
        with self._lock:
            self._aborted = True
            handle = self._handle
        if handle is not None:
            handle.abort()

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
            return self._through_the_host(sends, receives, route)
        for values, rank in sends:
            self._group.count_sent(rank, values.nbytes)
        try:
            for work in self._batch(sends, receives):
                work.wait()
        except RuntimeError as error:
            raise self._group.break_off("a message", str(error)) from error
        return _Request(self._finish)

    def _batch(self, sends: Messages, receives: Messages) -> list[c10d.Work]:
        """As one kernel: one after the other, two ranks that send to each other would wait for ever."""
        line = self._line
        coalesces = torch_compat.backend_of(line, self._device).supports_coalescing
        if coalesces:
            torch_compat.start_coalescing(line, self._device)
        works = [line.recv([values], rank, 0) for values, rank in receives]
        works += [line.send([values], rank, 0) for values, rank in sends]
        return [torch_compat.end_coalescing(line, self._device)] if coalesces else works

    def _finish(self) -> None:
        if self._device != CPU:
            with self.waiting():
                if not has_finished(torch.accelerator.current_stream(), self._group.timeout_s):
                    raise self._group.break_off(
                        "a message", f"no end within {self._group.timeout_s:g} s"
                    )
        self.check()

    def _through_the_host(self, sends: Messages, receives: Messages, route: Route) -> Request:
        """NCCL knows no tags, and a message that waits for its other end holds up all behind it."""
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
        self._group.count_parts(values, sent)
        self._put(
            "all_to_all", lambda: self._line.all_to_all_single(output, values, received, sent)
        )

    def all_gather_into(self, output: Tensor, copies: Tensor) -> None:
        """NCCL needs no copies."""
        self._group.count_parts(copies)
        own = copies.view(self._group.world_size, -1)[0]
        self._put("all_gather", lambda: self._line.all_gather_single(output.view(-1), own))

    def all_reduce(self, values: Tensor) -> None:
        """Sum ``values`` in place, in NCCL's own order."""
        self._group.count_ring(values)
        self._put("all_reduce", lambda: self._line.allreduce([values]))

    @property
    def _line(self) -> c10d.ProcessGroup:
        handle = self._handle
        if handle is None:
            self._group.check()
            raise RuntimeError("the line between the GPUs is not open")
        return handle

    def _put(self, operation: str, begin: Callable[[], c10d.Work]) -> None:
        """Have the present stream wait for a collective; this thread does not."""
        self._group.check()
        try:
            begin().wait()
        except RuntimeError as error:
            raise self._group.break_off(operation, str(error)) from error


def connect(group: RankGroup, device: torch.device) -> c10d.ProcessGroup:
    """NCCL among the ranks of ``group``, connected when this returns."""
    torch.accelerator.set_device_index(device)  # each thread has its own
    torch.accelerator.empty_cache()  # NCCL takes memory that torch does not know of
    store = c10d.PrefixStore(PREFIX, group.store)
    if create := torch_compat.backend_plugin(c10d.get_default_backend_for_device(device)):
        return create(store, group.rank, group.world_size, timedelta(seconds=group.timeout_s))
    options = torch_compat.nccl_options(group.timeout_s)
    backend = c10d.ProcessGroupNCCL(store, group.rank, group.world_size, options)
    handle = c10d.ProcessGroup(store, group.rank, group.world_size)
    torch_compat.set_backend(
        handle, torch.device(device.type), c10d.ProcessGroup.BackendType.NCCL, backend
    )
    backend.eager_connect_single_device(device)
    return handle
