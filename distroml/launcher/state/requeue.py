"""``--requeue``: puts the Slurm job back into the queue once its state is kept ahead of the time limit."""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from distroml.common.host import slurm
from distroml.errors import DistroMLError
from distroml.launcher.console import say
from distroml.launcher.state import scheduler, timing
from distroml.runtime.checkpoint.kept.folder import StateFolder

POLL_S: Final = 0.5
PARTS_S: Final = timing.MARGIN_S / 2
"""How long the other hosts' parts of the last state may take. Slurm needs the rest of the margin."""


def warn_if_refused(environ: Mapping[str, str]) -> None:
    """Say at the start, and not only hours later, that Slurm will not requeue this job."""
    if shutil.which("scontrol", path=environ.get("PATH")) is None:
        say("--requeue will fail, since Slurm's scontrol is missing here; for a container, let the batch script requeue the job, as docs/run/schedulers.md shows")  # fmt: skip
    elif not scheduler.may_requeue(environ):
        say("--requeue will fail, since Slurm requeues only batch jobs that allow it; add '#SBATCH --requeue'")  # fmt: skip


def requeue(
    folder: StateFolder, from_step: int | None, last_step: int, environ: Mapping[str, str]
) -> None:
    """Requeue the job, unless it has kept nothing new and would do the same forever.

    Args:
        from_step: the step of the state with which the run has started, if any.
        last_step: a step that the ranks had reached before the last write.
    """
    step = _await_state(folder, last_step)
    if step <= (from_step or 0):
        say("the job is not requeued, since it has kept no new state; raise its time limit")
        return
    say(f"the time limit is near, so the job is requeued with the state of step {step}")
    try:
        slurm.requeue(slurm.current(environ), environ)
    except DistroMLError as error:
        say(f"the job could not be requeued, so submit it again. {error.detail}")


def _await_state(folder: StateFolder, step: int) -> int:
    """Wait a little for a whole state of at least ``step``, and return the step of the newest one, or 0."""
    newest, ends_s = 0, time.monotonic() + PARTS_S
    while True:
        with suppress(DistroMLError):  # the writer has reported it
            newest = max((state.name.step for state in folder.whole_states()), default=0)
        if newest >= step or time.monotonic() >= ends_s:
            return newest
        time.sleep(POLL_S)
