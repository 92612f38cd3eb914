"""What the scheduler around a run says about its end, and about its place in a job array."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host import slurm
from distroml.errors import Unavailable
from distroml.runtime.script.inside import deadline

COMMAND_TIMEOUT_S: Final = 20.0
DEFAULT_KILL_WAIT_S: Final = 30.0
_TIME_LEFT: Final = r"(?:(\d+)-)?(?:(\d+):)?(\d+):(\d+)"
_ARRAY_VARIABLES: Final = (
    "SLURM_ARRAY_TASK_ID",
    "PBS_ARRAY_INDEX",
    "PBS_ARRAYID",
    "SGE_TASK_ID",
    "LSB_JOBINDEX",
    "AWS_BATCH_JOB_ARRAY_INDEX",
)


class Task(NamedTuple):
    """A task of a job array. It keeps its number when it is requeued, or when the array is submitted again."""

    variable: str
    number: int


def array_task(environ: Mapping[str, str]) -> Task | None:
    """Return the task of a job array that this run is, if any. Outside of one, LSF says 0 and SGE 'undefined'."""
    for name in _ARRAY_VARIABLES:
        value = environ.get(name, "")
        if value.isdecimal() and (name, value) != ("LSB_JOBINDEX", "0"):
            return Task(name, int(value))
    return None


def time_left_s(environ: Mapping[str, str]) -> float | None:
    """Return the seconds until the earliest known deadline, if there is one."""
    known = [_in_slurm(environ)]
    if (at := announced_at(environ)) is not None:
        known.append(at - time.time())
    return min((left_s for left_s in known if left_s is not None), default=None)


def announced_at(environ: Mapping[str, str]) -> float | None:
    """Return the Unix time in the deadline's file, which may appear or change at any moment."""
    with suppress(KeyError, OSError, ValueError):
        at = float(Path(environ[deadline.VARIABLE]).read_text())
        return at if math.isfinite(at) else None
    return None


def kill_wait_s(environ: Mapping[str, str]) -> float | None:
    """Return Slurm's time between SIGTERM and SIGKILL, if the run is in a Slurm job.

    Every host needs it at the same moment, so Slurm's controller is asked only if its file cannot be read.
    """
    if "SLURM_JOB_ID" not in environ:
        return None
    try:
        text, default_s = slurm.configuration(Path(environ["SLURM_CONF"])), DEFAULT_KILL_WAIT_S
    except (KeyError, OSError):
        text, default_s = _ask(environ, "scontrol", "show", "config"), None
    values = re.findall(r'(?<!\S)KillWait\s*=\s*"?(\d+)', text, re.IGNORECASE)
    return float(values[-1]) if values else default_s


def may_requeue(environ: Mapping[str, str]) -> bool:
    """Return False if Slurm says that it will not requeue the job."""
    job = environ.get("SLURM_JOB_ID", "")
    text = _ask(environ, "scontrol", "--oneliner", "show", "job", job)
    return not re.search(rf"^JobId={re.escape(job)} .* (Requeue|BatchFlag)=0", text, re.MULTILINE)


def _in_slurm(environ: Mapping[str, str]) -> float | None:
    """Ask Slurm, since a limit may be changed. The variable serves in containers without its commands."""
    if not (job := environ.get("SLURM_JOB_ID")):
        return None
    text = _ask(environ, "squeue", "--noheader", "--format=%A %L", f"--jobs={job}")
    if match := re.search(rf"^{re.escape(job)} {_TIME_LEFT}$", text, re.MULTILINE):
        days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
        return ((days * 24 + hours) * 60 + minutes) * 60.0 + seconds
    end = environ.get("SLURM_JOB_END_TIME", "")
    return int(end) - time.time() if end.isdecimal() and not text else None


def _ask(environ: Mapping[str, str], *command: str) -> str:
    try:
        return slurm.call(*command, environ=environ, timeout_s=COMMAND_TIMEOUT_S)
    except Unavailable:
        return ""
