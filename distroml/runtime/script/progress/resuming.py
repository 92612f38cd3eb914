"""Restarts, as text: why a script does not recover in place, and whether it resumed or started over. Pure."""

from __future__ import annotations

from distroml.runtime.script.progress.tracker import ScriptProgress


def why_not_in_place(progress: ScriptProgress, *, has_attached: bool, has_ended: bool) -> str:
    """Empty while the script may yet recover in place.

    Args:
        has_attached: a script has connected to its worker in order to stay.
    """
    if progress.fallback:
        return progress.fallback
    if has_attached or not (has_ended or progress.counted or progress.has_process_group):
        return ""
    if not progress.is_python:
        return "its command starts no Python that loads sitecustomize, as one with -I, -E or -S does not"
    return "it does not train with Trainer, Lightning or Accelerate on several ranks"


def restart_outcome(progress: ScriptProgress, *, has_files: bool) -> str:
    """For a script that has made its first step, or has ended without one.

    Args:
        has_files: earlier starts have left something in its working directory.
    """
    step = progress.resume_step
    if step:
        return f"resumed from step {step}"
    if step is None:
        return (
            "it is not known whether the script resumed or started over: no optimizer of torch counts its steps, and "
            "it loaded no file whose step is known"
        )
    if progress.has_loaded:
        return "the optimizer started over at step 0, although the script loaded a file"
    if not has_files:
        return "started over at step 0: the working directory has no save"
    return (
        "started over at step 0, according to its optimizer, although the working directory has files of an earlier start. "
        "Have the script load its newest save from a path that stays the same, or submit it with --on-restart"
    )
