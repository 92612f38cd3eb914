"""Values that a front puts in place of the script's own, to keep its global batch on another number of ranks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple


class _Override(NamedTuple):
    owner: object
    name: str
    own: Any
    used: Any


class Overrides:
    """Replaced attributes of a framework's objects.

    They are ``lifted`` whenever the script's variables are read or restored. A state therefore has the script's own
    values, and a later start takes none of these for a change by the user.
    """

    def __init__(self) -> None:
        self._overrides: list[_Override] = []

    def set(self, owner: object, name: str, value: object) -> None:
        if (own := getattr(owner, name)) != value:
            self._overrides.append(_Override(owner, name, own, value))
            setattr(owner, name, value)

    @contextmanager
    def lifted(self) -> Iterator[None]:
        """Give the attributes the script's values within the block. One that the script has set since stays its own."""
        held = self._overrides = [
            override
            for override in self._overrides
            if getattr(override.owner, override.name) == override.used
        ]
        for owner, name, own, _ in held:
            setattr(owner, name, own)
        try:
            yield
        finally:
            for owner, name, _, used in held:
                setattr(owner, name, used)
