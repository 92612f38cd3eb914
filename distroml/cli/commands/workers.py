"""``distroml workers``: manage groups of externally started workers, and join one from a shell."""

from __future__ import annotations

import hashlib
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter

from distroml.cli.context import (
    Ctx,
    local_time,
    print_json,
    print_json_line,
    print_table,
    with_subcommands,
)
from distroml.cli.selectors import Project, chosen_project
from distroml.cli.terminal import say
from distroml.client import Json
from distroml.client.calls.worker_groups import WAIT_TIMEOUT_S
from distroml.common.decoders import decode_json
from distroml.common.files import sync_directory, sync_file
from distroml.errors import UNDECODABLE, Conflict, InvalidRequest
from distroml.model.worker_groups import Rule, name_ranks
from distroml.sdk.placement import placement

if TYPE_CHECKING:
    from distroml.client import types

SHELL_HEARTBEAT_TIMEOUT_S = 3600.0
"""Default heartbeat timeout. It is long because a shell script sends no background heartbeats."""

workers = with_subcommands("workers")

Worker = Annotated[
    str, Parameter(env_var="DISTROML_WORKER", help="worker reference printed by 'register'")
]
Round = Annotated[
    int, Parameter(help="number of barriers and agreements that this worker has passed")
]
Wait = Annotated[float, Parameter(help="seconds to wait for the other ranks")]
FromLauncher = Annotated[int | None, Parameter(help="default: from the launcher's variables")]


@workers.command(alias="list", sort_key=0)
def ls(*, project: Project = None, ctx: Ctx) -> None:
    """List the groups of a project."""
    response = ctx.run(lambda client: client.worker_groups(project=chosen_project(project)))
    if ctx.json:
        print_json(response)
        return
    print_table(
        ("GROUP", "ALIVE", "GENERATION", "CHECKPOINT", "CHANGED"),
        (
            (
                group["name"],
                f"{group['alive']}/{group['world_size']}",
                group["generation"],
                group["checkpoint_step"],
                local_time(group["changed_at"]),
            )
            for group in response["groups"]
        ),
        empty="No worker has registered.",
        right=("ALIVE", "GENERATION", "CHECKPOINT"),
    )


@workers.command(sort_key=1)
def show(group: str, /, *, project: Project = None, ctx: Ctx) -> None:
    """Show a group's workers, whom they wait for, and its newest checkpoint."""
    response = ctx.run(lambda client: client.worker_group(group, project=chosen_project(project)))
    if ctx.json:
        print_json(response)
        return
    say(f"Generation {response['generation']}: {response['reason']}.")
    if response["waiting_at"]:
        say(f"Missing at '{response['waiting_at']}': {name_ranks(response['missing'])}.")
    if response["checkpoint"]:
        say(f"The newest checkpoint is of step {response['checkpoint_step']}.")
    say()
    print_table(
        ("RANK", "WORKER", "STATUS", "IP", "PORT"),
        (
            (
                worker["rank"],
                worker["worker_id"],
                worker["status"],
                worker["ip"],
                worker["port"] or None,
            )
            for worker in response["workers"]
        ),
        empty="No worker has registered.",
        right=("RANK", "PORT"),
    )


@workers.command(sort_key=2)
def rm(group: str, /, *, project: Project = None, ctx: Ctx) -> None:
    """Delete a group that has no live workers, so that its name can be reused. Its files are kept."""
    ctx.run(lambda client: client.remove_worker_group(group, project=chosen_project(project)))
    ctx.show({"name": group, "removed": True}, f"Group {group} is removed.")


@workers.command(sort_key=3)
def register(
    group: str | None = None,
    /,
    *,
    rank: FromLauncher = None,
    world_size: FromLauncher = None,
    worker_id: str | None = None,
    ip: str = "",
    port: int = 0,
    heartbeat_timeout: float = SHELL_HEARTBEAT_TIMEOUT_S,
    damaged_step: int | None = None,
    project: Project = None,
    ctx: Ctx,
) -> None:
    """Register as a rank, and print the value for DISTROML_WORKER.

    Args:
        group: name of the group; default: from the launcher's variables.
        worker_id: this worker's name in error messages; default: host name and rank.
        ip: address at which other workers reach it.
        port: port at which other workers reach it.
        heartbeat_timeout: seconds without 'heartbeat' after which it is considered dead.
        damaged_step: step of the newest checkpoint, if it is unreadable; all ranks fall back to the previous one.
    """
    place = placement(os.environ, group, rank, world_size)
    response = ctx.run(
        lambda client: client.register_worker(
            place.group,
            worker_id or f"{socket.gethostname()}-{place.rank}",
            rank=place.rank,
            world_size=place.world_size,
            project=chosen_project(project),
            ip=ip,
            port=port,
            heartbeat_timeout_s=heartbeat_timeout,
            damaged_step=damaged_step,
        )
    )
    ctx.show(response, "{project}/{group}/{rank}/{session}".format_map(response))


