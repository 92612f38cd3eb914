"""Digests of batches and weights, for which the host never waits for a device."""

from __future__ import annotations

import atexit
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.staging.copies import POLL_S
from distroml.runtime.script.inside.restore.rollback.staging.digests import Digests
from distroml.runtime.script.inside.restore.rollback.staging.streams import (
    SideStreams,
    before_captures,
    has_streams,
    have_passed,
    is_capturing,
)
from distroml.runtime.script.inside.state.loaders import checksums
from distroml.runtime.training import torch_compat

SHORT_BYTES: Final = 8
"""The size of a recorded digest."""
MAX_PENDING: Final = 256
"""The most digests that may be under way. The host may be many steps ahead of a device."""
EXIT_PATIENCE_S: Final = 1.0


def shortened(digests: Sequence[bytes]) -> list[bytes]:
    return [digest[:SHORT_BYTES] for digest in digests]


class Pending:
    """The digests of some values, of which a device may still be computing some.

    Args:
        known: the digests, with None in the place of each that ``sums`` will give.
    """

    def __init__(self, known: Sequence[bytes | None], sums: Digests | None = None) -> None:
        self._known, self._sums, self._lock = known, sums, threading.Lock()

    def poll(self) -> list[bytes] | None:
        """Return the digests, or None while they are under way. The list is empty if they describe garbage."""
        with self._lock:
            if (sums := self._sums) is not None:
                if not sums.are_ready:
                    return None
                found = iter(sums.result())
                self._known, self._sums = [digest or next(found) for digest in self._known], None
                if torch_compat.error_in_groups():  # an aborted collective leaves no result
                    self._known = []
            return shortened([*filter(None, self._known)])


class Digester:
    """Starts digests on the script's thread, and delivers those from a device on another."""

    def __init__(self) -> None:
        self.device_s = 0.0
        """How long devices have worked on digests, in total."""
        self._streams = SideStreams()
        self._waiting: queue.Queue[Callable[[], bool]] = queue.Queue()
        self._thread: threading.Thread | None = None
        self._polling = threading.Lock()

    def of_batch(self, parts: Sequence[Any]) -> Pending:
        """Start the digests of a batch's ``parts``."""
        known = [
            None if isinstance(part, Tensor) and has_streams(part) else _checksum(part)
            for part in parts
        ]
        on_device = [part for part, digest in zip(parts, known, strict=True) if digest is None]
        return self._start(known, on_device) if on_device else Pending(known)

    def of_weights(self, weights: Sequence[Tensor]) -> Pending:
        """Start the digests by which a snapshot would know these tensors."""
        return self._start([None] * len(weights), weights)

    def deliver(self, pending: Pending, receive: Callable[[list[bytes]], None]) -> None:
        """Pass the digests to ``receive``, at once if they are ready."""

        def is_delivered() -> bool:
            if digests := pending.poll():
                receive(digests)
            return digests is not None

        if not is_delivered():
            self._soon(is_delivered)

    def _start(self, known: Sequence[bytes | None], tensors: Sequence[Tensor]) -> Pending:
        streams, sums = self._streams, Digests(self._streams, is_quiet=True)
        streams.add(tensors)
        if (
            self._waiting.qsize() >= MAX_PENDING
            or any(map(is_capturing, streams.by_device))
            # A device may be writing to it, and only a wait would show when that has ended.
            or (
                streams.by_device
                and any(tensor.is_cpu and tensor.is_pinned() for tensor in tensors)
            )
        ):
            return Pending([])
        streams.before_reading(tensors)
        began = streams.mark()
        sums.start(tensors)
        ended = streams.mark()

        def is_timed() -> bool:
            if has_ended := have_passed(ended):
                self.device_s += max(began[at].elapsed_time(ended[at]) for at in ended) / 1000
            return has_ended

        if ended:
            self._soon(is_timed)
        return Pending(known, sums)

    def _soon(self, attempt: Callable[[], bool]) -> None:
        """Repeat ``attempt`` in the background until it returns True."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="distroml-digests", daemon=True)
            self._thread.start()
            before_captures(self._waiting.join)
            # A thread that the interpreter ends within native code would abort the process.
            atexit.register(self._polling.acquire, timeout=EXIT_PATIENCE_S)
        self._waiting.put(attempt)

    def _work(self) -> None:
        while True:
            attempts = [self._waiting.get()]
            while attempts:
                with self._polling:
                    if self._is_done(attempts[0]):
                        attempts.clear()  # it frees events and pinned memory
                if attempts:
                    time.sleep(POLL_S)
            self._waiting.task_done()

    def _is_done(self, attempt: Callable[[], bool]) -> bool:
        try:
            for device in [*self._streams.by_device]:
                torch.accelerator.set_device_index(device.index)  # or this thread opens GPU 0
            return attempt()
        except RuntimeError:  # the script learns of a broken device by itself
            return True


def _checksum(part: object) -> bytes:
    return checksums.extend(0, part).to_bytes(SHORT_BYTES)
