"""Tracks this host's termination deadline: the earliest from a signal, the notice file or a drain.

Only the node itself tracks the deadline, on its own clock. Its reports carry the remaining seconds, so neither a leader
change nor other nodes' clocks affect it.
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
    """The termination notices that currently apply to this node."""

    def __init__(self, config: NodeConfig, state: Callable[[], ClusterState]) -> None:
        self._config, self._state = config, state
        self._by_signal: float | None = None
        self._by_file: float | None = None

    def left_s(self) -> float | None:
        """Return the seconds until this node's ranks must be gone, or None if there is no notice."""
        own = self._state().nodes.get(self._config.name)
        ends = (self._by_signal, self._by_file, own.drain_deadline if own else None)
        return min(
            (max(0.0, deadline - host_time()) for deadline in ends if deadline is not None),
            default=None,
        )

    @property
    def closes(self) -> bool:
        """Whether a signal or the notice file requires this node to refuse new ranks.

        Unlike a drain, these notices are not in the Raft log, so the node's reports must carry them.
        """
        return self._by_signal is not None or self._by_file is not None

    def signalled(self, left_s: float) -> None:
        """Record a stop signal that leaves the ranks ``left_s`` seconds."""
        self._by_signal = host_time() + left_s

    async def watch(self, changed: Callable[[], None]) -> None:
        """Poll the notice file until cancelled, and call ``changed`` when its deadline changes."""
        settings = self._config.settings
        file = NoticeFile(Path(settings.notice_file), settings.notice_vm_name)
        while True:
            ends_at = await asyncio.to_thread(file.poll)
            if ends_at != self._by_file:
                self._by_file = ends_at
                status = "has ended" if ends_at is None else f"leaves {ends_at - host_time():.0f} s"
                _log.warning("the notice in %s %s", settings.notice_file, status)
                changed()
            await asyncio.sleep(POLL_S)
