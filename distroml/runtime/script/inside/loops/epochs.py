"""``distroml.epochs``, which marks a script's loop over epochs."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, SupportsIndex, TypeVar, overload

from distroml.errors import DistroMLError
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.in_place.frameworks.accelerate import epochs as accelerate
from distroml.runtime.script.inside.loops.marked import Marked
from distroml.runtime.script.inside.loops.options import Options

T = TypeVar("T")


@overload
def epochs(iterable: Iterable[T], /, *, every: int | None = None, **objects: Any) -> Marked[T]: ...
@overload
def epochs(start: SupportsIndex, stop: SupportsIndex | None = None, /) -> Iterable[int]: ...
def epochs(first: Any, stop: Any = None, /, *, every: int | None = None, **objects: Any) -> Any:
    """Yield the items of the loop over epochs, and skip the finished ones after a failure.

    Write ``for epoch in distroml.epochs(range(start, end))``, and wrap the loop inside it in ``distroml.batches``.
    Outside of a job it only yields the items. The keywords are those of ``distroml.batches``.

    Numbers in place of the iterable stand for ``range(stop)`` or ``range(start, stop)``. With ``--in-place``, this
    form lets an Accelerate loop recover in place, without ``distroml.batches``.

    Raises:
        DistroMLError: an argument is invalid.
    """
    # A tensor or an array is a number only if it has no dimension.
    if hasattr(type(first), "__index__") and not getattr(first, "ndim", 0):
        numbers = range(first) if stop is None else range(first, stop)
        if every is not None or objects:
            return Marked(numbers, Options("epochs", every, objects))
        if accelerate.follow is not None:
            return accelerate.follow(numbers, sys._getframe(1))
        return Marked(numbers, Options("epochs", is_passive=True)) if log.is_rank() else numbers
    if stop is not None:
        raise DistroMLError(
            "distroml.epochs takes one iterable. Name a model or an optimizer as a keyword, such as model=model."
        )
    return Marked(first, Options("epochs", every, objects))
