"""The iterator over a marked iterable within a job. The first one that is asked for an item connects the ranks."""

from __future__ import annotations

import itertools
import sys
import weakref
from collections.abc import Iterable
from typing import Any

from torch.utils.data import get_worker_info

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.loops.data.cursor import END, Cursor
from distroml.runtime.script.inside.fronts.loops.loop import Loop
from distroml.runtime.script.inside.fronts.loops.nest import Nest
from distroml.runtime.script.inside.fronts.loops.options import Options

_loops: weakref.WeakValueDictionary[int, Loop] = weakref.WeakValueDictionary()
"""The marked loops that the script still holds, in the order in which it made them."""
_numbers = itertools.count()
_nests: list[Nest] = []
"""This process's nests. All but the last have turned out to have no marked loop."""
MAX_DORMANT = 4
"""The number of calls of ``epochs(n)`` without ``batches`` after which further ones are plain at once."""


def follows_tentative() -> bool:
    """Return whether a loop over ``epochs(n)`` that begins now could turn out to be marked."""
    return _nest() is not None or (len(_nests) < MAX_DORMANT and controller.awaits_front())


class Items:
    """An iterator over a marked iterable, which the script has made at ``line`` of ``file``.

    It is no generator, because a script may catch a loader's error and go on reading.

    Args:
        holder: the marked iterable, which the script may hold in its place.
    """

    _is_finalizing = staticmethod(sys.is_finalizing)  # the module's globals may be gone by then

    def __init__(
        self, iterable: Iterable[Any], options: Options, line: int, file: str, holder: object = None
    ) -> None:
        updates = nest.updates.count if (nest := _nest()) else 0
        self.loop = Loop(Cursor(iterable, line, file), options, updates, id(self))
        self.loop.holder = weakref.ref(self if holder is None else holder)
        _loops[next(_numbers)] = self.loop
        if nest:
            nest.note_made(self.loop)

    def __iter__(self) -> Items:
        self._leave()  # another ``for`` statement goes on where one has been left
        return self

    def __next__(self) -> Any:
        if _nest() is None and not self.loop.is_plain and get_worker_info() is None:
            _nests.append(Nest(_loops, _marked))
        item = nest.advance(self.loop) if (nest := _nest()) else self.loop.cursor.fetch()
        if item is END:
            self._leave()
            raise StopIteration
        return item

    def __del__(self) -> None:
        if not self._is_finalizing():
            self._leave()

    def _leave(self) -> None:
        if nest := _nest():
            nest.leave(self.loop)


def _marked(iterator: Iterable[Any], line: int) -> tuple[Items, Loop]:
    items = Items(iterator, Options("batches"), line, "")
    return items, items.loop


def _nest() -> Nest | None:
    return _nests[-1] if _nests and not _nests[-1].is_dropped else None
