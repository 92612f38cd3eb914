"""The protocol for objects with ``state_dict`` and ``load_state_dict``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol


class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class Accessors(NamedTuple):
    """A ``Stateful`` made of two functions."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], object]
