"""The outcome of a restart: whether the script resumed or started over. Pure."""

from __future__ import annotations

from distroml.model.layout.script_facts import Resumption
from distroml.runtime.script.worker.progress.tracker import ScriptProgress


def resumption_shown(progress: ScriptProgress, *, had_save: bool, had_files: bool) -> Resumption:
    """Infer from a restarted script's progress whether it resumes from its checkpoints.

    Args:
        had_save: whether a stored checkpoint existed when the script started.
        had_files: whether its working directory had any file that might be a checkpoint.
    """
    if progress.has_ignored_saves:
        return Resumption.IGNORED_SAVE
    if progress.resume_step:
        return Resumption.RESUMED if had_files else Resumption.FROM_ELSEWHERE
    has_ignored = progress.resume_step == 0 and had_save and not progress.has_loaded
    return Resumption.IGNORED_SAVE if has_ignored else Resumption.UNKNOWN


def restart_outcome(progress: ScriptProgress, *, has_files: bool) -> str:
    """Return a log message on whether a restarted script resumed or started over.

    Call it once the script has made its first step, or has exited without one.

    Args:
        has_files: earlier starts have left files in the working directory.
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
        "Have the script load its newest save from a path that stays the same, or name the save with --on-restart"
    )
