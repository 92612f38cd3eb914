"""Tells the worker to which files this process appends, since a restart appends to them again."""

from __future__ import annotations

import os
import time

from ..hooks.table import SAVES
from ..line import FILE_CLOCK, LAUNCHER, Line
from ..workdir import events

MAX_FILES, MAX_PATH_CHARACTERS = 16, 200


def watch(line: Line) -> None:
    """Report each file once, and whether it still has what was written before this start."""
    began_ns, ours = time.clock_gettime_ns(FILE_CLOCK), os.environ[LAUNCHER]
    told: set[str] = set()

    def opens(event: events.Event) -> None:
        path = event.path
        is_new = event.flags & os.O_APPEND and path not in told and len(told) < MAX_FILES
        if is_new and path and not path.startswith(ours):
            told.add(path)
            status = events.status_of(path)
            is_old = status is not None and status.st_size > 0 and status.st_mtime_ns < began_ns
            line.tell("Appends", path[-MAX_PATH_CHARACTERS:], is_old)

    events.subscribe(SAVES, [events.WRITE], opens, samples=True)
