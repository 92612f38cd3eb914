"""The end of torch's own process groups, which exist beneath DistroML's."""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import torch.distributed as c10d

from distroml.runtime.training.communication.backends.gloo import DRAIN_TIMEOUT_S
from distroml.runtime.training.communication.threads import inside_torch


class PlainGroups:
    """The groups of torch that are still open. Each is shut down or aborted, but never both: NCCL would crash."""

    def __init__(self) -> None:
        self._open: dict[int, c10d.ProcessGroup] = {}
        self._aborts: list[threading.Thread] = []

    @property
    def is_aborting(self) -> bool:
        """Whether one of the last aborts has not returned."""
        return any(thread.is_alive() for thread in self._aborts)

    def add(self, group: c10d.ProcessGroup) -> None:
        self._open[id(group)] = group

    def shut_down(self, group: c10d.ProcessGroup) -> None:
        if self._open.pop(id(group), None) is not None:
            group.shutdown()

    @contextmanager
    def aborting(self, limit_s: float = DRAIN_TIMEOUT_S) -> Iterator[None]:
        """Abort all groups while the block runs, and then wait for the aborts until ``limit_s`` have passed.

        No group survives a failure, but the monitor thread of NCCL's first one would. It prints a stack every second
        once its store is gone, and kills the process eight minutes after an error in any other group.
        """
        groups = [self._open.pop(key, None) for key in list(self._open)]
        # In parallel, since NCCL's abort waits for the kernels of other communicators.
        threads = [
            threading.Thread(target=_abort, args=(group,), name="plain-abort", daemon=True)
            for group in groups
            if group is not None
        ]
        self._aborts = threads
        for thread in threads:
            thread.start()
        ends_s = time.monotonic() + limit_s
        yield
        for thread in threads:
            thread.join(max(0.0, ends_s - time.monotonic()))


def _abort(group: c10d.ProcessGroup) -> None:
    # Never free the group. If its monitor has seen the error, the destructor would wait out those eight minutes.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))
    with inside_torch(), suppress(RuntimeError):  # not every backend can abort
        group.abort()


plain_groups = PlainGroups()
