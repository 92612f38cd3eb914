"""The Slurm job step in which ``srun`` has started this process, from the variables that Slurm sets."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from distroml.common.host.process_tree import read_proc, stat_of
from distroml.runtime.accelerators.vendors import AMD, INTEL, NVIDIA

VISIBLE_GPUS: Final = (NVIDIA.visibility, AMD.visibility, INTEL.visibility)
"""The variables through which Slurm gives a task its GPUs."""
FIRST_RESERVED_STEP: Final = 0xFFFFFFF0
"""The step ids from here on are not srun's. One of them is the shell of ``salloc``."""
_DAEMON: Final = re.compile(rb"slurmstepd: \[(\d+\.\w+)")
_JOB_ID: Final = re.compile(r"SLURM_JOB_ID(_HET_GROUP_\d+)?")


@dataclass(frozen=True, kw_only=True)
class Step:
    """A job step, and the place of this process's task in it."""

    job_id: int
    step_id: int
    host_list: str
    """The step's hosts in Slurm's notation, such as ``gpu[1-4]``."""
    tasks: tuple[int, ...]
    """The number of tasks on each host."""
    host_index: int
    local_index: int
    gpus: int = 0
    """The number of GPUs that this task sees."""
    has_gpus_per_task: bool = False
    """Whether each task of the step has GPUs that the others do not see."""

    @property
    def local_tasks(self) -> int:
        return self.tasks[self.host_index]

    @property
    def first_host(self) -> str:
        return re.sub(r"\[(\d+)[^\]]*\]", r"\1", self.host_list).partition(",")[0]


def current(environ: Mapping[str, str]) -> Step | None:
    """Return the step that runs this process as one of its tasks, or None.

    Slurm's variables alone prove nothing. They are also set in an interactive shell and in the ranks of another launcher,
    and a batch script inherits those of the step that has submitted it.
    """
    step = parse(environ)
    if step is None or "TORCHELASTIC_RUN_ID" in environ or _is_typed_in_a_shell(environ):
        return None
    # In a heterogeneous job, SLURM_JOB_ID is the first component's, while each daemon has the id of its own.
    names = [f"{job}.{step.step_id}" for name, job in environ.items() if _JOB_ID.fullmatch(name)]
    return step if _step_of_ancestors() in ("", *names) else None


def parse(environ: Mapping[str, str]) -> Step | None:
    """Return the step that Slurm's variables describe, or None if they are missing or contradict each other."""
    try:
        step = Step(
            job_id=int(environ["SLURM_JOB_ID"]),
            step_id=int(environ["SLURM_STEP_ID"]),
            host_list=environ["SLURM_STEP_NODELIST"],
            tasks=_expand_counts(environ["SLURM_STEP_TASKS_PER_NODE"]),
            host_index=int(environ["SLURM_NODEID"]),
            local_index=int(environ["SLURM_LOCALID"]),
            gpus=_count_gpus(environ),
            has_gpus_per_task=_has_gpus_per_task(environ),
        )
        is_consistent = 0 <= step.local_index < step.local_tasks
    except (KeyError, ValueError, IndexError):
        return None
    return step if is_consistent and 0 <= step.step_id < FIRST_RESERVED_STEP else None


def _expand_counts(text: str) -> tuple[int, ...]:
    """Expand a list such as ``4(x2),3``."""
    parts = (part.rstrip(")").partition("(x") for part in text.split(","))
    return tuple(int(count) for count, _, times in parts for _ in range(int(times or 1)))


def _count_gpus(environ: Mapping[str, str]) -> int:
    """Count the GPUs that Slurm has granted, and that no variable hides from this task."""
    granted = environ.get("SLURM_GPUS_ON_NODE") or _length(environ.get("SLURM_STEP_GPUS", ""))
    return min(
        [int(granted), *(_length(environ[name]) for name in VISIBLE_GPUS if name in environ)]
    )


def _has_gpus_per_task(environ: Mapping[str, str]) -> bool:
    """Read ``--gpus-per-task`` and ``--gpu-bind``. Since 23.11, Slurm lists them with those of other resources."""
    per_task = environ.get("SLURM_TRES_PER_TASK", "")
    is_asked = "SLURM_GPUS_PER_TASK" in environ or re.search(r"\bgres[/:]gpu[:=]", per_task)
    binding = f"{environ.get('SLURM_TRES_BIND', '')}+gpu:{environ.get('SLURM_GPU_BIND', '')}"
    return bool(is_asked) and not re.search(r"\bgpu:(verbose,)?none", binding)


def _length(items: str) -> int:
    return len(items.split(",")) if items else 0


def _is_typed_in_a_shell(environ: Mapping[str, str]) -> bool:
    if "SLURM_PTY_PORT" not in environ or environ.get("SLURM_TASK_PID") == str(os.getpid()):
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:  # the variable comes from the shell that has submitted the job
        return False
    return True


def _step_of_ancestors() -> str:
    """Return the step whose daemon this process descends from, such as ``12.0`` or ``12.batch``.

    The answer is empty if the daemon cannot be seen, as from a container.
    """
    pid = os.getpid()
    while stat := stat_of(pid):
        if daemon := _DAEMON.match(read_proc(Path(f"/proc/{pid}/cmdline"))):
            return daemon[1].decode()
        pid = stat.parent
    return ""
