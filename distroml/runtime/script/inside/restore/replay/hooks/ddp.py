"""Hooks that give DDP a fixed bucket layout.

The reducer normally rebuilds its buckets after the first step, so a newcomer's collectives would differ from the
survivors'. Here they are rebuilt at construction, assuming that gradients arrive in reverse parameter order, as they
mostly do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from torch.distributed import Reducer
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

from distroml.model.layout.obstacles import NoReplay
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay.hooks.gradients import GradientGroup
from distroml.runtime.script.inside.restore.replay.hooks.group import WaitingGroup
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.training import torch_compat

_groups: WeakKeyDictionary[Reducer, GradientGroup] = WeakKeyDictionary()


def install() -> None:
    IN_PLACE.steer(DistributedDataParallel, "__init__", _construct)
    IN_PLACE.steer(DistributedDataParallel, torch_compat.MAKE_REDUCER, _make_reducer)
    IN_PLACE.steer(DistributedDataParallel, "no_sync", _no_sync)
    IN_PLACE.steer(Reducer, "prepare_for_backward", _prepare_for_backward)  # Lightning calls it too
    for name, what in (
        ("register_comm_hook", "a communication hook"),
        (torch_compat.BUILTIN_HOOK, "a communication hook"),
        (torch_compat.STATIC_GRAPH, "static_graph"),
    ):
        IN_PLACE.steer(DistributedDataParallel, name, _refusing(what))
    IN_PLACE.steer(Join, "__enter__", _join)


def _construct(construct: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    loop = session.active_loop
    if loop is not None and loop.is_joining and loop.is_steered and len(arguments) <= 2:
        named["init_sync"] = False  # a new process would only get its own weights back
    with session.sending_first_weights():
        construct(*arguments, **named)


def _make_reducer(
    make: Callable[..., None],
    wrapper: DistributedDataParallel,
    parameters: list[Any],
    is_sparse: list[bool],
    names: dict[int, str],
    static_graph: bool,
) -> None:
    group = wrapper.process_group
    if isinstance(group, WaitingGroup) and any(is_sparse):
        _give_up(group, "sparse gradients")
    if not isinstance(group, WaitingGroup) or group.channel.is_plain or static_graph:
        make(wrapper, parameters, is_sparse, names, static_graph)
        return
    if not wrapper.find_unused_parameters:  # otherwise DDP never rebuilds its buckets
        names = {len(parameters) - 1 - index: name for index, name in names.items()}
        parameters, is_sparse = parameters[::-1], is_sparse[::-1]
    wrapper.process_group = gradients = GradientGroup(group, parameters)
    session.wrappers[wrapper] = gradients  # torch references only the C++ part of the group
    try:
        make(wrapper, parameters, is_sparse, names, static_graph)
    finally:
        wrapper.process_group = group
    torch_compat.assume_order(wrapper.reducer)
    torch_compat.rebuild_buckets(wrapper.reducer)
    _groups[wrapper.reducer] = gradients
    if not wrapper.gradient_as_bucket_view:  # else the script clips and clears the buckets
        gradients.keep_sums_in_buckets(parameters)


def _prepare_for_backward(prepare: Callable[..., None], reducer: Reducer, *arguments: Any) -> None:
    prepare(reducer, *arguments)
    if (gradients := _groups.get(reducer)) is not None:
        gradients.expect_backward()


def _no_sync(no_sync: Callable[..., Any], wrapper: DistributedDataParallel) -> Any:
    session.is_between_steps = False
    return no_sync(wrapper)


def _refusing(what: str) -> Callable[..., Any]:
    def around(call: Callable[..., Any], wrapper: Any, /, *arguments: Any, **named: Any) -> Any:
        if isinstance(wrapper.process_group, WaitingGroup):
            _give_up(wrapper.process_group, what)
        return call(wrapper, *arguments, **named)

    return around


def _join(enter: Callable[..., Any], join: Join) -> Any:
    session.fall_back(NoReplay.UNEVEN_INPUTS())
    return enter(join)


def _give_up(group: WaitingGroup, what: str) -> None:
    session.needs_plain(NoReplay.DDP_OPTION(option=what))
    group.barrier().wait()  # notifies all ranks, so that the next collective is torch's own
