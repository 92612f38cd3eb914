"""Suppression of saves in a process that lacks the run's weights: on its way to a resume point, or in a discarded step."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from distroml.runtime.script.inside import controller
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


@contextmanager
def unless_discarded() -> Iterator[None]:
    """Leave the framework's loop instead of saving a discarded step, or when the save fails on stand-ins."""
    controller.leave_if_discarded()
    try:
        yield
    except BaseException:  # the error of torch's distributed checkpoints is no ``Exception``
        controller.leave_if_discarded()
        raise


def _save_to_memory_only(
    save: Callable[..., None], obj: object, f: Any, *more: Any, **named: Any
) -> None:
    if not isinstance(f, str | os.PathLike):
        save(obj, f, *more, **named)
