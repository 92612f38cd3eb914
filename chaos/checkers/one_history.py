"""Guarantee: all nodes apply the same log, so each job has a single, consistent history.

Every response and observation yields a fact: a job's state, generation and so on at one log index. The checks are:

- Facts at the same index agree, whichever node reported them.
- The generation and the restart count never decrease as the index grows.
- The state follows the transition table, possibly by several transitions between observations. Terminal states are
  final.
- An acknowledged job exists at every later index.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from msgspec import Struct

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import FaultBegan, JobEnded, JobSeen, Operation, Outcome, Violation
from distroml.model import TERMINAL, TRANSITIONS, JobStatus

NAME = "one_history"


UNTOLD = -1


class Fact(Struct, frozen=True):
    """A job's state at one log index, according to one record. Fields that the record omits are None."""

    index: int
    state: str | None
    generation: int | None
    restarts: int | None
    checkpoint: int | None
    """The step of the newest checkpoint, None if there is none, or ``UNTOLD`` if the record omits it."""
    source: Any


def check(history: History, limits: Limits) -> list[Violation]:
    """Find facts that contradict each other."""
    violations = []
    paused = {
        fault.detail["job_id"] for fault in of(history, FaultBegan) if fault.kind == "job-pause"
    }
    for job_id, facts in facts_of(history).items():
        violations += _contradictions(job_id, facts)
        violations += _ways(job_id, facts, was_paused=job_id in paused)
    return violations + _forgotten(history)


def facts_of(history: History) -> dict[str, list[Fact]]:
    """Return the facts about each job, sorted by log index."""
    by_job: dict[str, list[Fact]] = defaultdict(list)
    for record in history:
        for job_id, fact in _told(record):
            by_job[job_id].append(fact)
    for facts in by_job.values():
        facts.sort(key=lambda fact: fact.index)
    return dict(by_job)


def _told(record: Any) -> list[tuple[str, Fact]]:
    """Extract the (job id, fact) pairs from a record."""
    match record:
        case JobSeen(log_index=int(index)):
            return [
                (
                    record.job_id,
                    Fact(
                        index,
                        record.state,
                        record.generation,
                        record.restarts,
                        record.checkpoint,
                        record,
                    ),
                )
            ]
        case Operation(outcome=Outcome.OK, log_index=int(index)):
            views = record.result.get("jobs")
            if views is None and record.job_id is not None and "state" in record.result:
                views = {record.job_id: record.result}
            return [
                (
                    job_id,
                    Fact(
                        index,
                        view["state"],
                        view["generation"],
                        view["restarts"],
                        view.get("checkpoint", UNTOLD),
                        record,
                    ),
                )
                for job_id, view in (views or {}).items()
            ]
        case JobEnded(log_index=int(index)) if record.state:
            return [(record.job_id, Fact(index, record.state, None, None, UNTOLD, record))]
    return []


def _contradictions(job_id: str, facts: list[Fact]) -> list[Violation]:
    violations: list[Violation] = []
    known: dict[tuple[int, str], Fact] = {}
    for fact in facts:
        for name, untold in _FIELDS.items():
            value = getattr(fact, name)
            if value == untold:
                continue
            other = known.setdefault((fact.index, name), fact)
            if getattr(other, name) != value:
                what = (
                    f"at index {fact.index} the {name} of job {job_id} is {getattr(other, name)} by one "
                    f"account and {value} by another"
                )
                violations.append(violation(NAME, what, [other.source, fact.source], job_id=job_id))
    return violations


_FIELDS = {"state": None, "generation": None, "restarts": None, "checkpoint": UNTOLD}
"""The fields that the log alone determines, each with the value that means "not reported"."""


def _ways(job_id: str, facts: list[Fact], *, was_paused: bool) -> list[Violation]:
    """Find counters that decreased and state transitions that are not allowed."""
    violations: list[Violation] = []
    newest: dict[str, Fact] = {}
    for fact in facts:
        for name in ("generation", "restarts"):
            value, before = getattr(fact, name), newest.get(name)
            if value is None:
                continue
            if before is not None and value < getattr(before, name):
                what = (
                    f"the {name} of job {job_id} fell from {getattr(before, name)} (index {before.index}) "
                    f"to {value} (index {fact.index})"
                )
                violations.append(
                    violation(NAME, what, [before.source, fact.source], job_id=job_id)
                )
            newest[name] = fact
        if fact.state is None:
            continue
        last = newest.get("state")
        if last is not None and not _may_become(str(last.state), fact.state, was_paused):
            verb = "ended" if last.state in TERMINAL else "was"
            what = f"job {job_id} {verb} {last.state} at index {last.index} and is {fact.state} at index {fact.index}"
            violations.append(violation(NAME, what, [last.source, fact.source], job_id=job_id))
        newest["state"] = fact
    return violations


def _closure() -> dict[str, frozenset[str]]:
    """Return the states that are reachable from each state by any number of transitions."""
    reach = {state.value: {other.value for other in after} for state, after in TRANSITIONS.items()}
    for _ in reach:
        for after in reach.values():
            after |= {more for state in list(after) for more in reach[state]}
    return {state: frozenset(after | {state}) for state, after in reach.items()}


_FOLLOWING = _closure()


def _may_become(before: str, after: str, was_paused: bool) -> bool:
    if after != before and after in (JobStatus.QUEUED, JobStatus.PAUSED) and not was_paused:
        return False  # no job of these runs is preempted
    return after in _FOLLOWING.get(before, frozenset())


def _forgotten(history: History) -> list[Violation]:
    """Find 404 responses for a job at a log index at which it existed."""
    submissions: dict[str, Operation] = {}
    for operation in of(history, Operation):
        if (
            operation.kind == "submit"
            and operation.outcome is Outcome.OK
            and operation.job_id is not None
        ):
            submissions.setdefault(operation.job_id, operation)
    violations = []
    for operation in of(history, Operation):
        submission = submissions.get(operation.job_id or "")
        if (
            operation.status != 404
            or submission is None
            or operation.log_index is None
            or submission.log_index is None
        ):
            continue
        if operation.log_index >= submission.log_index:
            what = (
                f"node {operation.node} does not know job {operation.job_id} at index {operation.log_index}; it was acknowledged "
                f"at index {submission.log_index}"
            )
            violations.append(
                violation(NAME, what, [submission, operation], job_id=operation.job_id)
            )
    return violations
