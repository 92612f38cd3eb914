"""``distroml.epochs``, which marks a script's loop over epochs."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, SupportsIndex, TypeVar, overload

from distroml.errors import DistroMLError
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.fronts.frameworks import accelerate
from distroml.runtime.script.inside.fronts.loops.marked import Marked
from distroml.runtime.script.inside.fronts.loops.options import Options
from distroml.runtime.script.inside.options import has_elastic

T = TypeVar("T")


@overload
def epochs(iterable: Iterable[T], /, *, every: int | None = None, **objects: Any) -> Marked[T]: ...
@overload
def epochs(start: SupportsIndex, stop: SupportsIndex | None = None, /) -> Iterable[int]: ...
def epochs(first: Any, stop: Any = None, /, *, every: int | None = None, **objects: Any) -> Any:
    """Yield the items of the loop over epochs, and skip the finished ones after a failure.

    Write ``for epoch in distroml.epochs(range(start, end))``, and wrap the loop inside it in ``distroml.batches``.
    Under plain python or torchrun it only yields the items. The keywords are those of ``distroml.batches``.

    Numbers in place of the iterable stand for ``range(stop)`` or ``range(start, stop)``. Unless
    ``distroml.batches`` follows inside the loop, that is a plain range, which lets an Accelerate loop recover with
    ``--in-place``.

    Raises:
        DistroMLError: an argument is invalid.
    """
    # A tensor or an array is a number only if it has no dimension.
    if hasattr(type(first), "__index__") and not getattr(first, "ndim", 0):
        numbers = range(first) if stop is None else range(first, stop)
        if every is not None or objects:
            return Marked(numbers, Options("epochs", every, objects))
        items: Iterable[int] = numbers
        if _may_be_marked():
            items = Marked(numbers, Options("epochs", is_tentative=True))
        follow = accelerate.follow
        return items if follow is None else follow(numbers, items, sys._getframe(1))
    if stop is not None:
        raise DistroMLError(
            "distroml.epochs takes one iterable. Name a model or an optimizer as a keyword, such as model=model."
        )
    return Marked(first, Options("epochs", every, objects))


def _may_be_marked() -> bool:
    if not log.rank().takes_snapshots or "torch" not in sys.modules or has_elastic():
        return False
    with suppress(ImportError):  # a plain range needs nothing of torch
        from distroml.runtime.script.inside.fronts.loops import items

        return items.follows_tentative()
    return False
