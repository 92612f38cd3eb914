"""How a sharded framework goes back to a snapshot in its own process.

Its loop is not ours, and cannot be turned around from within. A process whose step is discarded therefore leaves that
loop by an exception, between two passes of its model. It then enters the loop again as a restarted process would. A
rehearsal does the same after the framework's first steps.
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from torch import Tensor

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside.state.capture import shards
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.inventory.hooks import Hooks
from distroml.runtime.script.inside.state.variables.changes import Scanning
from distroml.runtime.training.state.values.variables.native import local_of


class StepDiscarded(BaseException):
    """Takes a process out of its framework's loop. A script's ``except Exception`` must not hold it there."""


@runtime_checkable
class _Undoing(Protocol):
    def note_use(self) -> None: ...


class FrameworkObjects:
    """A framework's inventory, as ``WarmLoop`` takes it. Create it at the first step boundary."""

    def __init__(self, inventory: Inventory) -> None:
        self._inventory, self.modules = inventory, inventory.modules
        self._parts: list[object] = [*inventory.own.values()]
        optimizers = (getattr(wrapper, "optimizer", wrapper) for wrapper in inventory.optimizers)
        self.hooks = Hooks()
        self.hooks.watch(
            self.modules, {f"optimizer {index}": one for index, one in enumerate(optimizers)}
        )

    def inventory(self) -> Inventory:
        return self._inventory

    def begin_dry_steps(self) -> None:
        """Note the script's variables as its setup has left them, so that all later changes count as those of steps."""
        for part in self._parts:
            if isinstance(part, Scanning):
                part.scan(is_thorough=False)

    def note_use(self) -> None:
        for part in self._parts:
            if isinstance(part, _Undoing):
                part.note_use()


def why_not_back(inventory: Inventory) -> Obstacle | None:
    """Return why these models could not load an earlier step, because they keep more than a snapshot has."""
    models = [*inventory.modules.values()]
    if shards.engines_among([module for model in models for module in model.modules()]):
        return NotWarm.ROLLS_BACK(cause="it uses DeepSpeed")
    if any(map(shards.is_hidden, models)):
        return NotWarm.ROLLS_BACK(cause="it uses FSDP1")
    for weight in (weight for model in models for weight in model.parameters()):
        # torchao's float8 weights keep a scale that they have computed after the last update.
        if weight.requires_grad and (kind := type(local_of(weight))) is not Tensor:
            return NotWarm.UNKNOWN_CLASS(name=f"{kind.__module__}.{kind.__name__}")
    return None
