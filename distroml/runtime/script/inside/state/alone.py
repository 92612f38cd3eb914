"""A guard for calls of the script's code that only one rank makes, and in which a collective would therefore hang."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from distroml.model.layout.obstacles import Obstacle, Obstructed

refuses_collectives = ContextVar("refuses_collectives", default=False)
"""Whether submitting a collective raises an error. Only the process groups of recovery in place obey it."""
why_unguarded: Callable[[], Obstacle | None] = lambda: None  # noqa: E731
"""A function that returns why the script's collectives are no longer intercepted. Recovery in place sets it."""


@contextmanager
def without_collectives() -> Iterator[None]:
    """Make collectives in the block raise instead of hanging.

    Raises:
        DistroMLError: the block issues a collective, or the script has fallen back, so that its collectives are no
            longer intercepted.
    """
    if obstacle := why_unguarded():
        raise Obstructed(obstacle)
    token = refuses_collectives.set(True)
    try:
        yield
    finally:
        refuses_collectives.reset(token)
