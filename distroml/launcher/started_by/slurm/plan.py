"""Pure decisions on how the tasks of a Slurm step form a run, and on the options that they need for it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import Enum
from typing import Any, Final

from msgspec import Struct

from distroml.errors import InvalidSpec
from distroml.launcher.started_by.slurm.step import VISIBLE_GPUS, Step
from distroml.security.trust import is_loopback
from distroml.spec.frameworks.torchrun import Line

PORTS: Final = range(15_000, 29_000)
"""The ports for the rendezvous. They are below torch's defaults, and below those that Linux hands out."""
_STEPS_APART: Final = 17
"""The distance between the ports of consecutive jobs. It has no divisor in common with the number of ports."""
_ADDRESSES: Final = {"rdzv_endpoint", "master_addr"}
_OF_RANK: Final = {
    "SLURM_PROCID": "RANK",
    **dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"), "WORLD_SIZE"),
}
_OF_HOST: Final = {
    "SLURM_NODEID": "GROUP_RANK",
    **dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES", "SLURM_STEP_NUM_NODES"), "GROUP_WORLD_SIZE"),
}  # fmt: skip


class Layout(Enum):
    """Which tasks of a step become launchers."""

    PER_HOST = "per host"
    """The first task of each host is its launcher. Any further tasks become that launcher's ranks."""
    PER_TASK = "per task"
    """Each task is a launcher, as if it had a host of its own."""
    APART = "apart"
    """The tasks have different commands, as in a sweep, so each runs by itself."""


class Task(Struct, frozen=True, kw_only=True):
    """What Slurm has given one task of this host."""

    local_index: int
    command: str
    """A digest of the task's arguments and working directory."""
    environ: dict[str, str]
    cpus: tuple[int, ...]
    devices: tuple[str, ...]
    """The device files of GPUs that the task's cgroup may use."""


def is_complete(line: Line) -> bool:
    """Return whether a line says by itself which hosts take part, so that it must mean what it means to torchrun."""
    if line.standalone or _has_local_address(line):
        return True
    if "nnodes" not in line.given:
        return False
    return bool(_ADDRESSES & line.given.keys()) or (line.nnodes[1] == 1 and not spares_of(line))


def meets_within_host(line: Line, step: Step) -> bool:
    """Return whether a line is one of several for a step's only host, which meet at torchrun's default address."""
    has_several = len(step.tasks) == 1 and line.nnodes[0] > 1
    return has_several and bool({"node_rank", "rdzv_backend"} & line.given.keys())


def is_inferred(line: Line) -> bool:
    """Return whether nothing but the step suggests that the tasks belong to one run."""
    return not {"nnodes", "spares", *_ADDRESSES} & line.given.keys()


def spares_of(line: Line) -> int:
    return int(line.extra.get("spares", 0))


def with_gpus_counted(line: Line, step: Step) -> Line:
    """Turn ``--nproc-per-node gpu`` into a number if a host has several tasks, so that it can be compared with theirs."""
    is_by_gpu = line.nproc_per_node in ("gpu", "auto") and step.gpus > 0 and max(step.tasks) > 1
    return replace(line, nproc_per_node=step.gpus) if is_by_gpu else line


def layout_of(line: Line, step: Step, tasks: Sequence[Task]) -> Layout:
    """Decide from the tasks of one host. Hosts that Slurm has set up alike come to the same answer."""
    if len({task.command for task in tasks}) > 1:
        return Layout.APART if is_inferred(line) else Layout.PER_TASK
    if max(step.tasks) == 1:
        return Layout.PER_HOST
    # A process cannot use the GPU of another task's cgroup, so each task has to start its own ranks.
    views = {(task.devices, *map(task.environ.get, VISIBLE_GPUS)) for task in tasks}
    has_own_gpus = len(views) > 1 if len(tasks) > 1 else step.has_gpus_per_task
    wants_other_ranks = "nproc_per_node" in line.given and {line.nproc_per_node} != set(step.tasks)
    return Layout.PER_TASK if has_own_gpus or wants_other_ranks else Layout.PER_HOST


def count_launchers(step: Step, layout: Layout, hosts: int | None = None) -> int:
    """Return the number of launchers on the step's first ``hosts`` hosts, or on all."""
    tasks = step.tasks[:hosts]
    return sum(tasks) if layout is Layout.PER_TASK else len(tasks)


def launcher_index(step: Step, layout: Layout) -> int:
    before = count_launchers(step, layout, step.host_index)
    return before + step.local_index if layout is Layout.PER_TASK else before


def with_node_rank(line: Line, step: Step) -> Line:
    """Add ``--node-rank`` to a complete line for several hosts. Without it, torchrun would wait forever.

    Raises:
        InvalidSpec: ``--spares`` contradicts the line.
    """
    launchers = sum(step.tasks)
    if spares := spares_of(line):
        if line.standalone or _has_local_address(line):
            raise InvalidSpec(f"{line.given['spares']} needs several hosts, but the line names only this one.")  # fmt: skip
        _check_spares(line, launchers, spares)
    if "node_rank" in line.given or line.standalone or not (line.nnodes[1] > 1 or spares):
        return line
    return replace(line, node_rank=launcher_index(step, Layout.PER_TASK))


