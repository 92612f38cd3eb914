"""The Trainer's ``log_history``, which only grows, without sending it whole in every step.

Now and then rank 0 gives all ranks its new entries, and a newcomer gets those from a survivor. Only the entries since then
are a rank's own. So rank 0, which writes them into checkpoints, gets back exactly what it had, also what only it has logged.
"""

from __future__ import annotations

from typing import Any

from distroml.runtime.script.in_place import steps

SHARE_EVERY = 32
"""Steps."""

Entries = list[dict[str, Any]]


class History:
    """``shared`` and ``own`` are its two parts, for ``steps.State``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._shared: tuple[Entries, ...] = ()
        self._count = 0
        """How many of this rank's entries ``_shared`` stands for."""
        self._last: object = None
        self._loaded: tuple[bool, Entries] = (True, [])
        self.shared = steps.Accessors(lambda: self._shared, self._load_shared)
        self.own = steps.Accessors(self._recent, self._load_recent)

    def share(self) -> None:
        """A collective."""
        continues, entries = steps.decide(self._recent())
        self._shared = (self._shared if continues else ()) + ((entries,) if entries else ())
        self._note(self._trainer.state.log_history)

    def restore(self) -> None:
        """On a newcomer, once both parts are loaded."""
        continues, entries = self._loaded
        earlier = [one for part in self._shared for one in part]
        self._note(earlier)
        self._trainer.state.log_history[:] = (earlier if continues else []) + entries

    def _recent(self) -> tuple[bool, Entries]:
        """Whether the history still begins as it did, since a script may clear it, and the rest of it."""
        history, count = self._trainer.state.log_history, self._count
        continues = not count or (len(history) >= count and history[count - 1] is self._last)
        return continues, history[count if continues else 0 :]

    def _note(self, entries: Entries) -> None:
        self._count, self._last = len(entries), entries[-1] if entries else None

    def _load_shared(self, shared: tuple[Entries, ...]) -> None:
        self._shared = shared

    def _load_recent(self, recent: tuple[bool, Entries]) -> None:
        self._loaded = recent
