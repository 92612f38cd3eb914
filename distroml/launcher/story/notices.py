"""Selection of the status messages that a launcher prints about a running job. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from distroml.common.text.losses import add_kind
from distroml.model.reports import GROWS

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, JobView

SETTLED_S: Final = 5.0
"""Time that a condition, such as a queued job or a suspended rank, must persist before it is reported."""
STALL_S: Final = 60.0
STALL_FACTOR: Final = 3
"""The factor by which a pause must exceed the longest earlier one to be reported as a stall.

Periodic evaluations are therefore reported at most once.
"""
_WAITING: Final = ("QUEUED", "RECOVERING", "PAUSED")


class Notices:
    """A source of messages about a job's failures, waits and stalls, each of which is returned only once."""

    def __init__(self) -> None:
        self._said: set[object] = set()
        self._warnings: set[str] = set()
        self._has_seen_job = False
        self._condition, self._condition_since_s = "", 0.0
        self._position, self._moved_s, self._longest_pause_s = (0, 0), 0.0, 0.0
        self._suspended_since_s: dict[int, float] = {}

    def needs_incidents(self, job: JobView) -> bool:
        """Return whether the last failure, or the recovery from it, has yet to be reported."""
        is_reported = ("recovered", job["generation"]) in self._said
        return job["status"] == "RECOVERING" or (job["incidents"] > 0 and not is_reported)

    def about(self, job: JobView, incidents: Sequence[IncidentView], now_s: float) -> list[str]:
        """Return the messages about a job's recoveries, waits and stalls that have not been reported yet."""
        if not self._has_seen_job:  # a host that joins late skips recoveries that are already over
            self._has_seen_job = True
            past = [incident for incident in incidents if _is_over(incident, job)]
            self._said.update(key for key, _ in _recoveries(job, past))
        notices = (
            *_recoveries(job, incidents),
            *self._lasting(job, now_s),
            *self._stall(job, now_s),
        )
        return self._unsaid(notices)

    def about_suspended(self, pids: Sequence[int], now_s: float) -> list[str]:
        """Return new messages about local ranks that remain suspended by a signal.

        Brief suspensions, such as a profiler's, are ignored.
        """
        self._suspended_since_s = {pid: self._suspended_since_s.get(pid, now_s) for pid in pids}
        text = "the rank with pid {0} is suspended; 'kill -CONT {0}' resumes it, and --hang-limit restarts a run that hangs"
        return self._unsaid(
            [
                (("suspended", pid, since_s), text.format(pid))
                for pid, since_s in self._suspended_since_s.items()
                if now_s - since_s >= SETTLED_S
            ]
        )

    def is_new_warning(self, text: str) -> bool:
        """Return whether no rank of this host has given such a warning yet, in any generation and with any figures."""
        return add_kind(self._warnings, text)

    def _unsaid(self, notices: Sequence[tuple[object, str]]) -> list[str]:
        lines = [text for key, text in notices if key not in self._said]
        self._said.update(key for key, _ in notices)
        return lines

    def _lasting(self, job: JobView, now_s: float) -> Iterator[tuple[object, str]]:
        is_catching_up = job["status"] not in _WAITING and self.needs_incidents(job)
        condition = "" if is_catching_up else _condition_of(job)
        if condition != self._condition:
            self._condition, self._condition_since_s = condition, now_s
        elif condition and now_s - self._condition_since_s >= SETTLED_S:
            yield (job["status"], job["generation"]), condition

    def _stall(self, job: JobView, now_s: float) -> Iterator[tuple[object, str]]:
        position, pause_s = (job["generation"], job["step"]), now_s - self._moved_s
        trains = job["status"] == "RUNNING" and self._position[1] > 0
        if position != self._position or not trains:
            self._longest_pause_s = max(self._longest_pause_s, pause_s if trains else 0.0)
            self._position, self._moved_s = position, now_s
        elif pause_s >= max(STALL_S, STALL_FACTOR * self._longest_pause_s):
            text = f"no step since step {job['step']}, {pause_s:.0f} s ago; the dashboard shows each rank's stack"
            advice = (
                ""
                if job["spec"].get("hang_limit_s")
                else ", and --hang-limit restarts a run that hangs"
            )
            yield position, text + advice


def _is_over(incident: IncidentView, job: JobView) -> bool:
    """Return whether a recovery has ended. That of a script without steps is known to have only once another follows."""
    following = incident["next_generation"]
    is_followed = following is not None and (
        following < job["generation"] or job["status"] == "RECOVERING"
    )
    return is_followed or incident["first_step_at"] is not None


def _recoveries(job: JobView, incidents: Sequence[IncidentView]) -> Iterator[tuple[object, str]]:
    for incident in incidents:
        if incident["next_generation"] is not None or job["status"] == "RECOVERING":
            reason = incident["reason"]
            growth = reason.partition(": ")[2]
            text = growth if growth.startswith(GROWS) else f"recovering from {reason}"
            yield ("failed", incident["number"]), text
        if incident["first_step_at"] is not None:
            step = incident["resume_step"]
            where = "" if step is None else f" from step {step}" if step else " from the beginning"
            yield ("recovered", incident["next_generation"]), f"training again{where}"


def _condition_of(job: JobView) -> str:
    """Describe why a job is waiting or could lose steps despite ``--in-place``, or return an empty string."""
    if job["status"] in _WAITING:
        return f"the run is {job['status'].lower()}: {job['reason']}"
    protection = job.get("protection")
    if (
        job["spec"].get("in_place")
        and job["step"] > 1
        and protection
        and protection["loses"] != "no_step"
    ):
        return "; ".join(
            filter(
                None,
                [
                    f"a failure would lose steps despite --in-place: {protection['reason']}",
                    protection["advice"],
                ],
            )
        )
    return ""
