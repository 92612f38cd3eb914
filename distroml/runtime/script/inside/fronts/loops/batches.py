"""``distroml.batches``, which marks the loop in which a script updates its weights."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, TypeVar

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.fronts.loops.marked import Marked
from distroml.runtime.script.inside.fronts.loops.options import Options

T = TypeVar("T")


def batches(iterable: Iterable[T], /, *, every: int | None = None, **objects: Any) -> Marked[T]:
    """Yield the items of a training loop, and take memory snapshots between them, from which it resumes after a failure.

    Write ``for i, batch in distroml.batches(enumerate(loader))``, around whatever the loop iterates. A loop over epochs
    around it needs ``distroml.epochs``. Under plain python or torchrun it only yields the items.

    Args:
        every: the number of steps between snapshots. By default it is chosen so that snapshots take at most 1.5% of the
            time.
        objects: models, optimizers and other state that cannot be reached from the script's variables.

    Raises:
        DistroMLError: an argument is invalid.
    """
    return Marked(iterable, Options("batches", every, objects))


def _watch_loaders() -> None:
    """Watch loaders from now on, because ``batches(enumerate(loader))`` starts the loader before it calls ``batches``."""
    if log.rank().takes_snapshots and "torch" in sys.modules:
        from distroml.runtime.script.inside.fronts.loops.data import passes

        passes.watch_early()


_watch_loaders()
