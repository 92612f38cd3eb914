"""The leader's loop that schedules the tracker exports of all jobs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from distroml.common.wakeups import pause
from distroml.runtime.integrations.trackers.follower import Follower, Sources

POLL_INTERVAL_S = 0.5
JOBS_PER_TURN = 500
MAX_TURNS = 32
"""The maximum number of concurrent export rounds across all jobs. This also bounds their load on the Raft log."""
MAX_TURNS_PER_TRACKER = 4
"""The limit on concurrent export rounds per project and tracker, so that an unresponsive server blocks no others."""


class _Key(NamedTuple):
    project: str
    tracker: str
    job_id: str


class TrackingService:
    """Schedules the export of jobs to experiment trackers. It runs on every node but acts only on the leader."""

    def __init__(self, sources: Sources, leads: Callable[[], bool]) -> None:
        self._sources, self._leads = sources, leads
        self._followers: dict[_Key, Follower] = {}
        self._turns: dict[_Key, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Start the export rounds of jobs as they become due, until cancelled."""
        try:
            while True:
                await pause(POLL_INTERVAL_S)
                acts = self._leads() and self._sources.state().may_act_outside
                self._followers = await self._wanted() if acts else {}
                self._turns = {key: turn for key, turn in self._turns.items() if not turn.done()}
                for key, turn in self._turns.items():
                    if key not in self._followers:
                        turn.cancel()
                self._begin_turns()
        finally:
            for turn in self._turns.values():
                turn.cancel()
            self._sources.sinks.close()

    async def _wanted(self) -> dict[_Key, Follower]:
        """Return an exporter for each unfinished tracker of the jobs that have started or finished."""
        followers = {}
        tracked = [job for job in self._sources.state().jobs.values() if job.trackers]
        for number, job in enumerate(tracked, 1):
            for tracker, progress in job.trackers.items():
                if (job.generation or job.terminal) and not progress.status.is_terminal:
                    key = _Key(job.project, tracker, job.job_id)
                    followers[key] = self._followers.get(key) or Follower(
                        self._sources, job, tracker
                    )
            if number % JOBS_PER_TURN == 0:
                await asyncio.sleep(0)
        return followers

    def _begin_turns(self) -> None:
        """Start the export rounds that are due, most overdue first, within the concurrency limits."""
        now_s = self._sources.monotonic()
        busy = Counter((key.project, key.tracker) for key in self._turns)
        for key, follower in sorted(self._followers.items(), key=lambda item: item[1].due_s):
            if follower.due_s > now_s or len(self._turns) >= MAX_TURNS:
                return
            if busy[key.project, key.tracker] < MAX_TURNS_PER_TRACKER and key not in self._turns:
                busy[key.project, key.tracker] += 1
                self._turns[key] = asyncio.create_task(follower.turn(), name="follower")
