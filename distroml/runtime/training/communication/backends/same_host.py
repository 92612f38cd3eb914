"""Barriers and small exchanges between ranks that are all on one host, without Gloo.

A collective of Gloo passes through three threads in each rank, which takes longer than the arithmetic of a small step. Here a
barrier is one byte into every other rank's pipe, and data go through shared memory. The pipes are found under ``/proc``, as the
memory is.
"""

from __future__ import annotations

import os
import select
import threading
from contextlib import ExitStack, suppress
from weakref import WeakKeyDictionary, proxy

import torch
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.shared_memory import share

OPEN_AFTER = 16
"""The number of exchanges after which shared memory is set up, so that the setup does not slow down a recovery."""
SLOT_BYTES = 1024 * 1024
HEADER_BYTES = 64
"""The size of the header that stores the payload sizes of a rank's two slots."""
_ARRIVED, _LEFT = b".", b"x"


class HostLine:
    """A fast barrier and all-gather for ranks on one host, which fall back to the ``RankGroup`` across hosts.

    All ranks make the same calls in the same order, one at a time. They raise ``CollectiveBroken`` as the group's do.
    """

    def __init__(self, group: RankGroup) -> None:
        self._group: RankGroup = proxy(group)
        self._calls = self._gathers = 0
        self._pipes: _Pipes | None = None
        self._sizes: list[memoryview] = []
        self._slots: list[tuple[Tensor, ...]] = []

    @classmethod
    def of(cls, group: RankGroup) -> HostLine:
        """Return the group's only ``HostLine``, creating it on first use."""
        return _lines.get(group) or _lines.setdefault(group, cls(group))

    @staticmethod
    def forget(group: RankGroup) -> None:
        """Release the shared memory of a closed group, even if references to the group remain."""
        _lines.pop(group, None)

    def open_early(self) -> None:
        """Set up shared memory at the next exchange, instead of after ``OPEN_AFTER`` exchanges.

        This pays off for strategies that perform many exchanges in their first step.
        """
        self._calls = max(self._calls, OPEN_AFTER - 1)

    def barrier(self) -> None:
        if (pipes := self._opened()) is None:
            self._group.barrier()
        else:
            self._meet(pipes)

    def all_gather_into(self, output: Tensor, copies: Tensor) -> None:
        """Perform ``Group.all_gather_into`` on uint8 tensors, through shared memory if they fit in a slot."""
        group, pipes = self._group, self._opened()
        size_bytes = output.numel() // group.world_size
        if pipes is None or size_bytes > SLOT_BYTES:
            group.all_gather_into(output, copies)
            return
        # The two slots alternate. A slot is reused only after the next barrier, by which time all ranks have read it.
        turn, self._gathers = self._gathers % 2, self._gathers + 1
        self._sizes[group.rank][turn] = size_bytes
        self._slots[group.rank][turn][:size_bytes].copy_(copies.view(-1)[:size_bytes])
        group.count_parts(copies)
        self._meet(pipes)
        if any(sizes[turn] != size_bytes for sizes in self._sizes):
            raise group.break_off("all_gather", "the ranks sent parts of different sizes")
        torch.cat([slots[turn][:size_bytes] for slots in self._slots], out=output.view(-1))

    def _meet(self, pipes: _Pipes) -> None:
        try:
            with self._group.waiting():
                pipes.meet(self._group.timeout_s)
        except OSError as error:
            raise self._group.break_off("barrier", str(error)) from error
        self._group.check()

    def _opened(self) -> _Pipes | None:
        self._group.check()
        self._calls += 1
        if self._calls == OPEN_AFTER:
            pieces = share(self._group, HEADER_BYTES + 2 * SLOT_BYTES) or []
            self._sizes = [memoryview(piece[:HEADER_BYTES].numpy()).cast("q") for piece in pieces]
            self._slots = [piece[HEADER_BYTES:].split(SLOT_BYTES) for piece in pieces]
            self._pipes = _connect(self._group) if pieces else None
        return self._pipes


_lines: WeakKeyDictionary[RankGroup, HostLine] = WeakKeyDictionary()


class _Pipes:
    """Both ends of this rank's pipe, and the writing ends of all others."""

    def __init__(self, reading: int, own: int, others: list[int]) -> None:
        self._reading, self._own, self._others = reading, own, others
        self._in_use = threading.Lock()
        self._closed = False
        self._events = select.poll()
        self._events.register(reading, select.POLLIN)
        for other in others:
            self._events.register(other, select.POLLERR)  # its process has died

    def meet(self, timeout_s: float) -> None:
        """Run a barrier: write one byte to every other rank's pipe, and read as many.

        The bytes need not name their sender, since a byte for the next barrier proves that all ranks reached this one.
        """
        with self._in_use:
            if self._closed:
                raise ConnectionAbortedError("this rank has left")
            for other in self._others:
                os.write(other, _ARRIVED)
            missing = len(self._others)
            while missing:
                ready = dict(self._events.poll(1000 * timeout_s))
                if not ready:
                    raise TimeoutError(f"not all ranks came within {timeout_s:g} s")
                received = os.read(self._reading, missing) if self._reading in ready else _LEFT
                if _LEFT in received:
                    raise ConnectionResetError("connection closed by peer")
                missing -= len(received)

    def close(self) -> None:
        """Wake up the waiters in all ranks, and close the pipes."""
        for pipe in (self._own, *self._others):
            with suppress(OSError):
                os.write(pipe, _LEFT)
        with self._in_use:
            self._closed = True
            for pipe in (self._reading, self._own, *self._others):
                os.close(pipe)


def _connect(group: RankGroup) -> _Pipes | None:
    """Open the other ranks' pipes through ``/proc``. Return None on all ranks if any rank fails."""
    with ExitStack() as opened:
        reading, own = os.pipe()
        opened.callback(os.close, reading)
        opened.callback(os.close, own)
        places = group.all_gather(torch.tensor([os.getpid(), own])).tolist()
        del places[group.rank]
        others: list[int] = []
        with suppress(OSError):
            for pid, number in places:
                others.append(os.open(f"/proc/{pid}/fd/{number}", os.O_WRONLY | os.O_NONBLOCK))
                opened.callback(os.close, others[-1])
        # Write nothing until this all-gather proves that every rank's descriptor still referred to its pipe.
        if not group.all_gather(torch.tensor([len(others) == len(places)])).all():
            return None
        opened.pop_all()
    pipes = _Pipes(reading, own, others)
    group.accompany(pipes.close)
    return pipes
