"""Suppression of saves while a replacement process, still with its initial weights, runs up to its resume point."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE


@contextmanager
def held_back(*methods: tuple[type, str]) -> Iterator[None]:
    """Turn ``methods``, and ``torch.save`` to a path, into no-ops within the block.

    The lost process has already written those files.
    """
    with ExitStack() as hooks:
        for owner, name in methods:
            hooks.callback(IN_PLACE.steer(owner, name, lambda *arguments, **named: None))
        hooks.callback(IN_PLACE.steer(torch, "save", _save_to_memory_only))
        yield


def _save_to_memory_only(
    save: Callable[..., None], obj: object, f: Any, *more: Any, **named: Any
) -> None:
    if not isinstance(f, str | os.PathLike):
        save(obj, f, *more, **named)
