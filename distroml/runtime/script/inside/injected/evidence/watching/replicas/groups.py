"""Finds the ranks that torch was told share a parameter or divide the data. Nothing is inferred from values."""

from __future__ import annotations

import os
import sys
import weakref
from collections import Counter

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    Ranks = tuple[int, ...]
    Member = tuple[object, Any]
    """A parameter, after a label that it has on every rank."""

_SUMMING_HOOKS = tuple(
    f"torch.distributed.algorithms.ddp_comm_hooks.{name}"
    for name in ("default_hooks", "powerSGD_hook", "quantization_hooks")
)
"""The modules whose communication hooks give all ranks the same gradients. Any other may be local SGD or gossip."""


def is_rank_of_job() -> bool:
    """Return whether this process has the same rank in torch's world as in the job, whose ranks are compared."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not (distributed.is_available() and distributed.is_initialized()):
        return False
    own = str(distributed.get_rank()), str(distributed.get_world_size())
    return own == (os.environ.get("RANK"), os.environ.get("WORLD_SIZE"))


class Wrappers:
    """The script's ``DistributedDataParallel`` objects, numbered in the order in which their ranks have made them."""

    def __init__(self) -> None:
        self._known: weakref.WeakKeyDictionary[Any, tuple[Ranks, int]] = weakref.WeakKeyDictionary()
        self._counts: Counter[Ranks] = Counter()

    def add(self, wrapper: Any) -> None:
        if wrapper not in self._known:
            ranks = _ranks_of(wrapper.process_group)
            self._counts[ranks] += 1
            self._known[wrapper] = ranks, self._counts[ranks]

    def ranks_of(self, wrapper: Any) -> Ranks:
        """Return the ranks among which a wrapper sums, or none if it is unknown."""
        return self._known.get(wrapper, ((), 0))[0]

    def replicas(self) -> dict[int, tuple[Any, Ranks, object]]:
        """Return the wrapper, the ranks and a label of each parameter that a wrapper keeps equal, by its id."""
        return {
            id(parameter): (wrapper, ranks, (number, index))
            for wrapper, (ranks, number) in list(self._known.items())
            if _keeps_equal(wrapper)
            for index, parameter in enumerate(wrapper._module_parameters)
        }


def _keeps_equal(wrapper: Any) -> bool:
    if "_comm_hooks" not in vars(wrapper):  # its constructor has failed
        return False
    hooks = (hook for hook, _ in wrapper._comm_hooks)
    sums = all(
        getattr(hook, "__module__", "") in _SUMMING_HOOKS and "<locals>" not in hook.__qualname__
        for hook in hooks
    )
    # Under ``join``, a rank that has run out of data makes no more steps.
    return sums and not wrapper._join_config.enable


class Group:
    """Some parameters of one optimizer, with the ranks that train them together."""

    def __init__(self, ranks: Ranks, *, are_replicas: bool) -> None:
        self.ranks = ranks
        self.are_replicas = are_replicas
        """Whether the ranks have copies of the same values, and not different shards."""
        self.labels: list[object] = []
        self.parameters: list[Any] = []
        self.wrappers: dict[Any, None] = {}


def groups_of(optimizer: Any, number: int, wrappers: Wrappers) -> list[Group]:
    """Return the groups of an optimizer's trained parameters. ``number`` tells it from one with the same shapes."""
    dtensor = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    replicas = wrappers.replicas()
    groups: dict[tuple[Ranks, bool], Group] = {}
    layouts: dict[object, list[tuple[Ranks, bool]]] = {}
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    for index, parameter in enumerate(parameters):
        wrapper, ranks, label = replicas.get(id(parameter), (None, (), (number, index)))
        places = [(ranks, True)]
        if type(parameter) is dtensor:
            layout = id(mesh := parameter.device_mesh), parameter.placements
            places = layouts[layout] = layouts.get(layout) or _places(mesh, parameter.placements)
        for ranks, are_replicas in places if parameter.requires_grad else ():
            if len(ranks) > 1:
                group = groups.setdefault(
                    (ranks, are_replicas), Group(ranks, are_replicas=are_replicas)
                )
                group.labels.append((label, *parameter.shape))
                group.parameters.append(parameter)
                group.wrappers.update({} if wrapper is None else {wrapper: None})
    return list(groups.values())


def summed_among(
    parameters: dict[int, Any], wrappers: Wrappers
) -> tuple[dict[Ranks, list[int]], bool]:
    """Return the keys of DDP's and HSDP's replicas by their ranks, and whether DDP has summed in its last pass.

    Tensor parallelism has replicas too, but each rank computes their gradients by itself, and may round differently.
    """
    dtensor = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    replicas, has_summed = wrappers.replicas(), True
    keys: dict[Ranks, list[int]] = {}
    meshes: dict[int, Ranks] = {}
    for key, parameter in parameters.items():
        wrapper, ranks, _ = replicas.get(id(parameter), (None, (), None))
        if wrapper is not None:
            has_summed = has_summed and bool(wrapper.require_forward_param_sync)
        elif type(parameter) is dtensor and _is_hybrid(parameter.placements):
            mesh = parameter.device_mesh
            ranks = meshes[id(mesh)] = meshes.get(id(mesh)) or along(mesh, [0])
        if len(ranks) > 1 and parameter.requires_grad:
            keys.setdefault(ranks, []).append(key)
    return keys, has_summed


def _is_hybrid(placements: Any) -> bool:
    return len(placements) > 1 and placements[0].is_replicate() and not placements[1].is_replicate()


def _places(mesh: Any, placements: Any) -> list[tuple[Ranks, bool]]:
    """Return the ranks with a replica of this rank's part of a tensor, and those with any part of it."""
    replicated = [at for at, placement in enumerate(placements) if placement.is_replicate()]
    places = [(along(mesh, replicated), True)]
    return (
        places
        if len(replicated) == mesh.ndim
        else [*places, (along(mesh, range(mesh.ndim)), False)]
    )


def along(mesh: Any, dimensions: Iterable[int]) -> Ranks:
    """Return the ranks whose place in a device mesh differs from this rank's only in some dimensions."""
    if (place := mesh.get_coordinate()) is None:
        return ()
    free = set(dimensions)
    index = tuple(slice(None) if axis in free else at for axis, at in enumerate(place))
    return tuple(sorted(mesh.mesh[index].flatten().tolist()))


def may_share_batches(ranks: Ranks, own_groups: Iterable[Any]) -> bool:
    """Return whether some of the ranks that divide the data also have a group for another purpose.

    Sequence parallelism gives the ranks of such a group the same batch, and splits it within the model.
    """
    distributed, own = sys.modules["torch.distributed"], list(own_groups)
    backend, world = distributed.get_backend(own[0]), distributed.group.WORLD
    return any(
        len({*members} & {*ranks}) > 1 and distributed.get_backend(group) == backend
        for group, members in list(distributed.distributed_c10d._world.pg_group_ranks.items())
        if group is not world and not any(group is other for other in own)
    )


def _ranks_of(group: Any) -> Ranks:
    """Return the ranks of a process group, or none if torch has not made it."""
    known = sys.modules["torch.distributed"].distributed_c10d._world.pg_group_ranks
    return tuple(sorted(known.get(group, ())))
