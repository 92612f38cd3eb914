"""Job statuses and the transitions between them."""

from __future__ import annotations

from enum import StrEnum


class JobStatus(StrEnum):
    """The lifecycle status of a job."""

    QUEUED = "QUEUED"
    STARTING = "STARTING"
    RUNNING = "RUNNING"
    CHECKPOINTING = "CHECKPOINTING"
    RECOVERING = "RECOVERING"
    PAUSED = "PAUSED"
    STOPPING = "STOPPING"
    COMPLETED = "COMPLETED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"

    @property
    def is_terminal(self) -> bool:
        """Whether this status is final."""
        return self in TERMINAL


STOPPED = "STOPPED"
"""The outcome of a job that was stopped on request. Its status is CANCELLED."""

_S = JobStatus
WITHOUT_SLOTS = frozenset({_S.QUEUED, _S.PAUSED})
"""States of an active job that has no processes: it has not started, or has released its slots."""
_INTERRUPTED = WITHOUT_SLOTS | {_S.FAILED, _S.CANCELLED}
TRANSITIONS: dict[JobStatus, frozenset[JobStatus]] = {
    _S.QUEUED: frozenset({_S.STARTING, _S.PAUSED, _S.FAILED, _S.CANCELLED}),
    _S.STARTING: _INTERRUPTED | {_S.RUNNING, _S.RECOVERING, _S.STOPPING},
    _S.RUNNING: _INTERRUPTED | {_S.CHECKPOINTING, _S.RECOVERING, _S.STOPPING, _S.COMPLETED},
    _S.CHECKPOINTING: _INTERRUPTED | {_S.RUNNING, _S.RECOVERING, _S.STOPPING, _S.COMPLETED},
    _S.RECOVERING: _INTERRUPTED | {_S.STARTING},
    _S.PAUSED: frozenset({_S.QUEUED, _S.CANCELLED}),
    _S.STOPPING: frozenset({_S.COMPLETED, _S.FAILED, _S.CANCELLED}),
    _S.COMPLETED: frozenset(),
    _S.FAILED: frozenset(),
    _S.CANCELLED: frozenset(),
}
"""The statuses that may follow each status. The diagram in the docs is drawn from this table."""

TERMINAL = frozenset(status for status, following in TRANSITIONS.items() if not following)
ACTIVE = frozenset(TRANSITIONS) - TERMINAL
ASSIGNED = frozenset({_S.STARTING, _S.RUNNING, _S.CHECKPOINTING, _S.STOPPING})
"""States in which the current generation's members should have workers."""
ADMITTED = ACTIVE - WITHOUT_SLOTS
"""States in which a job counts against its project's quota."""
WAITING = ACTIVE - ASSIGNED - {_S.PAUSED}
"""States in which a job waits for slots, or for another precondition of its next generation."""
LIMITABLE = ADMITTED - {_S.STOPPING}
"""States in which a run can reach its time limit or be asked to release its slots."""
