"""Acts on the errors that NCCL reports. A collective on a GPU raises none, so its groups must be asked."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import torch
import torch.distributed as c10d

from distroml.runtime.script.inside.injected.evidence import nccl_watchdog
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.threads import inside_torch

POLL_S: Final = 0.1
"""The interval at which torch's watchdog asks NCCL."""


class _Watched(NamedTuple):
    name: str
    devices: Sequence[torch.device]
    is_fatal: bool
    """Whether torch would have ended the process after an error."""


def describe(kind: str, group: str) -> str:
    """Describe an error in the words of torch's watchdog, so that the failure is judged the same."""
    if kind == "TIMEOUT":
        return f"NCCL's watchdog caught a collective operation timeout in process group {group}"
    return f"NCCL error in process group {group}: a link or a peer has failed"


class ErrorWatch:
    """A thread that stands in for the part of torch's watchdog that ends the process. It starts with the first group.

    Args:
        stays: hears of an error, and returns whether the process waits for the next generation.
    """

    def __init__(self, stays: Callable[[str], bool]) -> None:
        self._stays = stays
        self._groups: dict[c10d.ProcessGroup, _Watched] = {}
        self._unstarted = threading.Lock()

    def add(
        self,
        plain: c10d.ProcessGroup,
        name: str,
        devices: Sequence[torch.device],
        *,
        is_fatal: bool,
    ) -> None:
        self._groups[plain] = _Watched(name, devices, is_fatal)
        if self._unstarted.acquire(blocking=False):
            threading.Thread(target=self._watch, name="distroml-errors", daemon=True).start()

    def remove(self, plain: c10d.ProcessGroup) -> None:
        self._groups.pop(plain, None)

    def clear(self) -> None:
        self._groups.clear()

    @property
    def has_groups(self) -> bool:
        return bool(self._groups)

    def _watch(self) -> None:
        while True:
            time.sleep(POLL_S)
            with inside_torch():
                found = self._first_error()
            if found is not None:
                error, is_fatal = found
                if not self._stays(error) and is_fatal:
                    _end(error)

    def _first_error(self) -> tuple[str, bool] | None:
        for plain, (name, devices, is_fatal) in self._groups.copy().items():
            for device in devices:
                if (kind := torch_compat.error_of(plain, device)) and plain in self._groups:
                    self.remove(plain)
                    return describe(kind, name), is_fatal
        return None


def _end(error: str) -> None:
    """End the process as torch's watchdog would, after the same pause for its Flight Recorder."""
    time.sleep(nccl_watchdog.pause_s())
    os.write(2, f"{error}\n".encode())
    os.abort()
