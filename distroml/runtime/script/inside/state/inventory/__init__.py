"""The inventory of a training state, which every front supplies and both ways of restoring take.

A framework's front lists the objects itself. For a script's own loop, ``objects`` finds them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from torch import nn

from distroml.runtime.script.inside.state.capture import scalers
from distroml.runtime.script.inside.state.variables.changes import Changes, Scanning


class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class Accessors(NamedTuple):
    """A ``Stateful`` made of two functions."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], object]


@dataclass(eq=False)
class Inventory:
    """The objects that the steps of a training loop modify. Create one instance per loop."""

    models: Sequence[nn.Module]
    optimizers: Sequence[Any]
    """Torch optimizers, or wrappers that expose one as ``optimizer``."""
    own: Mapping[str, Stateful | Accessors] = field(default_factory=dict)
    """Rank-specific state, which is restored last and in this order.

    Replay pickles and sends it in each step, except for the old parts of any ``ByteLog``.
    """
    shared: Mapping[str, Stateful | Accessors] = field(default_factory=dict)
    """State that a replacement process receives from another rank. Later steps must not mutate its ``state_dict``."""
    wrappers: Sequence[nn.Module] = ()
    """The framework's wrappers around the models, which may hold the shards of the weights."""
    names: Sequence[str] = ()
    """The script's names for the ``models``. Without them, the models are numbered."""
    on_scan: Callable[[Changes], None] = lambda changes: None
    """Gets the changes that ``state_dict`` has found in the script's variables."""

    @property
    def modules(self) -> dict[str, nn.Module]:
        """The models and their wrappers, by name."""
        if self.names:
            return dict(zip(self.names, self.models, strict=True))
        distinct = dict.fromkeys([*self.wrappers, *self.models])
        return {f"model {index}": module for index, module in enumerate(distinct)}

    def state_dict(self) -> list[Any]:
        """Return the state of all parts other than models and optimizers."""
        parts: list[Any] = self._parts()
        for part in parts:
            if isinstance(part, Scanning):
                self.on_scan(part.scan(is_thorough=True))
        return [*map(scalers.state_of, parts)]

    def load_state_dict(self, states: list[Any] | dict[str, Any]) -> None:
        # For a script's own loop, release 0.5.0 has saved the only part without a list.
        listed = states if isinstance(states, list) else [states]
        for part, state in zip(self._parts(), listed, strict=True):
            part.load_state_dict(state)

    def _parts(self) -> list[Stateful | Accessors]:
        return [*self.shared.values(), *self.own.values()]
