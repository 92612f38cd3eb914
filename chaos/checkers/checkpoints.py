"""Guarantee: every listed checkpoint is intact, and external damage is detected before it matters.

Every byte is verified at the end of the run, after the harness has undone its faults. A committed checkpoint must pass,
and the newest one whose commit was announced must be listed. The cluster may mark a checkpoint as corrupt only if a
fault damaged one of its files. ``same_result`` catches the undetected use of a damaged checkpoint.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import EventSeen, FaultBegan, FaultEnded, JobEnded, Violation

NAME = "checkpoints"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find checkpoints that are missing, or corrupt without a fault to explain it."""
    faults = of(history, FaultBegan)
    healed = {record.fault for record in of(history, FaultEnded)}
    violations = []
    for ended in of(history, JobEnded):
        for step, problem in ended.checkpoints.items():
            damage = _damage(faults, ended.job_id, step)
            if problem and (damage is None or damage.fault in healed):
                what = f"checkpoint {step} of job {ended.job_id} is committed and does not verify: {problem}"
                violations.append(violation(NAME, what, [ended], job_id=ended.job_id))
        for step, reason in ended.corrupt.items():
            if _damage(faults, ended.job_id, step) is None:
                what = f"checkpoint {step} of job {ended.job_id} was found to be corrupt, and nobody damaged it: {reason}"
                violations.append(violation(NAME, what, [ended], job_id=ended.job_id))
    return violations + _forgotten(history)


def _forgotten(history: History) -> list[Violation]:
    """Find jobs whose newest committed checkpoint is not listed. Retention may remove only older ones."""
    newest: dict[str, EventSeen] = {}
    for event in of(history, EventSeen):
        if event.name == "checkpoint_committed" and event.job_id is not None:
            before = newest.get(event.job_id)
            if before is None or event.data["step"] > before.data["step"]:
                newest[event.job_id] = event
    violations = []
    for ended in of(history, JobEnded):
        commit = newest.get(ended.job_id)
        if commit is None or not ended.state or ended.error:
            continue
        if commit.data["step"] not in ended.checkpoints:
            what = f"checkpoint {commit.data['step']} of job {ended.job_id} was committed, the newest, and is not listed"
            violations.append(violation(NAME, what, [commit, ended], job_id=ended.job_id))
    return violations


def _damage(faults: list[FaultBegan], job_id: str, step: int) -> FaultBegan | None:
    """Return the fault that damaged a file of this checkpoint, if any."""
    directory = f"/ckpt_step_{step:08d}/"
    for fault in faults:
        path = str(fault.detail.get("file", ""))
        if directory in path and f"/{job_id}/" in f"/{path}":
            return fault
    return None
