"""The environment of a script: all variables of ``torchrun``, and those of JAX, Keras and TensorFlow.

Each framework detects a launcher by different variables, so a subset is not enough. The functions here are pure.
"""

from __future__ import annotations

import json
import os.path
from collections.abc import Mapping, Sequence
from typing import Final

from distroml.common.host.memory.huge_pages import MALLOC_TUNABLES
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.protocol import FILLED_IN
from distroml.runtime.datasets.cache.address import variables_of
from distroml.runtime.script.inside import deadline
from distroml.runtime.script.inside.injected.line import (
    BATCH_RANKS,
    FROM_MEMORY,
    HIDES_FILES,
    IN_PLACE,
    JOINS,
    REHEARSES,
    RESIZES,
)
from distroml.spec.gpus import VISIBLE_GPUS

MAX_LISTED_RANKS: Final = 1024
"""The most ranks whose addresses Keras and TensorFlow are told. Linux starts no program with a variable above 128 KiB."""
LATE: Final = (
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "JAX_COORDINATOR_ADDRESS",
    "KERAS_DISTRIBUTION_JOB_ADDRESSES",
    "TF_CONFIG",
    "DISTROML_RELAY",
    "DISTROML_STORE",
)
"""The variables that are known only after the rendezvous. A standby process that reads one waits."""
OF_PLACE: Final = (
    *("RANK", "GROUP_RANK", "GROUP_WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE"),
    *("JAX_PROCESS_ID", "KERAS_DISTRIBUTION_PROCESS_ID"),
)
"""The variables that a spare learns only with its rank. It can tell its local rank, which libraries read early."""
OF_SIZE: Final = ("WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE")
"""The variables of ``distroml-run`` that change for all ranks when a run shrinks or grows."""
_OTHER_FRAMEWORKS: Final = ("JAX_", "KERAS_", "TF_")


def of_place(aliases: Mapping[str, str]) -> tuple[str, ...]:
    """Return the variables that a spare learns only with its rank, including a scheduler's other names for them."""
    return (*OF_PLACE, *(alias for alias, name in aliases.items() if name in OF_PLACE))


def of_size(aliases: Mapping[str, str]) -> tuple[str, ...]:
    """Return the variables that follow the number of ranks, including a scheduler's other names for them."""
    return (*OF_SIZE, *(alias for alias, name in aliases.items() if name in OF_SIZE))


def as_under_torchrun(variables: Mapping[str, str]) -> dict[str, str]:
    """Drop the variables that torchrun would not set, and that libraries would act on."""
    return {
        name: value
        for name, value in variables.items()
        if name != VISIBLE_GPUS and not name.startswith(_OTHER_FRAMEWORKS)
    }


def command(words: Sequence[str], python: str) -> list[str]:
    """Return the command with the job's interpreter in place of a bare ``python``, or before a ``.py`` file."""
    if words[0] in ("python", "python3"):
        return [python, *words[1:]]
    if words[0].endswith(".py"):
        return [python, *words]
    return list(words)


def inherited(environ: Mapping[str, str], python: str) -> dict[str, str]:
    """Return the node's environment without DistroML's own variables, with ``python``'s folder on ``PATH``."""
    internal = {
        BATCH_RANKS,
        FILLED_IN,
        FROM_MEMORY,
        HIDES_FILES,
        IN_PLACE,
        JOINS,
        REHEARSES,
        RESIZES,
        *LATE,
        *environ.get(FILLED_IN, "").split(","),
    }
    variables = {name: value for name, value in environ.items() if name not in internal}
    folder = os.path.dirname(python)
    variables["PATH"] = os.pathsep.join([folder, variables.get("PATH", os.defpath)])
    return variables


def of_rank(plan: WorkerPlan, join: Join) -> dict[str, str]:
    """Return the environment variables that stay the same while a rank's placement does."""
    rank, size = str(join.rank), str(join.world_size)
    gpus = {} if join.visible_gpus is None else {VISIBLE_GPUS: ",".join(join.visible_gpus)}
    in_place = {IN_PLACE: "1"} if plan.spec.in_place else {}
    return gpus | {
        **in_place,
        "RANK": rank,
        "LOCAL_RANK": str(join.local_rank),
        "WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": str(join.local_world_size),
        "GROUP_RANK": str(join.node_rank),
        "GROUP_WORLD_SIZE": str(join.node_count),
        "ROLE_NAME": "default",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": size,
        "TORCHELASTIC_RUN_ID": plan.job_id,
        "TORCHELASTIC_MAX_RESTARTS": str(plan.spec.max_restarts),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        "JAX_NUM_PROCESSES": size,
        "JAX_PROCESS_ID": rank,
        "KERAS_DISTRIBUTION_NUM_PROCESSES": size,
        "KERAS_DISTRIBUTION_PROCESS_ID": rank,
        "DISTROML_JOB_ID": plan.job_id,
        deadline.VARIABLE: str(deadline.file_of(plan.run_dir, plan.worker)),
        **variables_of(plan),
    }


def of_role(roles: Sequence[int], rank: int) -> dict[str, str]:
    """Return the variables that place a rank among those with the same role, given the roles of all ranks."""
    own = roles[rank]
    return {"ROLE_RANK": str(roles[:rank].count(own)), "ROLE_WORLD_SIZE": str(roles.count(own))}


def for_recovery(*, in_place: bool) -> dict[str, str]:
    """Return default environment variables that speed up a recovery in place, if the job uses it.

    They tune ``malloc``, because a replacement process has to fault in all of its memory.
    """
    return {"GLIBC_TUNABLES": MALLOC_TUNABLES} if in_place else {}


def of_generation(join: Join, store: str, places: Sequence[str]) -> dict[str, str]:
    """Return the environment variables that change with each generation.

    Args:
        store: ``host:port`` of torch's store; empty if the script of rank 0 must host it.
        places: the ``host:port`` reserved for each rank.
    """
    host, _, port = (store or places[0]).rpartition(":")
    task = {"type": "worker", "index": join.rank}
    variables = {
        "MASTER_ADDR": host.strip("[]"),
        "MASTER_PORT": port,
        "DISTROML_STORE": store,
        "TORCHELASTIC_RESTART_COUNT": str(join.generation - 1),
        "JAX_COORDINATOR_ADDRESS": places[0],
    }
    if not store:
        variables["TORCHELASTIC_USE_AGENT_STORE"] = "False"
    if len(places) > MAX_LISTED_RANKS:
        return variables
    variables["KERAS_DISTRIBUTION_JOB_ADDRESSES"] = ",".join(places)
    if len(places) > 1:
        variables["TF_CONFIG"] = json.dumps({"cluster": {"worker": list(places)}, "task": task})
    return variables


def defaults(join: Join, interface: str | None, *, has_accelerator: bool) -> dict[str, str]:
    """Return a script's default environment variables, which the node and the job may override.

    Args:
        interface: the interface at which other nodes reach this one. Without it, Gloo resolves the host name.
    """
    variables = {"PYTHONUNBUFFERED": "1", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
    if join.world_size > 1:  # also with one rank on each node, or a move would change the bits
        variables["OMP_NUM_THREADS"] = "1"
    if join.world_size > 1 and not has_accelerator:  # or Accelerate has each rank train alone
        variables["ACCELERATE_USE_CPU"] = "true"
    if interface is not None:
        variables["GLOO_SOCKET_IFNAME"] = interface
    return variables
