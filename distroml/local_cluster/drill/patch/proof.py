"""Pure functions that decide whether a drill tries a patch, and whether the patched run has proved it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from distroml.local_cluster.drill import verdicts
from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.patch.loops import Loop
from distroml.local_cluster.drill.patch.proposal import Proposal
from distroml.local_cluster.drill.patch.sources import diff
from distroml.local_cluster.drill.records import Run
from distroml.local_cluster.drill.verdicts import Patch, Report, Verdict

MAX_STEPS_LOST: Final = 1
_ERROR: Final = re.compile(r"\b\w*(?:Error|Exception): .*")
"""The last line of a traceback of the script, which is only quoted."""


def is_unprotected(calm: Run, report: Report | None = None) -> bool:
    """Return whether the program has trained, and neither recovers in place nor resumes from memory."""
    if report and report.recovery and report.recovery.kind in ("in_place", "from_memory"):
        return False
    steps = [record for record in calm.records if record.kind == "step"]
    return calm.steps > 1 and not calm.problem and steps[-1].loop_step is None


def why_not_tried(report: Report) -> str:
    """Return why no run can prove marks for the program of ``report``, or an empty string."""
    if report.verdict is Verdict.NOT_REPEATABLE:
        return "The program does not repeat its own weights, so no run can prove a patch."
    if report.verdict is Verdict.INCONCLUSIVE:
        return "The runs of the unchanged program could not be compared."
    return ""


def unproved(proposal: Proposal, root: Path, reason: str) -> Patch:
    """Return the report on marks for the code in ``root`` that are not proved."""
    return Patch(
        diff=diff_of(proposal).decode(errors="replace"),
        directory=str(root),
        lines=[f"{mark.place} distroml.{mark.function}" for mark in proposal.marks],
        marks=list(proposal.stored),
        packages=list(proposal.packages),
        reason=reason,
        notes=proposal.notes,
    )


def judge(
    proposal: Proposal, root: Path, calm: Run, runs: list[Run], landmarks: Landmarks
) -> Patch:
    """Return the report on a patch, given the undisturbed run of the unchanged program and the killed runs of the patched one."""
    reasons = (failure(calm, run) for run in runs)
    patch = unproved(proposal, root, next(filter(None, reasons), ""))
    patch.tried = verdicts.tried(landmarks, calm, runs)
    patch.recovery = verdicts.judge(calm, runs[0]).recovery
    patch.reason = patch.reason or _left_unmarked(proposal, landmarks)
    patch.held = not patch.reason
    patch.reason = patch.reason or _untried_round(proposal, landmarks, patch.tried)
    patch.proved = not patch.reason
    if warning := _warning(runs[0]):
        patch.notes = [f"The marked run announced: {warning}.", *patch.notes]
    return patch


def _left_unmarked(proposal: Proposal, landmarks: Landmarks) -> str:
    """Return why a patch may protect only the first round of a loop that it leaves as it is, or an empty string."""
    for loop in proposal.unmarked:
        if not _trains_once(loop, proposal, landmarks):
            return f"It protects only the first round of the loop at {loop.place}."
    return ""


def _untried_round(proposal: Proposal, landmarks: Landmarks, tried: verdicts.Tried) -> str:
    """Return why the kills say nothing about a later round of a marked outer loop, or an empty string."""
    for loop in proposal.epochs:
        steps = landmarks.rounds.get(loop.place, [] if loop.targets else landmarks.first_steps)
        is_tried = steps and any(trial.kill.step >= steps[0] for trial in tried.trials)
        if not (is_tried or loop.has_one_round or _trains_once(loop, proposal, landmarks)):
            return (
                f"It has held in the first round of the loop at {loop.place}, and no later one was tried. Raise "
                "--steps, or give the script less data."
            )
    return ""


def _trains_once(loop: Loop, proposal: Proposal, landmarks: Landmarks) -> bool:
    """Return whether a loop was seen to its end, and trained in only one round. Only a loop with a variable shows that."""
    has_ended = landmarks.is_whole or any(
        loop.is_within(outer) and outer.place in landmarks.rounds for outer in proposal.epochs
    )
    return has_ended and bool(loop.targets) and loop.place not in landmarks.rounds


def diff_of(proposal: Proposal) -> bytes:
    """Return the patch as a unified diff, in the encodings of its files."""
    return b"".join(diff(file, *change) for file, change in sorted(proposal.changes.items()))


def failure(calm: Run, patched: Run) -> str:
    """Return why a killed run of the marked program speaks against the patch, or an empty string."""
    report = verdicts.judge(calm, patched)
    recovery, error = report.recovery, _last_error(patched)
    told = f" ({error})" if error and error.partition(" (")[0] not in patched.problem else ""
    if patched.problem:
        when = "After" if patched.killed_at_ns else "Before"
        return f"{when} the kill, the marked program {patched.problem}{told}"
    if recovery is None or report.same_weights is None:
        return report.explanation
    if verdicts.explain_early_divergence(calm, patched):
        return "Even before the kill, the marked program had other weights than the unchanged one."
    # A start that had loaded its snapshot may have failed, and the next one used the script's own save.
    if dropped := patched.told("dropped"):
        return f"The marked program did not resume from memory: {dropped}{told}."
    # A kill shows nothing about the steps after it, and soon after a snapshot it repeats few steps in any case.
    missed = sorted({record.step for record in patched.records if record.kind == "missed"})
    if len(missed) > 1 or (missed and missed[0] >= calm.steps - 1):
        return (
            f"The marked program took no snapshot after step {missed[0]}: {patched.told('missed')}."
        )
    if recovery.kind != "from_memory":
        why = recovery.reason or "it gave no reason"
        return f"The marked program did not resume from memory: {why}."
    if not report.same_weights:
        said = patched.told("differs")
        return (
            f"The marked program resumed, but ended with other weights{f': {said}' * bool(said)}."
        )
    if recovery.steps_lost > MAX_STEPS_LOST:
        return f"The marked program repeated {recovery.steps_lost} steps."
    return ""


def _warning(patched: Run) -> str:
    protection = patched.protection
    if protection is None or protection.loses == "no_step":
        return ""
    return "; ".join(filter(None, (protection.reason, protection.advice)))


def _last_error(run: Run) -> str:
    matches = filter(None, map(_ERROR.search, reversed(run.log)))
    return next((match[0].rstrip(".") for match in matches), "")
