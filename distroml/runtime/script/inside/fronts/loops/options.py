"""The arguments that the functions for a script's own loop have in common."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from distroml.errors import DistroMLError


class Options(NamedTuple):
    """What a script has said about one of its loops."""

    function: Literal["epochs", "batches", "steps"]
    every: int | None = None
    objects: Mapping[str, Any] = MappingProxyType({})
    is_tentative: bool = False
    """Whether the loop counts as marked only if another marked loop begins inside it."""

    def check(self) -> None:
        """Raise ``DistroMLError`` if an argument is invalid."""
        if self.every is not None and (type(self.every) is not int or self.every < 1):
            raise DistroMLError(
                f"distroml.{self.function} was given every={self.every!r}; give a number of steps from 1 on, or leave it out."
            )
