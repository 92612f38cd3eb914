"""Detection of a process's group, rank and world size from its launcher's environment variables."""

from __future__ import annotations

import re
from collections.abc import Mapping

from msgspec import Struct

from distroml.errors import ConfigError
from distroml.model.worker_groups import MAX_WORLD_SIZE, NAME_PATTERN, NAME_RULE

DEFAULT_GROUP = "default"
# torchrun's variables take precedence, because Slurm or Kubernetes may have started torchrun.
RANK_VARIABLES = ("RANK", "SLURM_PROCID", "JOB_COMPLETION_INDEX")
WORLD_SIZE_VARIABLES = ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")


class Placement(Struct, frozen=True):
    """The group, rank and world size of an externally launched process."""

    group: str
    rank: int
    world_size: int


def placement(
    environ: Mapping[str, str],
    group: str | None = None,
    rank: int | None = None,
    world_size: int | None = None,
) -> Placement:
    """Return a process's group, rank and world size, filling in missing arguments from ``environ``.

    Without arguments or a launcher, the process is rank 0 of 1.

    Raises:
        ConfigError: the rank or world size is missing or out of range, or the group's name is invalid.
    """
    if rank is None:
        rank = _number(environ, RANK_VARIABLES)
    if world_size is None:
        world_size = _number(environ, WORLD_SIZE_VARIABLES)
    if world_size is None:
        # Kubernetes provides no world size, and its rank 0 must not start training alone.
        if rank or "JOB_COMPLETION_INDEX" in environ:
            raise ConfigError("Pass world_size, or set WORLD_SIZE.", field="world_size")
        world_size = 1
    if not isinstance(world_size, int) or not 1 <= world_size <= MAX_WORLD_SIZE:
        raise ConfigError(
            f"world_size must be from 1 to {MAX_WORLD_SIZE}, not {world_size!r}.",
            field="world_size",
        )
    if rank is None and world_size == 1:
        rank = 0
    if not isinstance(rank, int) or not 0 <= rank < world_size:
        raise ConfigError(
            f"rank must be from 0 to {world_size - 1}, not {rank!r}; pass it, or set RANK.",
            field="rank",
        )
    if group is None:
        group = environ.get("DISTROML_GROUP", "").strip() or _launch_name(environ)
    if not re.match(NAME_PATTERN, group):
        raise ConfigError(f"The name of a group must be {NAME_RULE}, not {group!r}.", field="group")
    return Placement(group, rank, world_size)


def _number(environ: Mapping[str, str], names: tuple[str, ...]) -> int | None:
    for name in names:
        if text := environ.get(name, "").strip():
            if not text.isdecimal():
                raise ConfigError(f"{name} must be an integer, not {text!r}.", field=name)
            return int(text)
    return None


def _launch_name(environ: Mapping[str, str]) -> str:
    """Return a group name that all processes of a launch share, and that survives restarts by their launcher."""
    run_id = environ.get("TORCHELASTIC_RUN_ID", "")
    host = environ.get("HOSTNAME", "")
    # An Indexed Job's hosts are called JOB-INDEX; a PyTorchJob's JOB-master-0 and JOB-worker-INDEX.
    indexed = re.fullmatch(r"(.+)-\d+", host) if "JOB_COMPLETION_INDEX" in environ else None
    replica = re.fullmatch(r"(.+)-(?:master|worker)-\d+", host)
    if run_id not in ("", "none"):
        name = f"torchrun-{run_id}"
    elif job_id := environ.get("SLURM_JOB_ID"):
        name = f"slurm-{job_id}"
    elif pod := indexed or (replica if "KUBERNETES_SERVICE_HOST" in environ else None):
        name = f"k8s-{pod[1]}"
    else:
        return DEFAULT_GROUP
    return re.sub(r"[^A-Za-z0-9._-]", "-", name)
