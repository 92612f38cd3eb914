"""The launchers that have certainly left a run. It does no I/O."""

from __future__ import annotations

from collections.abc import Set


class Departures:
    """The names of the launchers that have exited, and of those that were silent when they were last called."""

    def __init__(self) -> None:
        self.gone: set[str] = set()
        self.is_counted = False
        """Whether the run's size counts the hosts that were last listed. It does not just after a revival."""
        self._silent: set[str] = set()
        self._hosts: Set[str] = frozenset()

    @property
    def prompt(self) -> Set[str]:
        """The counted hosts that have left without having been silent.

        One that was silent first may have been cut off, and may have finished the job before it exited.
        """
        return (self.gone - self._silent) & self._hosts if self.is_counted else frozenset()

    def count_among(self, hosts: Set[str]) -> None:
        """Take the hosts of a cluster that has a quorum."""
        self._hosts, self.is_counted = hosts, True

    def note_gone(self, name: str) -> None:
        self.gone.add(name)

    def note_silent(self, name: str) -> None:
        if name not in self.gone:
            self._silent.add(name)

    def note_heard(self, name: str) -> None:
        self.gone.discard(name)
        self._silent.discard(name)

    def forget_all_but(self, voters: Set[str]) -> None:
        """Forget the launchers that are neither among the hosts nor among these voters."""
        for names in (self.gone, self._silent):
            names -= {name for name in names if name not in self._hosts and name not in voters}
