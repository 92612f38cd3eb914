"""The gate of a standby process that rehearses: it runs the script's setup and first steps in a sandbox, and then waits."""

from __future__ import annotations

import json
import os

from ..line import RECORDING
from .gate import Gate

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..hooks.imports import Imports
    from ..line import Line
    from .sandbox import Sandbox


class Rehearsal(Gate):
    """A gate at which the script waits only where it needs the other ranks' state. The sandbox holds back the rest."""

    def __init__(
        self, directory: str, descriptor: int, line: Line, imports: Imports, sandbox: Sandbox
    ) -> None:
        super().__init__(directory, descriptor, line, imports)
        self._sandbox = sandbox
        with open(os.path.join(directory, RECORDING), "rb") as file:
            names, _, self.recording = file.read().partition(b"\n")
        """What a running rank has recorded of its collectives."""
        sandbox.hub.wanted = json.loads(names or "[]")
        imports.set_variables(self.orders["variables"])
        orders = self.orders
        sandbox.enter(
            may_use_device=orders["has_device"], gate=descriptor, has_input=orders["has_input"]
        )

    @property
    def is_needed(self) -> bool:
        """Whether the worker has released this process, which should then skip what only makes it faster."""
        return not self.is_closed or bool(self._is_released(0))

    def wait(self, before: str, *, run_ahead: bool = True) -> None:
        """Do nothing: the sandbox holds back what the script is about to do."""

    def await_release(self, wake: Callable[[], object] = bool) -> None:
        """Report that this process is warm, and block until it has become a rank. ``wake`` is called just before that."""
        if self.is_closed:
            self._sandbox.end_steps()
            self._line.tell("Warm")
            self._is_released(None)
            self._own.busy = True
            released = self._released()
            self.on_release.insert(0, wake)
            self._open(*released)

    def _open(self, variables: dict[str, str], words: list[str]) -> None:
        """Become a rank. Files that have changed since do not matter, because a snapshot replaces what was read."""
        self._imports.set_variables(variables)
        self._sandbox.leave(self._guard_and_connect)
        self.is_closed = False

    def _guard_and_connect(self) -> None:
        self._take_streams(shows_held=False)
        for hook in self.on_release:
            hook()
