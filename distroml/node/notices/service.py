"""When this node's host terminates: the earliest of what a signal, the notice file and a drain say.

Only the node itself keeps the deadline, on its own clock. Its reports carry the seconds that are
left, so neither a new leader nor the clocks of others change them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from distroml.consensus.state import ClusterState
from distroml.node.config.checked import NodeConfig
from distroml.node.notices.file import NoticeFile
from distroml.runtime.control.host_clock import host_time

POLL_S: Final = 0.5
"""How often the notice file is read."""

_log = logging.getLogger("distroml.node")


class Notices:
    """The notices that this node has."""

    def __init__(self, config: NodeConfig, state: Callable[[], ClusterState]) -> None:
        self._config, self._state = config, state
        self._by_signal: float | None = None
        self._by_file: float | None = None

    def left_s(self) -> float | None:
        """Seconds until its ranks must be gone; None without a notice."""
        own = self._state().nodes.get(self._config.name)
        ends = (self._by_signal, self._by_file, own.drain_deadline if own else None)
        return min((max(0.0, one - host_time()) for one in ends if one is not None), default=None)

    @property
    def closes(self) -> bool:
        """Whether it has one that the log does not know, so that its reports must prevent new ranks."""
        return self._by_signal is not None or self._by_file is not None

    def signalled(self, left_s: float) -> None:
        """The process was asked to stop."""
        self._by_signal = host_time() + left_s

    async def watch(self, changed: Callable[[], None]) -> None:
        """Follow the notice file for as long as the node runs."""
        settings = self._config.settings
        file = NoticeFile(Path(settings.notice_file), settings.notice_vm_name)
        while True:
            ends_at = await asyncio.to_thread(file.look)
            if ends_at != self._by_file:
                self._by_file = ends_at
                told = "has ended" if ends_at is None else f"leaves {ends_at - host_time():.0f} s"
                _log.warning("the notice in %s %s", settings.notice_file, told)
                changed()
            await asyncio.sleep(POLL_S)
