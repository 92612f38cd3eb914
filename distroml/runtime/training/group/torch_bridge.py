"""Our groups as torch's ``ProcessGroup`` and ``DeviceMesh``, for ``fully_shard``, ``DTensor`` and ``PipelineStage``.

Torch wants a default group, in which a process has one rank for good. Ranks change with each generation. So the default group
is this process alone, and the "global" ranks of each other group are counted from this process, which is 0 in all of them.
Name other ranks by ``group_dst=`` and ``group_src=``, or translate them with ``get_global_rank``.

This module is the only one that knows c10d's registries.
"""

from __future__ import annotations

import itertools
import math
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as c10d
from torch import Tensor
from torch.distributed import distributed_c10d as registries
from torch.distributed.device_mesh import DeviceMesh

from distroml.runtime.training.group.collectives import Group, Request
from distroml.runtime.training.group.process_group import RankGroup
from distroml.runtime.training.group.rendezvous import CollectiveBroken

BACKEND = "distroml"
_OPS = {"SUM": "sum", "AVG": "mean", "PRODUCT": "product", "MIN": "min", "MAX": "max"}

_serials = itertools.count(1)
_lock = threading.RLock()
_registered: list[TorchGroup] = []


class _Work(c10d.Work):
    def __init__(self, request: Request | None = None) -> None:
        super().__init__()
        self._request = request

    def wait(self, timeout: object = None) -> bool:
        if self._request is not None:
            self._request.wait()
        return True


class TorchGroup(c10d.ProcessGroup):
    """``group`` for ``torch.distributed``. Collectives are done when they return, and add up in rank order."""

    def __init__(self, group: Group) -> None:
        super().__init__(group.rank, group.world_size)
        self.group = group
        self._name = registries.GroupName(f"{BACKEND}-{next(_serials)}")
        with _lock:
            _forget([one for one in _registered if _is_over(one.group)])
            _register(self)
            if group is not _ALONE and not c10d.is_initialized():
                registries._update_default_pg(TorchGroup(_ALONE))

    @property
    def group_name(self) -> registries.GroupName:
        return self._name

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def send(self, tensors: list[Tensor], rank: int, tag: int) -> c10d.Work:
        (values,) = tensors
        return _Work(self._for(values).send_async(values.contiguous(), rank, tag))

    def recv(self, tensors: list[Tensor], rank: int, tag: int) -> c10d.Work:
        (values,) = tensors
        return _Work(self._for(values).recv_async(values, rank, tag))

    def barrier(self, opts: Any = None) -> c10d.Work:
        self.group.barrier()
        return _Work()

    def broadcast(self, tensors: list[Tensor], opts: Any) -> c10d.Work:
        for values in tensors:
            self._for(values).broadcast(values, opts.rootRank)
        return _Work()

    def allreduce(self, tensors: list[Tensor], opts: Any) -> c10d.Work:
        for values in tensors:
            self._for(values).all_reduce_in_order(values, _OPS[opts.reduceOp.op.name])
        return _Work()

    def allgather(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> c10d.Work:
        for parts, values in zip(outputs, inputs, strict=True):
            self._for(values).all_gather_parts(parts, values.contiguous())
        return _Work()

    def all_gather_single(self, output: Tensor, values: Tensor, opts: Any = None) -> c10d.Work:
        return self.all_gather_single_coalesced([output], [values])

    def all_gather_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> c10d.Work:
        return self.allgather([self._parts(output) for output in outputs], inputs)

    def reduce_scatter_single(self, output: Tensor, values: Tensor, opts: Any) -> c10d.Work:
        return self.reduce_scatter_single_coalesced([output], [values], opts)

    def reduce_scatter_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any
    ) -> c10d.Work:
        for output, values in zip(outputs, inputs, strict=True):
            own = self._for(values).reduce_scatter(self._parts(values), _OPS[opts.reduceOp.op.name])
            output.detach().copy_(own.view_as(output))
        return _Work()

    def _for(self, values: Tensor) -> Group:
        return self.group.on(values.device)

    def _parts(self, values: Tensor) -> list[Tensor]:
        return list(values.view(-1).tensor_split(self.group.world_size))


def mesh_of(dimensions: Mapping[str, Group], device: torch.device) -> DeviceMesh:
    """A mesh of this rank's group along each dimension, the outermost first. It needs no other rank."""
    groups = [TorchGroup(group) for group in dimensions.values()]
    shape = [group.size() for group in groups]
    ranks = torch.arange(math.prod(shape), device="cpu").view(shape)
    ranks = ranks.roll([group.rank() for group in groups], list(range(len(shape))))
    mesh = DeviceMesh.from_group([*groups], device.type, ranks, mesh_dim_names=tuple(dimensions))
    # DTensor's caches take meshes of one layout for the same, whatever their groups, unless this differs.
    mesh._thread_id = next(_serials)
    return mesh


@contextmanager
def broken_as_such(group: Group) -> Iterator[None]:
    """Raise ``CollectiveBroken`` where torch has wrapped it in an error of its own."""
    try:
        yield
    except Exception:
        group.check()
        raise


def forget_all() -> None:
    """Leave ``torch.distributed`` as it was before the first group."""
    with _lock:
        if isinstance(c10d.group.WORLD, TorchGroup):
            registries._update_default_pg(None)
        _forget([*_registered])


_ALONE = RankGroup(0, 0, 1, "", lambda key, value: None)


def _is_over(group: Group) -> bool:
    try:
        group.check()
    except CollectiveBroken:
        return True
    return False


def _register(group: TorchGroup) -> None:
    world, own, size = registries._world, group.rank(), group.size()
    world.pg_map[group] = (BACKEND, c10d.HashStore())
    world.pg_names[group] = group.group_name
    world.pg_group_ranks[group] = {(rank - own) % size: rank for rank in range(size)}
    registries._register_process_group(group.group_name, group)
    _registered.append(group)


def _forget(groups: list[TorchGroup]) -> None:
    world = registries._world
    for group in groups:
        del world.pg_map[group], world.pg_names[group], world.pg_group_ranks[group]
        registries._unregister_process_group(group.group_name)
        _registered.remove(group)
    if groups and "torch.distributed.tensor" in sys.modules:
        _clear_dtensor_caches()


def _clear_dtensor_caches() -> None:
    """They would keep the meshes of all generations, and hand out slices of those that are over."""
    from torch.distributed.tensor import _redistribute, debug

    debug._clear_sharding_prop_cache()
    _redistribute._gen_transform_infos.cache_clear()
    _redistribute.clear_redistribute_planner_cache()
