"""Replay of recent job events from a log position, and notification of the streams that wait for new ones.

``node`` wires it to the replica: ``JobEvents(replica.recent_events)`` and ``replica.listen(events.applied)``.
Readers pull, so that a slow one costs nothing: there is no queue per reader. A position is a log index and the
ordinal of the event among those of its entry, hence the same on every node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager

from msgspec import Struct

from distroml.http.streams.wakes import Wakes
from distroml.model import Event
from distroml.model.commands import Entry, Outcome


class Position(Struct, frozen=True, order=True, array_like=True):
    """The position of the next event to send: a log index and an ordinal among that entry's events."""

    index: int
    ordinal: int = 0


class JobEvents:
    """Replays the recent events of jobs, and wakes the readers that wait for new ones.

    Args:
        recent: the last events of a job in log order, bounded (``Replica.recent_events``).
    """

    def __init__(self, recent: Callable[[str], Iterable[Event]]) -> None:
        self._recent = recent
        self._wakes = Wakes()

    def applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Wake the readers of the jobs that an applied entry affected. This is a replica listener.

        ``entry`` is None when a Raft snapshot replaced the state; all readers are woken then.
        """
        jobs = {event.job_id for event in events} if entry is not None else self._wakes.jobs
        for job_id in jobs:
            self._wakes.wake(job_id or "")

    def since(
        self, job_id: str, position: Position, submit_index: int
    ) -> tuple[list[tuple[Event, Position]], bool]:
        """Return the job's events from ``position`` on, and whether all of them are still retained.

        Each event is paired with the position that follows it. ``submit_index`` is the log index of the job's first
        event.
        """
        numbered = list(_numbered(self._recent(job_id)))
        following = [(e, Position(p.index, p.ordinal + 1)) for e, p in numbered if p >= position]
        complete = bool(numbered) and (
            numbered[0][1].index == submit_index or numbered[0][1] < position
        )
        return following, complete

    def watch(self, job_id: str, wake: asyncio.Event) -> AbstractContextManager[None]:
        """Return a context in which ``wake`` is set whenever the job changes. The reader clears it."""
        return self._wakes.watch(job_id, wake)


def _numbered(events: Iterable[Event]) -> Iterator[tuple[Event, Position]]:
    index, ordinal = -1, 0
    for event in events:
        ordinal = ordinal + 1 if event.index == index else 0
        index = event.index
        yield event, Position(index, ordinal)
