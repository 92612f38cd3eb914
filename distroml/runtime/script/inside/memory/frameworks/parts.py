"""What a memory snapshot holds of a framework's training."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch.nn import Module

from distroml.runtime.script.inside.in_place import steps
from distroml.runtime.script.inside.memory.training import Training
from distroml.runtime.script.inside.shared.edits import schedules
from distroml.runtime.script.inside.shared.variables.changes import Changes, Scanning


class Place(NamedTuple):
    """The position of a snapshot. It is stored as a plain tuple, so that a kept state does not name this class."""

    top: int
    """The number of step boundaries passed across all restarts."""
    position: Any
    decisions: list[bytes]
    """The results of ``steps.decide`` before the first step, such as the folder for logs."""


class Parts:
    """A framework's state other than models and optimizers.

    Args:
        on_scan: gets the changes that a snapshot has found in the script's variables.
    """

    def __init__(
        self, state: steps.State, on_scan: Callable[[Changes], None] = lambda changes: None
    ) -> None:
        self._parts, self._on_scan = [*state.shared.values(), *state.own.values()], on_scan
        for name, part in state.own.items():
            schedules.note(("__main__", name), part)

    def state_dict(self) -> list[Any]:
        for part in self._parts:
            if isinstance(part, Scanning):
                self._on_scan(part.scan(is_thorough=True))
        return [part.state_dict() for part in self._parts]

    def load_state_dict(self, states: list[Any]) -> None:
        for part, state in zip(self._parts, states, strict=True):
            part.load_state_dict(state)


def trained_in(state: steps.State) -> tuple[dict[str, Module], dict[str, Any]]:
    """Return the models and the optimizers by name."""
    models = dict.fromkeys([*state.wrappers, *state.models])
    return (
        {f"model {index}": model for index, model in enumerate(models)},
        {f"optimizer {index}": optimizer for index, optimizer in enumerate(state.optimizers)},
    )


def recover(training: Training) -> Place | None:
    """Select the snapshot to resume from, unless the script is about to load a later save of its own."""
    training.verifier.watch_loaders()
    training.recover(training.agree(steps.own_save(), min) if training.keeps_state else 0)
    if training.label is None:
        return None
    place = Place(*training.position())
    return place._replace(decisions=[]) if training.is_branch else place
