"""Which callbacks and loggers of a framework can be taken back to an earlier step in their process."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.training.state.values.variables.user_code import is_user_code

_OF_PYTHON: Final = ("builtins.", "abc.", "typing.")


def why_unknown(callbacks: Iterable[object], known: tuple[str, ...]) -> Obstacle | None:
    """Return an obstacle for the first callback that is, or derives from, a library's class which is not ``known``.

    A snapshot has the variables of the script's own code. A library may keep a discarded step anywhere else.

    Args:
        known: the beginnings of qualified names.
    """
    for callback in callbacks:
        for kind in type(callback).__mro__:
            name = f"{kind.__module__}.{kind.__name__}"
            if not (is_user_code(kind.__module__) or name.startswith((*known, *_OF_PYTHON))):
                return NotWarm.UNKNOWN_CLASS(name=name)
    return None
