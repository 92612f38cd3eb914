"""``TrainState``, the live training state, and ``StateBlob``, its serialized form."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.state.modules.as_built import AsBuilt
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.modules.precision import LossScale
from distroml.runtime.training.state.optimizer_state import Groups, groups_of


@dataclass
class TrainState:
    """The model, optimizer and other state that a training step may change.

    The state is the same on all ranks at every step boundary.
    """

    model: nn.Module
    """The unwrapped model, whose parameters and buffers are saved in checkpoints."""
    optimizer: Any
    """The result of ``build_optimizer``: an ``Optimizer``, or a list, tuple or dict of optimizers.

    It is typed ``Any`` because type checkers would reject ``state.optimizer.step()`` on a union.
    """
    module: nn.Module
    """The module to call in a training step. This is ``model`` unless the adapter has wrapped it."""
    scheduler: Any = None
    """The learning-rate scheduler: an ``LRScheduler``, a list, tuple or dict of several, or None.
    The runtime steps each once after each step."""
    step: int = 0
    """The number of completed steps."""
    epoch: int = 0
    values: dict[str, Any] = field(default_factory=dict)
    """User-defined values that are saved and restored: numbers, strings, tensors, arrays and their containers."""
    gradients: dict[str, Tensor] = field(default_factory=dict)
    """Accumulated gradients that no optimizer has used yet, by parameter name. The next step adds to them."""
    loss_scale: LossScale | None = None
    """The dynamic loss scale if ``precision`` is fp16, else None."""
    exchanges_after_moving: bool = False
    """Whether a step in this process exchanged gradients after an optimizer had already updated parameters."""
    built: Built | None = field(default=None, repr=False, compare=False)
    """The initial structure of the model and optimizers. Checkpoints also record changes to it."""

    def __post_init__(self) -> None:
        if self.built is None:
            self.built = Built.of(self)

    def become(self, other: TrainState) -> None:
        """Adopt the model, optimizer, scheduler and values of ``other``, keeping this state's step and epoch."""
        self.model, self.module, self.built = other.model, other.module, other.built
        self.optimizer, self.scheduler, self.values = other.optimizer, other.scheduler, other.values


@dataclass(frozen=True)
class Built:
    """The structure of the model and optimizers right after they were built."""

    model: AsBuilt
    groups: dict[str, Groups]
    """Parameter groups of each optimizer."""

    @classmethod
    def of(cls, state: TrainState) -> Built:
        """Describe ``state`` as it is now."""
        named = parameters_by_name(state.model)
        groups = {
            name: groups_of(optimizer, named) for name, optimizer in optimizers_of(state).items()
        }
        return cls(AsBuilt.of(state.model), groups)


@dataclass(frozen=True)
class StateBlob:
    """A serialized training state: named tensors and JSON-compatible values, with nothing pickled.

    The tensors may share memory with the live state. Copy them to keep a blob across a step.
    """

    tensors: dict[str, Tensor]
    values: dict[str, Any]
    regions: dict[str, Region] = field(default_factory=dict)
    """The region of the full tensor that each sharded tensor covers, by name."""


def optimizers_of(state: TrainState) -> dict[str, Optimizer]:
    """Return the optimizers by name, in order. A single optimizer has the name ''."""
    return by_name(state.optimizer)


def param_groups_of(state: TrainState) -> list[dict[str, Any]]:
    """Return the parameter groups of all optimizers."""
    return [
        group for optimizer in optimizers_of(state).values() for group in optimizer.param_groups
    ]


def schedulers_of(state: TrainState) -> dict[str, LRScheduler]:
    """Return the learning rate schedulers by name, in order. A single scheduler has the name ''."""
    return by_name(state.scheduler)


def by_name(one_or_several: Any) -> dict[str, Any]:
    """Return a dict of items keyed by index ('0', '1', ...), by mapping key, or by '' for a single object.

    None yields an empty dict.
    """
    if one_or_several is None:
        return {}
    if isinstance(one_or_several, Mapping):
        return {str(name): item for name, item in one_or_several.items()}
    if isinstance(one_or_several, (list, tuple)):
        return {str(place): item for place, item in enumerate(one_or_several)}
    return {"": one_or_several}
