"""Tells where the ranks stand when no step has come for long. It does no I/O of its own.

A long evaluation, save or download looks like a hang. So this only describes, until a signal ends the run.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from distroml.cli.report.verdicts import evidence_lines, verdict_lines, wrapped
from distroml.common.text.quantities import duration

if TYPE_CHECKING:
    from distroml.client.types import JobView, StacksView

STALL_S: Final = 60.0
STALL_FACTOR: Final = 3
"""The factor by which a pause must exceed the longest earlier one, so that periodic evaluations are told at most once."""
SIGNAL_STALL_S, SIGNAL_STALL_FACTOR = 15.0, 1.5
"""The same for a pause that a signal ends."""
SECOND_LOOK_S: Final = 3.0
"""The time between the two looks that show whether anything moves."""
BUSY_FACTOR: Final = 4
"""The factor by which a stall must have grown before the places of ranks that move are told too."""
_ADVICE: Final = "  To restart after such a pause, set --hang-limit."
_ALIVE: Final = ("STARTING", "RUNNING", "CHECKPOINTING")

Look = Callable[[], "StacksView | None"]
"""Takes the brief form of the ranks' stacks, or returns None if the node has no answer."""


class Stalls:
    """A source of messages about the pauses between a job's steps."""

    def __init__(self, columns: int) -> None:
        self._columns = columns
        self._position: tuple[int, int] | None = None
        """The generation and step, or None while the job has no ranks."""
        self._has_stepped = self._is_noted = False
        self._moved_s = self._longest_s = 0.0
        self._due_s = math.inf
        """The length of the pause at which to look next."""
        self._seen: object = None
        """Where the ranks stood at the last look, if none of them was computing."""
        self._is_second_look = False
        self.closing: list[str] = []
        """The summary of the verdict at a signal, to be repeated below the tracebacks that the signal causes."""

    def about(self, job: JobView, now_s: float, look: Look) -> list[str]:
        """Take the job's progress, and return the lines about a stall that are due."""
        position = (job["generation"], job["step"]) if job["status"] in _ALIVE else None
        pause_s = now_s - self._moved_s
        if position is None or position != self._position:
            is_step = position and self._position and position[0] == self._position[0]
            has_ended = bool(is_step) and self._is_noted
            self._advance(position, now_s)
            return [f"the pause has ended after {duration(pause_s)}"] if has_ended else []
        if pause_s < self._due_s:
            return []
        taken, before = look(), self._seen
        self._seen = _places(taken)
        is_still = self._seen is not None and self._seen == before
        self._is_second_look = not (self._seen is None or is_still or self._is_second_look)
        if self._is_second_look:
            self._due_s = pause_s + SECOND_LOOK_S
            return []
        self._due_s = 2 * pause_s
        is_overlong = self._has_stepped and pause_s >= BUSY_FACTOR * self._limit_s()
        if taken is not None and (is_still or is_overlong):
            self._due_s, self._is_noted = math.inf, True
            advice = [] if job["spec"].get("hang_limit_s") else wrapped(_ADVICE, self._columns)
            return [*self._observation(taken, pause_s), *advice]
        if self._is_noted or not self._has_stepped:  # a script may have no steps at all
            return []
        self._is_noted = True
        more = "; the ranks are still at work" if taken and taken.get("is_computing") else ""
        return wrapped(self._pause(pause_s) + more, self._columns)

    def at_signal(self, now_s: float, look: Look) -> list[str]:
        """Return the lines on the stall that a signal is about to end, if there is one."""
        pause_s = now_s - self._moved_s
        is_long = pause_s >= max(SIGNAL_STALL_S, SIGNAL_STALL_FACTOR * self._longest_s)
        taken = look() if self._position is not None and is_long else None
        if taken is None or not (verdict := taken.get("if_stalled")) or not taken["stacks"]:
            return []
        is_idle = not taken.get("is_computing")
        # Without steps, one look cannot tell a stall from an ordinary wait.
        is_still = is_idle and _places(taken) == self._seen
        if is_still or (is_idle and self._has_stepped):
            lead = f"{self._pause(pause_s)}. Unless such a pause is normal, "
            self.closing = wrapped(f"before the signal, {lead}{verdict['summary']}", self._columns)
            return verdict_lines(verdict, lead, columns=self._columns)
        if self._has_stepped or (is_idle and verdict.get("ranks")):
            return self._observation(taken, pause_s)
        return []

    def _advance(self, position: tuple[int, int] | None, now_s: float) -> None:
        before = self._position
        is_step = position is not None and before is not None and position[0] == before[0]
        if is_step and self._has_stepped:
            self._longest_s = max(self._longest_s, now_s - self._moved_s)
        # At the first sight of a job, its step may be the last one for long.
        is_first_sight = position is not None and before is None and position[0] == 1
        self._has_stepped = position is not None and position[1] > 0 and (is_step or is_first_sight)
        self._position, self._moved_s, self._due_s = position, now_s, self._limit_s()
        self._seen, self._is_noted, self._is_second_look = None, False, False

    def _limit_s(self) -> float:
        return max(STALL_S, STALL_FACTOR * self._longest_s)

    def _pause(self, pause_s: float) -> str:
        assert self._position is not None
        if not self._has_stepped:
            return f"no step in the {duration(pause_s)} since the start"
        return f"no step since step {self._position[1]}, {duration(pause_s)} ago"

    def _observation(self, taken: StacksView, pause_s: float) -> list[str]:
        text = f"{self._pause(pause_s)}. That may be harmless, as in an evaluation, a save or a download. The ranks are here:"
        verdict = taken.get("if_stalled")
        places = evidence_lines(verdict, self._columns) if verdict else []
        return [*wrapped(text, self._columns), *places]


def _places(taken: StacksView | None) -> object:
    """Return what stays the same while nothing moves on any rank, or None if a rank computes."""
    if taken is None or taken.get("is_computing") or not (verdict := taken.get("if_stalled")):
        return None
    return verdict.get("evidence"), taken.get("position")
