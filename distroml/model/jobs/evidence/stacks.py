"""The Python stacks of a job's ranks at one moment."""

from __future__ import annotations

from msgspec import Struct

MAIN_THREAD = "MainThread"
OMITTED = "..."
"""The placeholder for omitted frames."""


class Stack(Struct, frozen=True, gc=False, kw_only=True):
    """A stack trace shared by threads with the same name, in one or more ranks."""

    ranks: tuple[int, ...]
    thread: str
    """The thread name, or empty if it is unknown."""
    frames: tuple[str, ...]
    """The frames as ``FILE:LINE in FUNCTION``, most recent call last."""
    in_child: bool = False
    """Whether the stack is from a child of the rank's main Python process, such as a data loader."""
    gil_held: bool = False
    """Whether one thread of the process held the GIL, so that no other could run."""
    count: int = 1
    """The number of threads with this stack across all of ``ranks``."""


class Unanswered(Struct, frozen=True, gc=False, kw_only=True):
    """Ranks with a process whose stacks are missing."""

    ranks: tuple[int, ...]
    reason: str


class Stacks(Struct, frozen=True, gc=False, kw_only=True):
    """The deduplicated stacks of a job's ranks. Main threads come first, starting with the stacks that the fewest ranks
    share.
    """

    stacks: tuple[Stack, ...] = ()
    unanswered: tuple[Unanswered, ...] = ()
    left_out: int = 0
    """The number of entries omitted because of the size limit."""

    def place_of(self, rank: int | None) -> str:
        """Return the innermost frame of a rank's main thread, or "" if it is unknown."""
        own = (stack for stack in self.stacks if rank in stack.ranks and not stack.in_child)
        return next(
            (stack.frames[-1] for stack in own if stack.thread == MAIN_THREAD and stack.frames), ""
        )
