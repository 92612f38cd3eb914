"""Guarantee: a generation has no effect once it has been superseded.

The checks are:

- Checkpoints are committed in generation order, each by the generation that is current at the commit's log index. An
  earlier generation may still commit if a planned change lets it train until the handover, or if its survivors resumed
  at or after the checkpoint's step.
- A recovery rolls back no further than the newest intact checkpoint of the failed generation or an earlier one, and
  reports the number of lost steps correctly.
- The exit of a process fails only one generation.
- Within a generation, each rank reports its steps in increasing order.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections import defaultdict

from chaos.checkers.facts import History, Limits, of, violation
from chaos.checkers.items import metric
from chaos.records import EventSeen, Incident, JobEnded, JobSeen, Streamed, Violation

NAME = "fencing"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find all effects of stale generations."""
    return [
        *_order(history),
        *_commits(history),
        *_resumed(history),
        *_ended_twice(history),
        *_order_of_steps(history),
    ]


def _ended_twice(history: History) -> list[Violation]:
    """Find worker failures that failed more than one generation."""
    first: dict[tuple[str, str], Incident] = {}
    violations = []
    for incident in of(history, Incident):
        if not incident.culprit:
            continue
        before = first.setdefault((incident.job_id, incident.culprit), incident)
        if before.generation != incident.generation:
            what = (
                f"{incident.culprit} failed generation {before.generation} of job {incident.job_id}, and "
                f"generation {incident.generation} as well: {incident.reason}"
            )
            violations.append(violation(NAME, what, [before, incident], job_id=incident.job_id))
    return violations


def _order(history: History) -> list[Violation]:
    violations = []
    for job in of(history, JobEnded):
        by_step = sorted(job.checkpoint_generations.items())
        for (step, generation), (later, other) in itertools.pairwise(by_step):
            if other < generation:
                what = (
                    f"checkpoint {later} of job {job.job_id} is of generation {other}, and checkpoint {step} "
                    f"before it of generation {generation}"
                )
                violations.append(violation(NAME, what, [job], job_id=job.job_id))
    return violations


def _commits(history: History) -> list[Violation]:
    """Find checkpoints that a generation committed after it had been replaced."""
    of_job: dict[str, dict[int, int]] = defaultdict(dict)
    planned: set[tuple[str, int]] = set()
    commits: dict[tuple[str, int], EventSeen] = {}
    for record in history:
        match record:
            case EventSeen(job_id=str(job_id), name="state"):
                of_job[job_id][record.log_index] = int(record.data["generation"])
            case EventSeen(job_id=str(job_id), name="checkpoint_committed"):
                commits[job_id, int(record.data["step"])] = record
            case JobSeen(log_index=int(index)):
                of_job[record.job_id].setdefault(index, record.generation)
                if record.planned:
                    planned.add((record.job_id, record.generation))
    violations = []
    for ended in of(history, JobEnded):
        known = sorted(of_job[ended.job_id].items())
        for step, generation in ended.checkpoint_generations.items():
            commit = commits.get((ended.job_id, step))
            if commit is None or not known:
                continue
            position = bisect_right(known, commit.log_index, key=lambda pair: pair[0])
            if not position:
                continue
            current = known[position - 1][1]
            if generation >= current:
                continue
            relieved = all(
                (ended.job_id, number) in planned for number in range(generation + 1, current + 1)
            )
            whole = any(
                incident.job_id == ended.job_id
                and (incident.generation, incident.next_generation) == (generation, current)
                and incident.resume_step is not None
                and incident.resume_step >= step
                for incident in of(history, Incident)
            )
            if not relieved and not whole:
                what = (
                    f"checkpoint {step} of job {ended.job_id} was committed by generation {generation} at index "
                    f"{commit.log_index}, when generation {current} had taken its place"
                )
                violations.append(violation(NAME, what, [commit, ended], job_id=ended.job_id))
    return violations


def _resumed(history: History) -> list[Violation]:
    """Find recoveries that rolled back too far or misreported the lost steps."""
    ends = {job.job_id: job for job in of(history, JobEnded)}
    violations = []
    for incident in of(history, Incident):
        ended = ends.get(incident.job_id)
        if ended is None or incident.resume_step is None:
            continue
        saved = [
            step
            for step, generation in ended.checkpoint_generations.items()
            if generation <= incident.generation and step not in ended.corrupt
        ]
        newest = max(saved, default=0)
        if incident.resume_step < newest and not _fell_back(history, incident.job_id):
            what = (
                f"generation {incident.next_generation} of job {incident.job_id} went on from step {incident.resume_step}, though "
                f"checkpoint {newest} had been committed before"
            )
            violations.append(violation(NAME, what, [incident, ended], job_id=incident.job_id))
        if incident.steps_lost != max(0, incident.highest_step - incident.resume_step):
            what = (
                f"the incident of generation {incident.generation} of job {incident.job_id} tells of {incident.steps_lost} lost "
                f"steps; it failed at {incident.highest_step} and resumed at {incident.resume_step}"
            )
            violations.append(violation(NAME, what, [incident], job_id=incident.job_id))
    return violations


def _fell_back(history: History, job_id: str) -> bool:
    """Return whether any checkpoint of the job was reported corrupt, even one that has since been removed."""
    return any(
        event.job_id == job_id and event.name == "checkpoint_corrupt"
        for event in of(history, EventSeen)
    )


def _order_of_steps(history: History) -> list[Violation]:
    violations = []
    for stream in of(history, Streamed):
        if not stream.reference or stream.stream != "metrics":
            continue
        last: dict[tuple[int, int], int] = {}
        for item in stream.items:
            generation, rank, step, evaluated, _ = metric(item)
            before = last.get((generation, rank))
            if evaluated:
                continue
            if before is not None and step <= before:
                what = f"rank {rank} of generation {generation} of job {stream.job_id} told step {step} after step {before}"
                violations.append(violation(NAME, what, job_id=stream.job_id, at_s=stream.at_s))
            last[generation, rank] = step
    return violations