@workers.command(sort_key=4)
def heartbeat(*, worker: Worker, ctx: Ctx) -> None:
    """Send one heartbeat for a worker."""
    ctx.show(ctx.run(lambda client: client.heartbeat(_parsed(worker))))


@workers.command(sort_key=5)
def barrier(
    name: str, /, *, round: Round, worker: Worker, wait: Wait = WAIT_TIMEOUT_S, ctx: Ctx
) -> None:
    """Wait until all ranks reach the barrier."""
    response = ctx.run(
        lambda client: client.barrier(_parsed(worker), name, round=round, timeout_s=wait)
    )
    ctx.show(_done(response, wait))


@workers.command(sort_key=6)
def agree(
    name: str,
    value: str,
    /,
    *,
    round: Round,
    rule: Rule = "first",
    worker: Worker,
    wait: Wait = WAIT_TIMEOUT_S,
    ctx: Ctx,
) -> None:
    """Propose a value, and print the one that all ranks get.

    Args:
        value: JSON; anything else is taken as text.
        rule: the first one proposed, a list of all by rank, or the minimum or maximum number.
    """
    response = ctx.run(
        lambda client: client.agree(
            _parsed(worker), name, _json_or_text(value), round=round, rule=rule, timeout_s=wait
        )
    )
    agreed = _done(response, wait)["value"]
    if ctx.json or isinstance(agreed, str):
        ctx.show(response, agreed)
    else:
        print_json_line(agreed)


@workers.command(sort_key=7)
def checkpoint(
    file: Path, /, *, step: int, worker: Worker, wait: Wait = WAIT_TIMEOUT_S, ctx: Ctx
) -> None:
    """Report a file as this rank's part of a step, and wait until all ranks have."""
    path = file.absolute()
    sha256, size_bytes = _made_durable(path)
    response = ctx.run(
        lambda client: client.report_checkpoint(
            _parsed(worker),
            step,
            path=str(path),
            sha256=sha256,
            size_bytes=size_bytes,
            timeout_s=wait,
        )
    )
    ctx.show(_done(response, wait), f"Step {step} is committed.")


@workers.command(sort_key=8)
def shards(
    samples: int,
    shard_size: int,
    /,
    *,
    epoch: int = 0,
    seed: int = 0,
    in_order: bool = False,
    dataset: str = "",
    rank: FromLauncher = None,
    world_size: FromLauncher = None,
    ctx: Ctx,
) -> None:
    """Print a rank's shards of an epoch, one per line: index, first sample, end.

    Args:
        in_order: do not shuffle the shards.
        dataset: dataset name; each name is shuffled differently.
    """
    place = placement(os.environ, None, rank, world_size)
    response = ctx.run(
        lambda client: client.shards(
            samples,
            shard_size,
            rank=place.rank,
            world_size=place.world_size,
            epoch=epoch,
            seed=seed,
            shuffle=not in_order,
            dataset=dataset,
        )
    )
    ctx.show(response, *("{index} {start} {end}".format_map(shard) for shard in response["shards"]))


@workers.command(sort_key=9)
def leave(*, worker: Worker, ctx: Ctx) -> None:
    """Report that a worker is exiting."""
    ctx.show(ctx.run(lambda client: client.leave_worker_group(_parsed(worker))))


def _parsed(worker: str) -> Json:
    """Parse the ``project/group/rank/session`` string that ``register`` prints."""
    match worker.strip().split("/"):
        case [project, group, rank, session] if rank.isdecimal():
            return {"project": project, "group": group, "rank": int(rank), "session": session}
    raise InvalidRequest(
        "--worker or DISTROML_WORKER must be what 'distroml workers register' printed."
    )


def _done(response: types.WaitView, wait_s: float) -> types.WaitView:
    """Return ``response``, or raise ``Conflict`` if the wait timed out with ranks missing."""
    if not response["done"]:
        raise Conflict(
            f"Waited {wait_s:g} s for {name_ranks(response['missing'])}. Repeat the command to keep waiting."
        )
    return response


def _json_or_text(text: str) -> Any:
    try:
        return decode_json(text)
    except UNDECODABLE:
        return text


def _made_durable(path: Path) -> tuple[str, int]:
    """Sync a file and its directory entry to disk, and return the file's SHA-256 and size."""
    try:
        sync_file(path)
        sync_directory(path.parent)
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest(), file.tell()
    except OSError as error:
        raise InvalidRequest(f"{path} cannot be read: {error.strerror or error}.") from None
