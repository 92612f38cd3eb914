"""Detection of changed jobs, for clients that display job lists.

While there are readers, the node periodically diffs its jobs against the previous poll, once for all readers. A burst
of submissions thus becomes one message, and applying the log costs nothing extra. The stream cannot be resumed: its
first message means that any job may have changed.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.http.services import Services
from distroml.http.streams.messages import HEARTBEAT, Message
from distroml.model import Job
from distroml.model.accounts import ALL_PROJECTS, Caller

MAX_IDS = 1000
"""The maximum length of each list of job ids in a message."""
MAX_DIFFS = 16
"""The number of retained diffs. A reader that falls further behind is notified that any job may have changed."""
CHANGES = "changes"

_Projects = dict[str, str]
"""The project of each job, by id."""


class ChangesMessage(Struct, frozen=True, tag=CHANGES, tag_field="type", kw_only=True):
    """The ids of the jobs that have changed since the last message. Sent at most once per second."""

    changed: Annotated[
        list[str], Meta(description="jobs that are new, or whose status, labels or record changed")
    ]
    progressed: Annotated[list[str], Meta(description="jobs whose workers changed step or phase")]
    removed: list[str]
    complete: Annotated[
        bool,
        Meta(
            description=f"false if any job may have changed: in the first message, after the reader fell far behind, and when a list would exceed {MAX_IDS} ids"
        ),
    ]


_ANYTHING = ChangesMessage(changed=[], progressed=[], removed=[], complete=False)


class _JobDiff(Struct, frozen=True):
    """The jobs that changed, progressed or were removed between two polls."""

    changed: _Projects
    progressed: _Projects
    removed: _Projects


class JobChanges:
    """Polls a node's jobs for changes, and streams to each reader those in the reader's projects."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._readers = 0
        self._diffs: deque[_JobDiff] = deque(maxlen=MAX_DIFFS)
        self._count = 0
        self._due_s = 0.0
        self._jobs: Mapping[str, Job] = {}
        self._workers: set[tuple[object, ...]] = set()

    async def follow(self, caller: Caller) -> AsyncGenerator[Message]:
        """Yield change messages for the caller's jobs, and heartbeats, indefinitely."""
        settings = self._services.settings
        if not self._readers:
            self._jobs, self._workers = self._services.state().jobs, self._worker_facts()
        self._readers += 1
        try:
            seen, beat_at = self._count, time.monotonic()
            yield _encoded(_ANYTHING)
            while True:
                await asyncio.sleep(settings.stream_resource_s)
                self._poll()
                message, seen = self._since(seen, caller), self._count
                if message is not None:
                    yield _encoded(message)
                elif time.monotonic() - beat_at >= settings.stream_heartbeat_s:
                    beat_at = time.monotonic()
                    yield HEARTBEAT
        finally:
            self._readers -= 1
            if not self._readers:
                self._jobs, self._workers = {}, set()
                self._diffs.clear()

    def _poll(self) -> None:
        if time.monotonic() < self._due_s:
            return
        self._due_s = time.monotonic() + self._services.settings.stream_resource_s
        self._services.keep_reports()
        before, jobs, workers = self._jobs, self._services.state().jobs, self._worker_facts()
        diff = _JobDiff({}, {}, {})
        if jobs is not before:
            diff.changed.update(
                (key, job.project) for key, job in jobs.items() if before.get(key) is not job
            )
            diff.removed.update((key, before[key].project) for key in before.keys() - jobs.keys())
        moved = {str(job_id) for job_id, *_ in workers ^ self._workers}
        diff.progressed.update((key, jobs[key].project) for key in moved if key in jobs)
        self._jobs, self._workers = jobs, workers
        self._diffs.append(diff)
        self._count += 1

    def _worker_facts(self) -> set[tuple[object, ...]]:
        return {
            (fact.job_id, fact.rank, fact.phase, fact.step, int(fact.data_waiting_s))
            for node in self._services.observed().values()
            for fact in node.report.workers
        }

    def _since(self, seen: int, caller: Caller) -> ChangesMessage | None:
        missed = self._count - seen
        if missed > len(self._diffs):
            return _ANYTHING
        diffs = list(self._diffs)[len(self._diffs) - missed :]
        removed = _readable([diff.removed for diff in diffs], caller)
        changed = _readable([diff.changed for diff in diffs], caller)
        progressed = _readable([diff.progressed for diff in diffs], caller)
        longest = max(map(len, (removed, changed, progressed)))
        if longest > MAX_IDS:
            return _ANYTHING
        if not longest:
            return None
        return ChangesMessage(
            changed=sorted(changed & self._jobs.keys()),
            progressed=sorted(progressed & self._jobs.keys()),
            removed=sorted(removed - self._jobs.keys()),
            complete=True,
        )


def _readable(parts: list[_Projects], caller: Caller) -> set[str]:
    roles = caller.roles
    if ALL_PROJECTS in roles:
        return set[str]().union(*parts)
    return {key for part in parts for key, project in part.items() if project in roles}


def _encoded(message: ChangesMessage) -> Message:
    return Message(CHANGES, msgspec.json.encode(message))
