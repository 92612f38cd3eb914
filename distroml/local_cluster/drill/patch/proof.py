"""Pure functions that decide whether a drill tries a patch, and whether the patched run has proved it."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from distroml.local_cluster.drill import verdicts
from distroml.local_cluster.drill.patch.proposal import Proposal
from distroml.local_cluster.drill.patch.sources import diff
from distroml.local_cluster.drill.records import Run
from distroml.local_cluster.drill.verdicts import Patch, Report, Verdict

MAX_STEPS_LOST: Final = 1
_ERROR: Final = re.compile(r"\b\w*(?:Error|Exception): .*")
_DIFFERENCE: Final = re.compile(r"(?<=distroml: ).*\bdiffers?\b.*")
_DROPPED: Final = re.compile(r"(?<=distroml: ).* goes on from its own state")


def is_unprotected(calm: Run, report: Report) -> bool:
    """Return whether the program has trained, and neither recovers in place nor resumes from memory."""
    if report.recovery and report.recovery.kind in ("in_place", "from_memory"):
        return False
    steps = [record for record in calm.records if record.kind == "step"]
    return calm.steps > 1 and not calm.problem and steps[-1].loop_step is None


def why_not_tried(proposal: Proposal, report: Report) -> str:
    """Return why a run cannot prove ``proposal``, or an empty string."""
    if outside := next(filter(os.path.isabs, proposal.changes), None):
        return (
            f"{outside} is outside of the folder that the drill copies. To prove the patch, drill in a folder that "
            "has the source of that package."
        )
    if report.verdict is Verdict.NOT_REPEATABLE:
        return "The program does not repeat its own weights, so no run can prove a patch."
    if report.verdict is Verdict.INCONCLUSIVE:
        return "The runs of the unchanged program could not be compared."
    return ""


def unproved(proposal: Proposal, root: Path, reason: str) -> Patch:
    """Return the report on a patch to the code in ``root`` that is not proved."""
    directory = folder_of(proposal, root)
    return Patch(
        diff=diff_of(proposal, root).decode(errors="replace"),
        directory=str(directory),
        lines=[f"{mark.place} distroml.{mark.function}" for mark in proposal.marks],
        reason=reason,
        notes=proposal.notes,
    )


def judge(proposal: Proposal, root: Path, calm: Run, patched: Run) -> Patch:
    """Return the report on a patch, given the undisturbed run of the unchanged program and the killed run of the patched one."""
    report = verdicts.judge(calm, patched)
    patch = unproved(proposal, root, _failure(report, calm, patched))
    patch.proved, patch.recovery = not patch.reason, report.recovery
    if warning := _warning(patched):
        patch.notes = [f"The patched run announced: {warning}.", *patch.notes]
    return patch


def folder_of(proposal: Proposal, root: Path) -> Path:
    """Return the folder in which the diff applies."""
    files = [root / file for file in proposal.changes]
    if all(file.is_relative_to(root) for file in files):
        return root
    return Path(os.path.commonpath([file.parent for file in files]))


def diff_of(proposal: Proposal, root: Path) -> bytes:
    """Return the patch as a unified diff, in the encodings of its files."""
    folder = folder_of(proposal, root)
    return b"".join(
        diff((root / file).relative_to(folder).as_posix(), *change)
        for file, change in sorted(proposal.changes.items())
    )


def _failure(report: Report, calm: Run, patched: Run) -> str:
    recovery, error = report.recovery, _last(_ERROR, patched)
    told = f" ({error})" if error and error not in patched.problem else ""
    if patched.problem:
        when = "After" if patched.killed_at_ns else "Before"
        return f"{when} the kill, the patched program {patched.problem}{told}"
    if recovery is None or report.same_weights is None:
        return report.explanation
    if verdicts.explain_early_divergence(calm, patched):
        return "Even before the kill, the patched program had other weights than the unchanged one."
    # A start that had loaded its snapshot may have failed, and the next one used the script's own save.
    if dropped := _last(_DROPPED, patched):
        return f"The patched program did not resume from memory: {dropped}{told}."
    if recovery.kind != "from_memory":
        why = recovery.reason or "it gave no reason"
        return f"The patched program did not resume from memory: {why}."
    if not report.same_weights:
        said = _last(_DIFFERENCE, patched)
        return (
            f"The patched program resumed, but ended with other weights{f': {said}' * bool(said)}."
        )
    if recovery.steps_lost > MAX_STEPS_LOST:
        return f"The patched program repeated {recovery.steps_lost} steps."
    return ""


def _warning(patched: Run) -> str:
    protection = patched.protection
    if protection is None or protection.loses == "no_step":
        return ""
    return "; ".join(filter(None, (protection.reason, protection.advice)))


def _last(pattern: re.Pattern[str], run: Run) -> str:
    matches = filter(None, map(pattern.search, reversed(run.log)))
    return next((match[0].rstrip(".") for match in matches), "")
