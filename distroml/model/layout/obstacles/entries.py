"""The type of an obstacle, and of the catalog's entries that make one."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from distroml.common.text.shortening import shortened
from distroml.errors import DistroMLError


class Obstacle(Struct, frozen=True, gc=False, order=True):
    """Why a failure would cost more than it could, and what to change. ``str`` joins the two for a message."""

    reason: str
    advice: str = ""
    code: str = ""
    """The code of its ``Entry``. It is empty for what concerns no script, and in the reports of release 0.5.0."""

    def __str__(self) -> str:
        return f"{self.reason}; {self.advice}" if self.advice else self.reason

    def is_a(self, *entries: Entry) -> bool:
        return any(self.code == entry.code for entry in entries)

    def shortened(self, limit_bytes: int) -> Obstacle:
        """Return it with a reason of at most ``limit_bytes``, and advice of at most half as many."""
        reason, advice = (
            shortened(self.reason, limit_bytes),
            shortened(self.advice, limit_bytes // 2),
        )
        return Obstacle(reason, advice, self.code)


class Entry:
    """One kind of obstacle. Its code is its name in the catalog, as in ``second-loop``.

    Args:
        reason: a clause about the script, with ``{name}`` for each detail.
        advice: a clause that says what to change.
        when: a sentence for the manual, if the reason alone does not say when it arises.
    """

    code: str

    def __init__(self, reason: str, advice: str = "", *, when: str = "") -> None:
        self.reason, self.advice, self.when = reason, advice, when

    def __set_name__(self, group: type, name: str) -> None:
        self.code = name.lower().replace("_", "-")

    def __call__(self, **details: object) -> Obstacle:
        """Return the obstacle with these details.

        An exception is shown with its type. Another obstacle gives its reason, and its advice unless this one has any.
        """
        advice = self.advice.format_map(details)
        for name, detail in details.items():
            if isinstance(detail, Obstacle):
                details[name], advice = detail.reason, advice or detail.advice
            elif isinstance(detail, BaseException):
                details[name] = f"{type(detail).__name__}: {detail}"
        return Obstacle(self.reason.format_map(details), advice, self.code)


class Obstructed(DistroMLError):
    """An error that an obstacle explains."""

    def __init__(self, obstacle: Obstacle) -> None:
        super().__init__(str(obstacle))
        # Torch and pickle make the error anew from its message, when it leaves a loader's worker.
        self.obstacle = obstacle if isinstance(obstacle, Obstacle) else Obstacle(self.detail)


def one_of(obstacles: Iterable[Obstacle | None]) -> Obstacle | None:
    """Choose among the obstacles of several ranks. The choice does not depend on their order."""
    return max(filter(None, obstacles), default=None)