def completed(line: Line, step: Step, layout: Layout, address: str) -> Line:
    """Return the line with the step's value for each option that is not given.

    Args:
        address: the address of the step's first host.

    Raises:
        InvalidSpec: the step has too few hosts for the line.
    """
    launchers = count_launchers(step, layout)
    values: dict[str, Any] = {
        "nproc_per_node": _count_ranks(step, layout),
        "rdzv_id": str(step.job_id),
    }
    nnodes = _training_launchers(line, step, layout)
    has_address = bool(_ADDRESSES & line.given.keys())
    port = port_of(step) if line.master_port is None else line.master_port
    if launchers > 1:
        values["node_rank"] = launcher_index(step, layout)
        if not has_address:
            values["rdzv_endpoint"] = (
                f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
            )
    elif not has_address and not {"master_port", "rdzv_backend"} & line.given.keys():
        values |= {"rdzv_backend": "c10d", "rdzv_endpoint": "localhost:0"}
    missing = {name: value for name, value in values.items() if name not in line.given}
    return replace(line, nnodes=nnodes, **missing)


def port_of(step: Step) -> int:
    """Return the port of a step's rendezvous. Steps and jobs that are likely to share a host get different ones."""
    return PORTS[(step.job_id * _STEPS_APART + step.step_id) % len(PORTS)]


def aliases(line: Line, step: Step, layout: Layout) -> dict[str, str]:
    """Map Slurm's variables to those of torchrun whose values they take, if each task stands for one rank.

    A script that reads ``SLURM_PROCID`` then has the right rank on a spare too.
    """
    if layout is Layout.PER_TASK:
        return dict(_OF_RANK) if line.nproc_per_node == 1 else {}
    return _OF_RANK | _OF_HOST if line.nproc_per_node == step.local_tasks else {}


def own_variables(task: Task, first: Task) -> dict[str, str]:
    """Return the variables in which a task differs from the first of its host, whose environment all ranks inherit."""
    return {name: text for name, text in task.environ.items() if first.environ.get(name) != text}


def summary(line: Line, step: Step, layout: Layout) -> list[str]:
    """Return the lines that tell the user what was taken from Slurm. There are none if nothing has changed."""
    launchers, (fewest, most) = count_launchers(step, layout), line.nnodes
    if launchers == 1 and ("nproc_per_node" in line.given or line.nproc_per_node == 1):
        return []
    nnodes = str(most) if fewest == most else f"{fewest}:{most}"
    text = f"from Slurm: --nnodes {nnodes} --nproc-per-node {line.nproc_per_node}"
    if launchers > 1 and line.rdzv_endpoint:
        text += f" --rdzv-endpoint {line.rdzv_endpoint}"
    lines = [text]
    if launchers > fewest:
        lines.append("the run outlives a failed host only if both sbatch and srun have --no-kill")
    if layout is Layout.PER_TASK and len(step.tasks) > 1:
        lines.append(
            "each task counts as a host, since it has GPUs or ranks of its own. A lost machine may thus take a memory snapshot "
            "and its copy; to avoid that, ask for --gpus-per-node, and give no --nproc-per-node"
        )
    return lines


def outside_a_step(line: Line, environ: Mapping[str, str]) -> list[str]:
    """Return a notice if a batch script forgets ``srun``, and so leaves hosts idle.

    Raises:
        InvalidSpec: an option needs a step or a job.
    """
    if spares_of(line):
        raise InvalidSpec(
            f"{line.given['spares']} needs Slurm's srun to start distroml-run. Elsewhere, start it on more hosts than --nnodes."
        )
    if line.extra.get("requeue") and not environ.get("SLURM_JOB_ID"):
        raise InvalidSpec(
            f"{line.given['requeue']} needs a Slurm job; submit the command with sbatch."
        )
    hosts = environ.get("SLURM_JOB_NUM_NODES", "")
    is_batch = environ.get("ENVIRONMENT") == "BATCH" and "TORCHELASTIC_RUN_ID" not in environ
    if is_batch and hosts not in ("", "1") and not is_complete(line):
        return [f"the Slurm job has {hosts} hosts, but this runs on one; write 'srun distroml-run' to use all"]  # fmt: skip
    return []


def _count_ranks(step: Step, layout: Layout) -> int:
    """Return the ranks of one launcher: one for each GPU that a task has to itself, or else one for each task."""
    if layout is Layout.PER_HOST and max(step.tasks) > 1:
        return step.local_tasks
    is_owner = step.local_tasks == 1 or step.has_gpus_per_task
    return max(step.gpus, 1) if is_owner else 1


def _training_launchers(line: Line, step: Step, layout: Layout) -> tuple[int, int]:
    """Return the value of ``--nnodes`` for the launchers. The user counts hosts, even if each task is a launcher."""
    hosts, spares = len(step.tasks), spares_of(line)
    if "nnodes" not in line.given:
        if spares >= hosts:
            raise InvalidSpec(
                f"{line.given['spares']} {spares} leaves none of the step's {hosts} hosts to train; ask Slurm for more --nodes."
            )
        count = count_launchers(step, layout, hosts - spares)
        return count, count
    fewest, most = line.nnodes
    if fewest > hosts:
        raise InvalidSpec(
            f"{line.given['nnodes']} asks for {fewest} hosts, but the Slurm step has {hosts}. Leave it out, or ask Slurm for more --nodes."
        )
    if "spares" in line.given:
        _check_spares(line, hosts, spares)
    return count_launchers(step, layout, fewest), count_launchers(step, layout, most)


def _check_spares(line: Line, hosts: int, spares: int) -> None:
    if line.nnodes[1] + spares != hosts:
        raise InvalidSpec(
            f"--nnodes {line.nnodes[1]} and {line.given['spares']} {spares} do not add up to the step's {hosts} hosts; give only one of them."
        )


def _has_local_address(line: Line) -> bool:
    if not _ADDRESSES & line.given.keys():
        return False
    host = re.sub(r":\d+\Z", "", line.rdzv_endpoint.strip()) or line.master_addr
    return is_loopback(host.strip("[]")) and line.nnodes[1] == 1
