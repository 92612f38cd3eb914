"""Queries and requeues a Slurm allocation through Slurm's environment variables and commands."""

from __future__ import annotations

import errno
import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct

from distroml.errors import ConfigError, Unavailable

COMMAND_TIMEOUT_S: Final = 120.0
_GPU_COUNT: Final = re.compile(r"(?:^|,)gpu:(?:[^:,(]+:)?(\d+)")
"""The pattern of GPU counts in GRES strings, such as ``gpu:4`` or ``nic:1,gpu:a100:2(IDX:0,3)``."""
_INCLUDE: Final = re.compile(r"^[ \t]*include[ \t]+(\S+)", re.IGNORECASE | re.MULTILINE)
_MAX_INCLUDE_DEPTH: Final = 8
_WITHOUT_PROCESSES: Final = frozenset(
    {
        *("BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL"),
        *("OUT_OF_MEMORY", "PENDING", "PREEMPTED", "REQUEUE_HOLD", "SPECIAL_EXIT", "TIMEOUT"),
    }
)


class Allocation(Struct, frozen=True, kw_only=True):
    """The allocation that this process runs in."""

    cluster: str
    job_id: str
    host_list: str
    """The allocated hosts in Slurm's notation, such as ``gpu[1-4]``."""
    restarts: int = 0


class Gpus(Struct, frozen=True):
    """How many GPUs an allocation has."""

    total: int
    per_host: int | None
    """The GPU count of each host, or None if the hosts differ."""


def current(environ: Mapping[str, str]) -> Allocation:
    """Return the allocation that Slurm's variables describe. Raise ConfigError if there is none."""
    if not (environ.get("SLURM_JOB_ID") and environ.get("SLURM_JOB_NODELIST")):
        raise ConfigError(
            "'distroml slurm' runs within an allocation: 'sbatch distroml.sbatch STATE_DIR job.yaml'."
        )
    return Allocation(
        cluster=environ.get("SLURM_CLUSTER_NAME", ""),
        job_id=environ["SLURM_JOB_ID"],
        host_list=environ["SLURM_JOB_NODELIST"],
        restarts=int(environ.get("SLURM_RESTART_COUNT") or 0),
    )


def addresses(allocation: Allocation) -> dict[str, str]:
    """Return the address of each allocated host, keyed by its Slurm node name."""
    lines = call("scontrol", "--all", "--oneliner", "show", "node", allocation.host_list)
    return dict(re.findall(r"^NodeName=(\S+).*? NodeAddr=(\S+)", lines, re.MULTILINE))


def address_of(host: str, environ: Mapping[str, str]) -> str:
    """Return one host's address, or its name if Slurm has none. Unlike scontrol, sinfo does not fetch all hosts for that."""
    command = "sinfo", "--all", "--noheader", "--Node", f"--nodes={host}", "--format=%o"
    return next(iter(call(*command, environ=environ).split()), host)


def configuration(path: Path) -> str:
    """Return the text of ``slurm.conf``, with the files that it includes and without comments.

    Raises:
        OSError: one of them cannot be read, or they include each other.
    """

    def read(file: Path, depth: int) -> str:
        if depth > _MAX_INCLUDE_DEPTH:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(file))
        text = re.sub(r"#.*", "", file.read_text(errors="replace"))
        return _INCLUDE.sub(lambda named: read(path.parent / named[1], depth + 1), text)

    return read(path, 0)


def gpus(allocation: Allocation) -> Gpus:
    """Return the GPU counts that Slurm granted, regardless of which option requested them."""
    lines = call("scontrol", "--details", "--oneliner", "show", "job", allocation.job_id)
    # For a job array's id, Slurm lists all of its tasks, so select the exact id.
    job_line = "".join(
        re.findall(rf"^JobId={re.escape(allocation.job_id)} .*", lines, re.MULTILINE)
    )

    def counts(field: str) -> set[int]:
        return {
            sum(map(int, _GPU_COUNT.findall(gres)))
            for gres in re.findall(rf" {field}=(\S*)", job_line)
        }

    of_hosts = counts("GRES")
    return Gpus(max(counts("JOB_GRES"), default=0), of_hosts.pop() if len(of_hosts) == 1 else None)


def live_state(job_id: str) -> str | None:
    """Return a Slurm job's state if the job may still have processes, else None."""
    try:
        lines = call("squeue", "--noheader", "--states=all", "--format=%A %T", f"--jobs={job_id}")
    except Unavailable as error:
        if "Invalid job id" in error.detail:  # Slurm purges a job minutes after its end
            return None
        raise
    # For a job array's id, Slurm lists all of its tasks, so select the exact id.
    states: list[str] = re.findall(rf"^{re.escape(job_id)} (\S+)", lines, re.MULTILINE)
    return next((state for state in states if state not in _WITHOUT_PROCESSES), None)


def requeue(allocation: Allocation, environ: Mapping[str, str]) -> None:
    """Requeue the Slurm job. Slurm then terminates this process."""
    array, task = environ.get("SLURM_ARRAY_JOB_ID"), environ.get("SLURM_ARRAY_TASK_ID")
    # One task of an array has the array's own id, which would requeue all of them.
    call("scontrol", "requeue", f"{array}_{task}" if array else allocation.job_id)


def call(
    *command: str, environ: Mapping[str, str] = os.environ, timeout_s: float = COMMAND_TIMEOUT_S
) -> str:
    """Run one of Slurm's commands, and return its output. Raise Unavailable if it is missing, fails or hangs."""
    # A user's default filters, such as SQUEUE_PARTITION, would hide a job that runs.
    plain = {
        name: text for name, text in environ.items() if not name.startswith(("SQUEUE_", "SINFO_"))
    }
    try:
        result = subprocess.run(
            command,
            env=plain,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Unavailable(f"Slurm's {command[0]} cannot be used: {error}.") from None
    if result.returncode:
        raise Unavailable(
            f"'{' '.join(command)}' failed: {(result.stderr or result.stdout).strip()}"
        )
    return result.stdout
