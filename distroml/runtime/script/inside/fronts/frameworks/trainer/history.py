"""Incremental replication of the Trainer's ever-growing ``log_history``.

Rank 0 periodically broadcasts its new entries, and a newcomer gets those from a survivor. Only the entries since then
are rank-specific state. Rank 0, which writes the history into checkpoints, thus recovers exactly what it had, including
entries that only it has logged.
"""

from __future__ import annotations

from typing import Any

from distroml.runtime.script.inside import controller

SHARE_EVERY = 32
"""The number of steps between broadcasts of the history."""

Entries = list[dict[str, Any]]


class History:
    """The Trainer's log history, split into the ``shared`` and ``own`` parts of ``controller.Inventory``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._shared: tuple[Entries, ...] = ()
        self._count = 0
        """The number of this rank's entries that ``_shared`` covers."""
        self._last: object = None
        self._loaded: tuple[bool, Entries] = (True, [])
        self.shared = controller.Accessors(lambda: self._shared, self._load_shared)
        self.own = controller.Accessors(self._recent, self._load_recent)

    def share(self) -> None:
        """Broadcast rank 0's new entries into the shared part. All ranks must call this."""
        continues, entries = controller.recovery.decide(self._recent())
        self._shared = (self._shared if continues else ()) + ((entries,) if entries else ())
        self._note(self._trainer.state.log_history)

    def restore(self) -> None:
        """Rebuild ``log_history`` in a replacement process, once both parts are loaded."""
        continues, entries = self._loaded
        earlier = [entry for part in self._shared for entry in part]
        self._note(earlier)
        self._trainer.state.log_history[:] = (earlier if continues else []) + entries

    def _recent(self) -> tuple[bool, Entries]:
        """Return whether the already broadcast entries are still in the history, and the entries after them.

        A script may clear the history. All current entries are then returned.
        """
        history, count = self._trainer.state.log_history, self._count
        continues = not count or (len(history) >= count and history[count - 1] is self._last)
        return continues, history[count if continues else 0 :]

    def _note(self, entries: Entries) -> None:
        self._count, self._last = len(entries), entries[-1] if entries else None

    def _load_shared(self, shared: tuple[Entries, ...]) -> None:
        self._shared = shared

    def _load_recent(self, recent: tuple[bool, Entries]) -> None:
        self._loaded = recent
