"""The iterable that ``distroml.epochs`` and ``distroml.batches`` return. It imports torch only within a job."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, Final, Generic, TypeVar

from distroml.errors import DistroMLError
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.fronts.loops.options import Options

T = TypeVar("T")
_OWN: Final = frozenset(("_iterable", "_options", "_is_read", "_own"))
_HEAP_TYPE: Final = 1 << 9
"""The flag of a class that was made at run time, as those in Python's source are."""


class Marked(Generic[T]):
    """A marked iterable, with the items, the length, the attributes and the class of the one that it wraps.

    It can be iterated as often as that one. ``next`` works on it too, as on one iterator over it.
    """

    def __init__(self, iterable: Iterable[T], options: Options) -> None:
        options.check()
        if not any(hasattr(type(iterable), name) for name in ("__iter__", "__getitem__")):
            raise DistroMLError(
                f"distroml.{options.function} needs what the loop iterates, such as a loader or a range, and was given "
                f"a value of the type {type(iterable).__name__}."
            )
        self._iterable, self._options, self._is_read = iterable, options, False
        self._own = self._items(sys._getframe(2)) if log.rank().takes_snapshots else None

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class that ``isinstance`` sees, since trainers shard and reshuffle only what is a ``DataLoader``."""
        kind = self._iterable.__class__
        # Native code may take the check's word for the layout of the object in memory.
        is_python = all(base.__flags__ & _HEAP_TYPE for base in kind.__mro__[:-1])
        return kind if is_python else Marked

    def __iter__(self) -> Iterator[T]:
        if not log.rank().takes_snapshots:
            return iter(self._iterable)
        if isinstance(self._iterable, Iterator):
            return iter(self._iterable if self._own is None else self._own)
        if not self._is_read:
            self._own = None  # a restart would pull it forward in place of the script's iterator
        return self._items(sys._getframe(1))

    def __next__(self) -> T:
        if self._own is None:
            self._own = (
                self._items(sys._getframe(1))
                if log.rank().takes_snapshots
                else iter(self._iterable)
            )
        self._is_read = True
        return next(self._own)

    def __len__(self) -> int:
        return len(self._iterable)  # type: ignore[arg-type]

    def __bool__(self) -> bool:
        return bool(self._iterable)

    def __getitem__(self, index: Any) -> Any:
        return self._iterable[index]  # type: ignore[index]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name in _OWN:
            raise AttributeError(name)
        return getattr(self._iterable, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in _OWN or not hasattr(self._iterable, "__dict__"):
            object.__setattr__(self, name, value)
        else:
            setattr(self._iterable, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return _unmarked, (self._iterable,)

    def _items(self, frame: FrameType) -> Iterator[T]:
        from distroml.runtime.script.inside.fronts.loops import items

        return items.Items(self._iterable, self._options, frame.f_lineno, log.file_of(frame), self)


def _unmarked(iterable: T) -> T:
    return iterable
