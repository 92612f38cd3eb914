"""Hooks that make ``torch.distributed`` create a ``WaitingGroup`` under the requested backend's name."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as c10d
from torch.distributed import constants, device_mesh, distributed_c10d

from distroml.model.layout.obstacles import NoReplay, Obstacle
from distroml.runtime.control.relay_wire import ADDRESS_VARIABLE
from distroml.runtime.script.inside.groups import hooks as group_hooks
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.hooks import Made, NewGroup
from distroml.runtime.script.inside.groups.recorded import Recording
from distroml.runtime.script.inside.groups.worker_link import place_in_environment
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.injected.line import DIRECTORY, is_under_torchrun
from distroml.runtime.script.inside.restore.replay.hooks import nccl_variables, objects
from distroml.runtime.script.inside.restore.replay.hooks.group import WaitingGroup, needs_plain_for
from distroml.runtime.script.inside.restore.replay.hooks.objects import arguments_of
from distroml.runtime.script.inside.restore.replay.session import session

_MARKER = "in-place"


def install() -> None:
    group_hooks.install(_new_group)
    hooks: dict[str, Callable[..., Any]] = {
        "init_process_group": _init_process_group,
        "split_group": _derive_group,
        "shrink_group": _derive_group,
        **objects.HOOKS,
    }
    for name, around in hooks.items():
        IN_PLACE.steer(distributed_c10d, name, around)
        if hasattr(c10d, name):
            IN_PLACE.replace(c10d, name, getattr(distributed_c10d, name))
    IN_PLACE.steer(device_mesh, "split_group", _derive_group)  # it has imported the original


def _init_process_group(init: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    options = arguments_of(init, *arguments, **named)
    if session.member is None and not session.obstacle:
        address = os.environ.get(ADDRESS_VARIABLE, "")  # a standby process waits here
        if (recording := Recording.of_this_process()) and recording.opening is not None:
            _is_first_to_meet()  # so that no later program is
            session.rehearse(recording)
        elif obstacle := _why_not(address, options):
            session.fall_back(obstacle)
        else:
            session.connect(address, _timeout_of(options).total_seconds())
    if session.member is None or _is_another_world(*_place(options)):
        init(*arguments, **named)
        return
    with session.making_groups() as has_plain:
        if not has_plain:  # survivors do not repeat the rendezvous
            rank, world_size = place_in_environment()
            options |= {"init_method": None, "store": c10d.HashStore()}
            options |= {"rank": rank, "world_size": world_size}
        init(**options)


def _timeout_of(options: dict[str, Any]) -> timedelta:
    """Return the timeout of a call to ``init_process_group``. Torch rejects an invalid one later."""
    if isinstance(options["timeout"], timedelta):
        return options["timeout"]
    is_nccl = str(options["backend"]).lower() == "nccl"
    return (is_nccl and constants.default_pg_nccl_timeout) or constants.default_pg_timeout


def _derive_group(derive: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    """Make a group from another group's communicator, as ``DeviceMesh`` does if the script has given a ``device_id``."""
    if isinstance(c10d.group.WORLD, WaitingGroup):
        needs_plain_for(derive.__name__)
    return derive(*arguments, **named)


def _place(options: dict[str, Any]) -> tuple[int, int]:
    rank, world_size = place_in_environment()
    return (
        rank if options["rank"] == -1 else options["rank"],
        world_size if options["world_size"] == -1 else options["world_size"],
    )


def _is_another_world(rank: int, world_size: int) -> bool:
    """Return whether a process group has a different rank or world size than the job, and so is left to torch.

    An inference engine may create such a group within a rank after training. If it has several ranks, this call also
    disables recovery in place.
    """
    assert session.member is not None
    if (rank, world_size) == (session.member.group.rank, session.member.group.world_size):
        return False
    if world_size > 1:
        session.fall_back(NoReplay.SECOND_WORLD())
    return True


def _why_not(address: str, options: dict[str, Any]) -> Obstacle | None:
    rank, world_size = place_in_environment()
    if not address:
        return NoReplay.NO_WORKER()
    has_launcher = is_under_torchrun()
    is_elsewhere = _place(options) != (rank, world_size)
    if has_launcher or is_elsewhere or multiprocessing.parent_process() is not None:
        return NoReplay.OWN_RANKS()
    if world_size == 1:
        return NoReplay.ONE_RANK()
    if str(options["backend"]).lower() in ("mpi", "fake"):
        return NoReplay.BACKEND(backend=options["backend"])
    return None if _is_first_to_meet() else NoReplay.SEVERAL_PROGRAMS()


def _is_first_to_meet() -> bool:
    """Return whether this is the first process of the rank's command to create a process group.

    A worker admits one process per generation, but a shell script may run several in sequence.
    """
    if directory := os.environ.get(DIRECTORY):
        try:
            Path(directory, _MARKER).touch(exist_ok=False)
        except OSError:
            return False
    return True


def _new_group(new: NewGroup) -> Made:
    place = new.rank, new.size
    place = (c10d.get_rank(), c10d.get_world_size()) if c10d.is_initialized() else place
    if not link.is_replayed or _is_another_world(*place):
        return new.plain()
    if session.is_active:
        nccl_variables.prepare(new.backend, new.named.get("device_id"))
    return new.wrapped(
        session.making_groups(),
        lambda plain, _: WaitingGroup(session.channel(new.members), plain, new.names),
    )
