"""Who is told of the batches of training loaders, and of a replay that has other batches than the lost process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

from distroml.model.layout.obstacles import Obstacle


class Witness(Protocol):
    """Compares batches across a restart. A batch is known by its source, and by its number in the pass, from 1."""

    @property
    def is_watching(self) -> bool:
        """Whether a batch that is fetched now may be compared."""

    def fetched(self, source: str, number: int, batch: object) -> None: ...
    def fetched_again(self, source: str, number: int, batch: object) -> None: ...


current: Witness | None = None
"""The witness of all tracked training loaders, if any."""
tolerate: Callable[[Obstacle], None] | None = None
"""The function that ``tolerating`` has set."""


@contextmanager
def tolerating(report: Callable[[Obstacle], None]) -> Iterator[None]:
    """Let the block's replays ``report`` other data and go on, where they would raise ``NotRepeatable``."""
    global tolerate
    outer, tolerate = tolerate, report
    try:
        yield
    finally:
        tolerate = outer
