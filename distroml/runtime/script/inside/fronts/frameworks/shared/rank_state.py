"""The script's variables as a part of a framework's state."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.overrides import Overrides
from distroml.runtime.script.inside.state.variables.carried import NotCarried, Variables
from distroml.runtime.script.inside.state.variables.frames import Callers


class RankState(ABC):
    """The base of one rank's own state. Its abstract methods and ``epoch`` are the arguments of ``Variables``."""

    def __init__(self, epoch: Callable[[], object], overrides: Overrides | None = None) -> None:
        def ignores(owner: object, name: str) -> bool:
            return self._callers.is_dead(owner, name) or self._ignores(owner, name)

        self._callers = Callers()
        self.overrides = overrides or Overrides()
        with self.overrides.lifted():
            self._variables = Variables(self._roots, self._apart, ignores, epoch)

    def scan(self, *, is_thorough: bool) -> controller.Changes:
        with self.overrides.lifted():
            return self._variables.scan(is_thorough=is_thorough)

    def note_use(self) -> None:
        """Make the next restoration undo what this process's steps have done."""
        self._variables.note_use()

    @abstractmethod
    def _roots(self) -> dict[str, object]: ...
    @abstractmethod
    def _apart(self) -> Iterable[object]: ...
    @abstractmethod
    def _ignores(self, owner: object, name: str) -> bool: ...

    def _saved_variables(self) -> dict[str, Any]:
        with self.overrides.lifted():
            return self._variables.state_dict()

    def _load_variables(self, saved: Any, *stages: tuple[Callable[[Any], object], Any]) -> None:
        """Restore the variables around each stage of advancing the loaders, which both read and change them."""
        for advance, place in stages:
            with self.overrides.lifted():
                self._variables.load_what_fits(saved)
            advance(place)
        try:
            with self.overrides.lifted():
                self._variables.load_state_dict(saved)
        except NotCarried as error:
            controller.recovery.restart(error.obstacle)
