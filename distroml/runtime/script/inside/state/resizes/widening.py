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

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.resizes import shares

MAX_WRAPPERS: Final = 4
"""How deep a framework may wrap the dataset of a loader that it makes again."""
_given: dict[int, int] = {}
"""The batch size that each dataset or batch sampler has been given, by its id."""
_has_widened = _has_warned = False


def clause() -> str:
    """Return how ``--keep-batch-of`` keeps the global batch, or an empty string if it does not."""
    meant_for = (_has_widened or not _has_warned) and os.environ.get(line.BATCH_RANKS)
    return f"its loaders keep the batch of {meant_for} ranks" if meant_for else ""


def warn_if_unused() -> None:
    """Say so if the option has changed no loader, once the script has made a step."""
    if line.BATCH_RANKS in os.environ and not _has_widened:
        _warn("the script has made no DataLoader with a batch size")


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
        elif sampler is not None and not _has_widened:  # or a framework may be wrapping that one
            _warn(f"a DataLoader has its own batch sampler, a {type(sampler).__name__}")
        return plain(*bound.args, **bound.kwargs)

    MEMORY.steer(DataLoader, "__init__", make)


def _widened(owner: Any, size: int) -> int:
    """Return the new batch size, or ``size`` if a framework only makes a widened loader again."""
    global _has_widened
    inner, _has_widened = owner, True
    for _ in range(MAX_WRAPPERS):
        if _given.get(id(inner)) == size:
            return size
        inner = getattr(inner, "__dict__", {}).get("dataset")
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    _given[id(owner)] = size = shares.widened(size, int(os.environ[line.BATCH_RANKS]), ranks)
    with suppress(TypeError):  # a list has no weak references
        weakref.finalize(owner, _given.pop, id(owner), None).atexit = False
    return size


def _warn(reason: str) -> None:
    global _has_warned
    if not _has_warned and os.environ.get("RANK", "0") == "0":
        say(f"distroml: --keep-batch-of cannot keep the global batch, since {reason}")
    _has_warned = True
