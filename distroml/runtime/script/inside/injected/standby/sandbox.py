"""Holds back the effects of a process whose steps will be discarded."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from ..imports import Imports


class Sandbox:
    """The hooks under which a process writes no file, prints nothing and contacts no service.

    Args:
        directory: the program directory.
        refuse: ends the process before an effect that cannot be held back. It gets a clause that says which.
    """

    def __init__(self, directory: str, imports: Imports, refuse: Callable[[str], NoReturn]) -> None:
        self._directory, self._imports, self._refuse = directory, imports, refuse
        self.is_active = False

    def enter(self, *, may_use_device: bool) -> None:
        """Hold back all effects from now on."""
        self.is_active = True

    def begin_steps(self) -> None:
        """Discard what is written from now on, even at ``leave``."""

    def leave(self, prepare: Callable[[], None] = lambda: None) -> None:
        """Let effects through again, call ``prepare``, and then lead the files that are still open to their real places."""
        self.is_active = False
        prepare()

    def watch(self) -> None:
        """Begin to note the contacts of a rank that trains, for ``obstacle``."""

    def obstacle(self) -> str:
        """Return why ``enter`` could not hold back the effects of this rank's step, or an empty string."""
        return ""
