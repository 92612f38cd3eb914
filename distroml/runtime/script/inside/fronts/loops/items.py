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
_nests: list[Nest | None] = []
"""This process's nest, once it has begun a loop. It is None if no snapshots can be taken."""


class Items:
    """An iterator over a marked iterable, which the script has made at ``line`` of ``file``.

    It is no generator, because a script may catch a loader's error and go on reading.
    """

    _is_finalizing = staticmethod(sys.is_finalizing)  # the module's globals may be gone by then

    def __init__(self, iterable: Iterable[Any], options: Options, line: int, file: str) -> None:
        updates = nest.updates.count if (nest := _nest()) else 0
        self._loop = Loop(Cursor(iterable, line, file), options, updates, id(self))
        _loops[next(_numbers)] = self._loop

    def __iter__(self) -> Items:
        self._leave()  # another ``for`` statement goes on where one has been left
        return self

    def __next__(self) -> Any:
        if not _nests and get_worker_info() is None:
            _nests.append(None)
            _nests[0] = _begin(self._loop.options)
        item = nest.advance(self._loop) if (nest := _nest()) else self._loop.cursor.fetch()
        if item is END:
            self._leave()
            raise StopIteration
        return item

    def __del__(self) -> None:
        if not self._is_finalizing():
            self._leave()

    def _leave(self) -> None:
        if nest := _nest():
            nest.leave(self._loop)


def _nest() -> Nest | None:
    return _nests[0] if _nests else None


def _begin(options: Options) -> Nest | None:
    warm = controller.begin_loop("marked loops", options.every)
    return None if warm is None else Nest(warm, _loops)
