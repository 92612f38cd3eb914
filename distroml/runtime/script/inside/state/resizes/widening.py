"""Gives a script's loaders the batch with which a step has as many samples as on another number of ranks."""

from __future__ import annotations

import functools
import inspect
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from torch.utils.data import BatchSampler, DataLoader

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.resizes import shares

MAX_WRAPPERS: Final = 4
"""How deep a framework may wrap the dataset of a loader that it makes again."""
_given: dict[int, int] = {}
"""The batch size that each dataset or batch sampler has been given, by its id."""


def clause() -> str:
    """Return how ``--keep-batch-of`` keeps the global batch, or an empty string without that option."""
    meant_for = os.environ.get(line.BATCH_RANKS)
    return f"its loaders keep the batch of {meant_for} ranks" if meant_for else ""


@functools.cache
def install() -> None:
    """Change the batch of each ``DataLoader`` that is made from now on."""
    signature = inspect.signature(DataLoader.__init__)

    def make(plain: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        try:
            bound = signature.bind(*arguments, **named)
        except TypeError:  # torch names the mistake
            return plain(*arguments, **named)
        given = bound.arguments
        sampler: Any = given.get("batch_sampler")
        if type(sampler) is BatchSampler:
            sampler.batch_size = _widened(sampler, sampler.batch_size)
        elif sampler is None and type(size := given.get("batch_size", 1)) is int and size > 0:
            given["batch_size"] = _widened(given["dataset"], size)
        return plain(*bound.args, **bound.kwargs)

    MEMORY.steer(DataLoader, "__init__", make)


def _widened(owner: Any, size: int) -> int:
    """Return the new batch size, or ``size`` if a framework only makes a widened loader again."""
    inner = owner
    for _ in range(MAX_WRAPPERS):
        if _given.get(id(inner)) == size:
            return size
        inner = getattr(inner, "__dict__", {}).get("dataset")
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    _given[id(owner)] = size = shares.widened(size, int(os.environ[line.BATCH_RANKS]), ranks)
    with suppress(TypeError):  # a list has no weak references
        weakref.finalize(owner, _given.pop, id(owner), None).atexit = False
    return size
