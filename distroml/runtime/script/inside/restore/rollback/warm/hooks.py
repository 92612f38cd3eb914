"""Hooks that make ``torch.distributed`` create detachable groups, for a script that may come to a marked loop."""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any, Final

import torch.distributed as c10d
from torch.distributed import device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.model.layout.obstacles import NotWarm
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.groups import hooks as group_hooks
from distroml.runtime.script.inside.groups.detachable import nccl
from distroml.runtime.script.inside.groups.detachable.group import DetachableGroup
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.hooks import Made, NewGroup
from distroml.runtime.script.inside.groups.recorded import replay_if_rehearsing
from distroml.runtime.script.inside.groups.worker_link import place_in_environment
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import REHEARSAL
from distroml.runtime.script.inside.options import has_elastic
from distroml.runtime.script.inside.state.variables.frames import script_frames, values_in
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.variables.user_code import globals_of, is_user_code
from distroml.runtime.training.torch_compat import Part

_MARKERS: Final = ("epochs", "batches", "steps")
is_loop_expected = False
"""Whether a framework has announced a loop that can go back to a snapshot."""


def init_process_group(init: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    """Call torch's function of this name such that the script's groups can detach, if a standby process may rehearse."""
    if replay_if_rehearsing() is None and not _is_wanted():
        init(*arguments, **named)
        return
    _install()
    if link.is_dry:
        options = inspect.signature(init).bind(*arguments, **named).arguments
        for name, value in zip(("rank", "world_size"), place_in_environment(), strict=True):
            options[name] = value if options.get(name, -1) == -1 else options[name]
        init(**options | {"init_method": None, "store": c10d.HashStore()})
    else:
        init(*arguments, **named)


def _is_wanted() -> bool:
    is_rank = not line.is_under_torchrun() and multiprocessing.parent_process() is None
    if not is_rank or has_elastic() or not (is_loop_expected or _can_mark_a_loop()):
        return False
    if lack := torch_compat.probe(Part.IN_PLACE):
        link.give_up(NotWarm.TORCH_LACKS_NAMES(error=lack))
    return not link.obstacle


def _can_mark_a_loop() -> bool:
    """Return whether the script's own modules or running functions hold ``distroml``, or a function that marks a loop.

    Code with stored marks counts too.
    """
    if log.rank().has_stored_marks:
        return True
    modules = [module for name, module in list(sys.modules.items()) if is_user_code(name)]
    values = [value for module in modules for value in list(globals_of(module).values())]
    for frame in script_frames():
        values += values_in(frame, (*frame.f_code.co_varnames, *frame.f_code.co_cellvars))
        values += list(frame.f_globals.values())
    return any(value is sys.modules["distroml"] or _is_marker(value) for value in values)


def _is_marker(value: object) -> bool:
    if type(value) is not FunctionType or value.__name__ not in _MARKERS:
        return False
    return str(value.__module__).startswith("distroml.")


@functools.cache
def _install() -> None:
    group_hooks.install(_new_group)
    REHEARSAL.steer(device_mesh, "split_group", _split_group)
    REHEARSAL.steer(c10d, name := torch_compat.BROADCAST_COALESCED, _broadcast_coalesced)
    REHEARSAL.replace(c10d, name, torch_compat.never_compiled(getattr(c10d, name)))
    REHEARSAL.steer(DistributedDataParallel, "register_comm_hook", _register_comm_hook)
    REHEARSAL.steer(DistributedDataParallel, torch_compat.BUILTIN_HOOK, _register_builtin_hook)
    register_optimizer_step_post_hook(lambda *_: link.note_update())
    REHEARSAL.note("optimizer-step", STEERS)
    torch_compat.compile_as_group(DetachableGroup)
    REHEARSAL.note("ProcessGroupVariable.is_process_group", STEERS)


def _new_group(new: NewGroup) -> Made:
    link.count += 1
    if not link.is_dry and (
        obstacle := link.obstacle or nccl.why_not_abortable(new.backend, new.options)
    ):
        link.give_up(obstacle)
        return new.plain()
    return link.make_group(new)


def _split_group(split: Callable[..., Any], /, **named: Any) -> Any:
    """Make a mesh's groups as it does without ``device_id``, since those of ``split_group`` could not be made again."""
    rows, parent = named.get("split_ranks") or (), named.get("parent_pg")
    is_same = parent is c10d.group.WORLD and all(row == sorted(row) for row in rows)
    if not isinstance(parent, DetachableGroup) or not is_same or link.obstacle:
        return split(**named)
    options = {name: named.get(name) for name in ("timeout", "pg_options", "group_desc")}
    made = [(row, c10d.new_group(row, **options)) for row in rows]
    own = (group for row, group in made if c10d.get_rank() in row)
    return next(own, c10d.GroupMember.NON_GROUP_MEMBER)


def _broadcast_coalesced(
    send: Callable[..., None], /, process_group: Any, tensors: Any, *more: Any, **named: Any
) -> None:
    link.sends_weights, known = True, link.taint.count
    try:
        send(process_group, tensors, *more, **named)
    finally:
        link.sends_weights = False
    if link.taint.count > known:  # native code has copied the stand-ins there
        link.taint.add(tensors)


def _register_comm_hook(
    register: Callable[..., None], /, wrapper: object, state: object, hook: object
) -> None:
    if state is not None and not isinstance(state, c10d.ProcessGroup):
        link.give_up(NotWarm.STATEFUL_COMM_HOOK())
    register(wrapper, state, hook)


def _register_builtin_hook(register: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    link.give_up(NotWarm.BUILTIN_COMM_HOOK())
    register(*arguments, **named)
