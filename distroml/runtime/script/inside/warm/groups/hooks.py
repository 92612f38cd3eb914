"""Hooks that make ``torch.distributed`` create detachable groups, for a script that has a loop of DistroML's."""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as c10d
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.imports import wrap
from distroml.runtime.script.inside.shared import group_tables, mentions
from distroml.runtime.script.inside.shared.worker_link import place_in_environment
from distroml.runtime.script.inside.warm import recorded
from distroml.runtime.script.inside.warm.groups.group import DetachableGroup
from distroml.runtime.script.inside.warm.groups.link import link
from distroml.runtime.training import torch_compat
from distroml.runtime.training.torch_compat import Part


def init_process_group(init: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    """Call torch's function of this name such that the script's groups can detach, if a standby process may rehearse."""
    if not rehearsal.is_rehearsing() and not _is_wanted():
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
    if not is_rank or not mentions.calls("steps", "epochs", "batches"):
        return False
    link.obstacle = link.obstacle or torch_compat.probe(Part.IN_PLACE)
    return not link.obstacle


@functools.cache
def _install() -> None:
    recorded.replay_if_rehearsing()
    wrap(distributed_c10d, torch_compat.NEW_GROUP, _new_group)
    wrap(c10d, name := torch_compat.BROADCAST_COALESCED, _broadcast_coalesced)
    setattr(c10d, name, torch.compiler.disable(getattr(c10d, name)))
    wrap(DistributedDataParallel, "register_comm_hook", _register_comm_hook)
    wrap(DistributedDataParallel, torch_compat.BUILTIN_HOOK, _register_builtin_hook)
    torch_compat.compile_as_group(DetachableGroup)
    if torch_compat.set_timeout is not None:
        wrap(distributed_c10d, torch_compat.set_timeout.__name__, _set_timeout)
    wrap(distributed_c10d, "batch_isend_irecv", _batch_isend_irecv)
    c10d.batch_isend_irecv = distributed_c10d.batch_isend_irecv


def _new_group(
    make: Callable[..., Any],
    size: int,
    rank: int,
    members: list[int],
    backend: str,
    store: c10d.Store,
    name: Any,
    *more: Any,
    **named: Any,
) -> Any:
    def remake(store: c10d.Store, timeout: timedelta) -> Any:
        options = {**named, "timeout": timeout, "pg_tag": None}
        return make(size, rank, members, backend, store, name, *more, **options)

    link.count += 1
    if not link.is_dry and (reason := link.obstacle or _why_plain(backend)):
        link.give_up(reason)
        return make(size, rank, members, backend, store, name, *more, **named)
    plain, tag = None, named.get("pg_tag")
    if not link.is_dry:
        with link.connecting():
            plain, store = make(size, rank, members, backend, store, name, *more, **named)
        if isinstance(plain, DetachableGroup) or plain == c10d.GroupMember.NON_GROUP_MEMBER:
            return plain, store
        group_tables.unregister(plain)
    elif members and c10d.get_rank() not in members:
        return c10d.GroupMember.NON_GROUP_MEMBER, None
    else:
        store = c10d.PrefixStore(f"{name}/", store)
    names = str(backend), name, named.get("group_desc") or "undefined"
    group = DetachableGroup(link, (rank, size), store, names, named["timeout"])
    if named.get("device_id") is not None:
        group.bound_device_id = named["device_id"]
    link.add(group, plain, remake, tag)
    group_tables.register(group, backend, store, tag)
    return group, store


def _why_plain(backend: str) -> str:
    """Return why a group with this backend is left to torch, or an empty string."""
    backends = distributed_c10d.BackendConfig(c10d.Backend(backend)).get_device_backend_map()
    if {*backends.values()} == {"gloo"}:
        return ""
    if others := {*backends.values()} - {"gloo", "nccl"}:
        return f"its backend {min(others)} cannot be replaced while the script runs"
    if os.environ.get(line.REHEARSES) != line.ON_SPARES and torch.accelerator.device_count():
        return "its ranks use their hosts' GPUs, and the run had no spare host when they started"
    return ""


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
        link.give_up("its DDP has a hook with a state, which a discarded step would change")
    register(wrapper, state, hook)


def _register_builtin_hook(register: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    link.give_up(
        "its DDP has a built-in hook, which accepts only the results of torch's own groups"
    )
    register(*arguments, **named)


def _set_timeout(
    change: Callable[..., None], /, timeout: timedelta, group: c10d.ProcessGroup | None = None
) -> None:
    if isinstance(group := group or c10d.group.WORLD, DetachableGroup):
        group.timeout = timeout
        if group.plain is None:
            return
    change(timeout, group)


def _batch_isend_irecv(start: Callable[..., Any], /, p2p_op_list: Any) -> Any:
    """Start NCCL's batch of messages in torch's own group. One by one, messages in a ring would deadlock."""
    if not isinstance(p2p_op_list, list) or all(
        not isinstance(message, c10d.P2POp) or message.tensor.is_cpu for message in p2p_op_list
    ):
        return start(p2p_op_list)
    link.needs_others("batch_isend_irecv of torch.distributed")
    return start([_in_plain_group(message) for message in p2p_op_list])


def _in_plain_group(message: Any) -> Any:
    group = getattr(message, "group", None)
    return (
        group_tables.in_group(message, group.plain)
        if isinstance(group, DetachableGroup)
        else message
    )
