"""The fronts, which tell the ``controller`` a script's state, its position and its step boundaries.

``loops`` serves a script's own loop, and ``frameworks`` the loops of Trainer, Lightning, Accelerate and torchtitan.
The worker names this module to the startup code in ``injected``, which calls the functions below. They import
late, because a script may use ``distroml.epochs`` without torch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import CodeType
from typing import Any


def install() -> None:
    """Patch torch for replay now, and each supported framework when the script imports it. Nothing is connected yet.

    Raises:
        DistroMLError: a required name is missing from this version of torch; nothing was changed.
    """
    from distroml.runtime.script.inside.fronts.frameworks import installing

    installing.install()


def widen_batches() -> None:
    """Give the loaders that the script makes the batch that ``--keep-batch-of`` asks for."""
    from distroml.runtime.script.inside.state.resizes import widening

    widening.install()


def stored_marks(
    text: str, folder: str, after_import: Callable[[str, Callable[[Any], object]], None]
) -> Callable[[str, str], CodeType | None]:
    """Take the text of a project's marks, and return the function that gives a module's marked code, if it has any."""
    from distroml.runtime.script.inside.fronts.loops.stored.process import Marks

    return Marks(text, folder, after_import).code_of


def with_detachable_groups(init: Callable[..., None]) -> Callable[..., None]:
    """Wrap ``init_process_group`` such that a marked loop can later recover without a restart."""
    from distroml.runtime.script.inside.restore.rollback.warm import hooks

    return partial(hooks.init_process_group, init)
