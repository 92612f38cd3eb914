"""Pure functions that validate a drill's options and derive its job and nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec import Struct

from distroml.errors import InvalidRequest, InvalidSpec
from distroml.local_cluster.drill.verdicts import FEWEST_STEPS
from distroml.spec.frameworks.launchers import without_launcher

DEFAULT_WORKERS: Final = 2
MAX_SEED: Final = 2**31


class Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a drill, as sent by the command line. ``cli.commands.drill`` documents them."""

    document: dict[str, Any]
    steps: int
    time_limit_s: float
    request_timeout_s: float
    kill_step: int | None = None
    kill_rank: int = 0
    lose_node: bool = False
    in_place: bool = True
    standby: bool = False
    gpus: bool | None = None
    seed: int | None = None
    apply: bool = False
    logs: str | None = None
    json: bool = False


class Plan(Struct, frozen=True, kw_only=True):
    """The job of a drill, and the nodes that it runs on."""

    document: dict[str, Any]
    slots: int
    """The number of slots of each node."""
    gpus: list[Sequence[str]]
    """The GPU UUIDs of each node. The entries are empty if the drill runs on CPUs."""
    notes: list[str]


def plan(request: Request, gpus: Sequence[str]) -> Plan:
    """Plan a drill's job and nodes for a host with the given GPU UUIDs.

    Raises:
        InvalidRequest: an option is out of range, or ``--gpus`` is set and the host has too few GPUs.
        InvalidSpec: the command's launcher, such as torchrun, cannot be translated into job fields.
    """
    document, notes = _without_launcher(request.document | {"in_place": request.in_place})
    workers = document.get("resources", {}).get("workers", DEFAULT_WORKERS)
    _check(request, workers)
    # Two nodes share the ranks. The third replaces the lost one, and keeps the majority.
    nodes, slots = (3, (workers + 1) // 2) if request.lose_node else (1, workers)
    uses_gpus = request.gpus is not False and len(gpus) >= nodes * slots
    lack = f"{nodes * slots} GPUs, and this host has {len(gpus)}"
    if request.gpus and not uses_gpus:
        raise InvalidRequest(f"--gpus: this drill needs {lack}. Lower --workers, or use CPUs.")
    if gpus and request.gpus is None and not uses_gpus:
        notes.append(f"The drill runs on CPUs: it would need {lack}.")
    document |= {
        "resources": {"workers": workers, "gpus_per_worker": int(uses_gpus)},
        "in_place": request.in_place and workers > 1,
    }
    shares = [gpus[at * slots : (at + 1) * slots] if uses_gpus else () for at in range(nodes)]
    return Plan(document=document, slots=slots, gpus=shares, notes=notes)


def _without_launcher(document: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    try:
        return without_launcher(document)
    except InvalidSpec:  # the launcher may leave the number of ranks open
        return without_launcher({"resources": {"workers": DEFAULT_WORKERS}} | document)


def _check(request: Request, workers: int) -> None:
    if request.steps < FEWEST_STEPS:
        raise InvalidRequest(f"--steps must be at least {FEWEST_STEPS}, not {request.steps}.")
    if request.kill_step is not None and not 1 < request.kill_step < request.steps:
        raise InvalidRequest(
            f"--kill-step must be from 2 to {request.steps - 1} with --steps {request.steps}, not {request.kill_step}: a "
            "drill needs a step before the kill and one after it."
        )
    if workers > 0 and not 0 <= request.kill_rank < workers:
        raise InvalidRequest(
            f"--kill-rank must be from 0 to {workers - 1}, the job's last rank, not {request.kill_rank}."
        )
    if request.seed is not None and not 0 <= request.seed <= MAX_SEED:
        raise InvalidRequest(f"--seed must be from 0 to {MAX_SEED}, not {request.seed}.")
    if request.time_limit_s <= 0:
        raise InvalidRequest("--time-limit must be above zero, such as 10m.")
