"""The undo log, through which a training step or an evaluation is rolled back."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum

Restore = Callable[[], object]
"""A function that restores some state from a copy."""


class Scope(IntEnum):
    """How much a rollback undoes. Each scope includes the ones before it."""

    PART = 1
    """The state that each part of a batch must find unchanged, such as user values and optimizer options."""
    SHARD = 2
    """``PART``, plus the state that carries over within a logical shard, such as running statistics."""
    ATTEMPT = 3
    """``SHARD``, plus the gradients and everything else that changes before the optimizer runs."""


class UndoLog:
    """A stack of actions that restore the state from which a computation started."""

    def __init__(self) -> None:
        self._actions: list[tuple[Scope, Restore]] = []
        self._restore_weights: Restore | None = None

    @property
    def covers_weights(self) -> bool:
        """Whether changed parameters can be restored. Most steps never need that, and do not pay for the copy."""
        return self._restore_weights is not None

    def push(self, restore: Restore, scope: Scope = Scope.ATTEMPT) -> None:
        """Run ``restore`` in every rollback of this scope or a wider one. It must be safe to repeat."""
        self._actions.append((scope, restore))

    def cover_weights(self, restore: Restore) -> None:
        """Set the action that restores changed parameters and optimizers, in place of any earlier one."""
        self._restore_weights = restore

    def rollback(self, scope: Scope = Scope.ATTEMPT, *, weights: bool = False) -> None:
        """Run the actions of ``scope``, newest first. They stay in the log for the next rollback.

        Args:
            weights: restore the parameters first. The log must cover them.
        """
        if weights:
            assert self._restore_weights is not None
            self._restore_weights()
        for narrowest, restore in reversed(self._actions):
            if narrowest <= scope:
                restore()

    def clear(self) -> None:
        """Drop all actions, and with them the copies that they hold."""
        self._actions, self._restore_weights = [], None
