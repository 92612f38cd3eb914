"""Hurries a script whose steps are discarded to the boundary of its outermost marked loop.

An inner loop's iterable cannot be made anew from within. The script therefore ends its epoch, and enters the saved one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside.fronts.loops.data.cursor import END
from distroml.runtime.script.inside.fronts.loops.loop import Loop


def next_item(loop: Loop, *, wants_step: bool) -> Any:
    """Return the next item of an inner loop, or ``END`` as soon as the script can do without more."""
    # After a loop, the script expects some results. A call of ``next`` expects an item.
    if wants_step or not loop.cursor.count or not (loop.site and loop.site.statement):
        return loop.cursor.fetch()
    loop.cursor.has_ended = True
    return END


def why_not_back(loops: Iterable[Loop]) -> Obstacle | None:
    """Return why these loops could not return to an earlier step in this process, or None."""
    for cursor in (loop.cursor for loop in loops):
        if cursor.count and not cursor.can_go_back:
            return NotWarm.ONE_WAY_LOOP(loop=cursor.name)
    return None


def rewind(outermost: Loop, others: Iterable[Loop]) -> None:
    """Make the loops as a restarted script has them when it first comes to the outermost one."""
    for loop in (outermost, *others):
        if loop.cursor.count:
            loop.cursor.rewind()
        loop.start = loop.round_start = loop.before_body = None
        loop.arrivals = {}
