"""Gets the pages of an arena ready in the background. A page's first use costs several times as much as a copy into it."""

from __future__ import annotations

import mmap
import threading
from contextlib import suppress
from typing import Final

import numpy as np
import torch

from distroml.runtime.script.inside.restore.rollback.staging.pinning import RANGE_BYTES, Pinning

WORTH_BYTES: Final = 64 * 2**20
"""The size from which memory is prepared. Less holds a script up for less than a tenth of a second."""


class Preparation:
    """The thread that has the kernel allocate and map an arena's own pages, and pins them for a device."""

    def __init__(self, pinning: Pinning) -> None:
        self._pinning = pinning
        self._thread: threading.Thread | None = None
        self._stops, self._turn = threading.Event(), threading.RLock()
        self.may_call_devices = True
        """False while the script may be capturing a graph, which such a call by any thread would invalidate."""

    @property
    def is_busy(self) -> bool:
        return (thread := self._thread) is not None and thread.is_alive()

    def start(self, size: int, device: torch.device | None) -> bool:
        """Begin to prepare the first ``size`` bytes unless nearly all are ready, and return whether it has begun."""
        with self._turn:
            self.stop()
            pinning, device = self._pinning, device if self.may_call_devices else None
            begin = pinning.arena.ready_bytes if device is None else pinning.size
            if size - begin < WORTH_BYTES:
                return False
            self._stops.clear()
            # No daemon, since one that the interpreter ends within native code would abort the process.
            thread = threading.Thread(
                target=self._prepare,
                args=(begin, size, device),
                name="distroml-pages",
                daemon=False,
            )
            with suppress(RuntimeError):  # the interpreter is exiting
                thread.start()
                self._thread = thread
            return self._thread is thread

    def stop(self) -> None:
        """Leave the remaining pages to whoever uses them first."""
        with self._turn:
            if self._thread is not None:
                self._stops.set()
                self._thread.join()

    def give_back(self) -> None:
        """Free the prepared pages for which no blob has come.

        Call it only between two steps. Unpinning waits for the device, whose collectives may wait for later launches.
        """
        with self._turn:
            self.stop()
            pinning, arena = self._pinning, self._pinning.arena
            if arena.ready_bytes - arena.own_bytes >= WORTH_BYTES:
                pinning.release(arena.own_bytes)
                arena.trim(pinning.size)

    def _prepare(self, begin: int, size: int, device: torch.device | None) -> None:
        arena = self._pinning.arena
        while begin < size and threading.main_thread().is_alive() and not self._stops.is_set():
            pages = arena.own_pages(min(begin + RANGE_BYTES, size))
            # Reading does as well as writing, harms no blob, and lets the script's thread run meanwhile.
            np.frombuffer(pages, np.uint8)[begin :: mmap.PAGESIZE].max()
            begin = len(pages)
            arena.ready_bytes = max(arena.ready_bytes, begin)
            if device is not None:
                with suppress(RuntimeError):  # the script learns of a broken device by itself
                    self._pinning.extend(begin, device)
