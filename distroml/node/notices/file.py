"""Reads the notice file, in which an external command announces this host's termination."""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from distroml.node.notices.formats import USUAL_S, notice_in
from distroml.runtime.accelerators.vendors import VENDORS
from distroml.runtime.control.host_clock import host_time, since_boot_s

MAX_BYTES: Final = 64 * 1024
LEAD_S: Final = 3600.0
"""How long before its deadline a notice takes effect. Maintenance is announced weeks ahead."""
OVERDUE_S: Final = 900.0
"""How long a notice stays in effect after its window ends, because clouds may be late."""
WITHDRAWN_S: Final = 3.0
"""How long a notice must be absent to count as withdrawn.

The delay is needed because ``command > FILE`` briefly empties the file on each run.
"""

_log = logging.getLogger("distroml.node")


def has_gpus() -> bool:
    """Return whether a GPU driver is loaded on this host.

    A cloud's notice period depends on the machine, regardless of which GPUs the node may use.
    """
    return any(os.path.exists(path) for vendor in VENDORS for path in vendor.drivers)


class NoticeFile:
    """A reader of the notice file that tracks the termination deadline on a monotonic clock.

    Args:
        vm_name: this machine's Azure name, used to filter events. See ``notice_in``.
        clock: the clock in which ``poll`` returns deadlines.
    """

    def __init__(
        self, path: Path, vm_name: str = "", clock: Callable[[], float] = host_time
    ) -> None:
        self._path, self._vm_name, self._clock = path, vm_name, clock
        self._began_at = self._confirmed_at = clock()
        self._text = self._warned = ""
        self._ends_at: float | None = None
        """The deadline parsed from ``_text``."""
        self._lapses_at = -math.inf

    def poll(self) -> float | None:
        """Read the file and return the deadline of the notice in effect, or None. This may block."""
        now = self._clock()
        try:
            self._take(*self._read(), now)
        except (OSError, ValueError) as error:
            self._confirmed_at = now
            self._warn_once(
                f"cannot be read, and changes nothing: {error}. Write seconds or a time there"
            )
        ends_at = self._ends_at
        counts = ends_at is not None and ends_at - now <= LEAD_S and now < self._lapses_at
        return ends_at if counts else None

    def _read(self) -> tuple[str, float]:
        try:
            descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
        except FileNotFoundError:
            return "", 0.0
        try:
            content = os.read(descriptor, MAX_BYTES + 1)
            if len(content) > MAX_BYTES:
                raise ValueError(f"it has more than {MAX_BYTES} bytes")
            return content.decode("utf-8-sig"), os.fstat(descriptor).st_mtime
        finally:
            os.close(descriptor)

    def _take(self, text: str, written_at: float, now: float) -> None:
        if text == self._text:  # rewriting "120" must not postpone the deadline
            self._confirmed_at = now
            return
        wall = time.time()
        notice = notice_in(text, min(written_at, wall), self._vm_name, has_gpus=has_gpus())
        if notice is not None and (
            min(written_at, notice.deadline) < wall - since_boot_s()
            or now + (notice.latest - wall) < self._began_at
        ):
            self._warn_once(
                "is ignored: it is from before the host started, or had expired when the node started"
            )
            notice = None
        if notice is not None:
            left_s = notice.deadline - wall
            # A deadline that has already passed when it is written means that this host's clock is ahead.
            is_late = left_s < 0 and notice.deadline < written_at
            self._ends_at = now + (USUAL_S if is_late else left_s)
            self._lapses_at = max(self._ends_at, now + (notice.latest - wall)) + OVERDUE_S
            self._text, self._confirmed_at, self._warned = text, now, ""
        elif now - self._confirmed_at >= WITHDRAWN_S:
            self._text, self._ends_at = "", None

    def _warn_once(self, what: str) -> None:
        if what != self._warned:
            self._warned = what
            _log.warning("the notice file %s %s", self._path, what)
