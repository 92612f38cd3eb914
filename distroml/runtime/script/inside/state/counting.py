"""Handling of counting iterators around a loader, such as ``enumerate``, when resuming mid-epoch."""

from __future__ import annotations

import builtins
import gc
from contextlib import AbstractContextManager
from types import GeneratorType
from typing import Any

from distroml.runtime.script.inside.injected.hooks.table import MEMORY

MAX_NESTING = 8


class Skipped:
    """The process-wide count of batches that were skipped to resume in the middle of an epoch."""

    count = 0


class _Enumerate(enumerate[Any]):
    """An ``enumerate`` whose index includes the batches that were skipped while it fetched an item."""

    ahead = 0

    def __next__(self) -> tuple[int, Any]:
        before = Skipped.count
        index, item = super().__next__()
        self.ahead += Skipped.count - before
        return index + self.ahead, item


def enumerate_counts_skipped() -> AbstractContextManager[None]:
    """Make every ``enumerate`` created in the block count skipped batches."""
    return MEMORY.replaced(builtins, "enumerate", _Enumerate)


def iterators_that_wait(package: str, iterator_id: int = 0) -> set[str]:
    """Return the names of the built-in iterators, such as ``zip``, around a running generator of ``package``.

    Those around the iterator with ``iterator_id`` count too. They have no stack frames, so this searches all objects, which takes about 0.1 s.
    """
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if _is_adapter(kind)}
    return {
        type(obj).__name__.strip("_").lower()
        for obj in objects
        if type(obj) in kinds and _waits(obj, (*PROGRESS_BARS, package), iterator_id, MAX_NESTING)
    }


def _is_adapter(kind: type) -> bool:
    return issubclass(kind, zip | map | filter | enumerate) or kind.__module__ == "itertools"


def _waits(obj: object, packages: tuple[str, ...], iterator_id: int, depth: int) -> bool:
    if id(obj) == iterator_id:
        return True
    if type(obj) is GeneratorType:
        module = obj.gi_frame.f_globals.get("__name__", "") if obj.gi_frame else ""
        return obj.gi_running and module.startswith(packages)
    is_followed = depth > 0 and (type(obj) is tuple or _is_adapter(type(obj)))
    return is_followed and any(
        _waits(part, packages, iterator_id, depth - 1) for part in gc.get_referents(obj)
    )


PROGRESS_BARS = ("tqdm", "rich")
