"""What a snapshot records of how its ranks divide the tensors, so that other ranks can divide them anew."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.script.inside.state.capture.pickling import Apart, sharding_of
from distroml.runtime.training.state.values.variables.native import is_sharded

WEIGHT, GRADIENT, OTHER = "#weight", "#gradient", "#other"
"""The roles of a tensor that is no slot of an optimizer."""
NO_PARAMETER: Final = -1

Mesh = tuple[tuple[int, ...], list[int]]
"""The shape of a device mesh, and its ranks in row-major order."""
Sharding = tuple[int, tuple[Any, ...], tuple[int, ...], tuple[int, ...]]
"""The result of ``pickling.sharding_of``."""


class Role(NamedTuple):
    """What a tensor is for, which identifies it on all ranks."""

    parameter: int
    """The index of the parameter to which it belongs, or ``NO_PARAMETER``."""
    name: str
    """The name of an optimizer's slot, or one of the other roles."""
    occurrence: int = 0


class Layout(NamedTuple):
    """One rank's parameters, gradients and optimizer state, and its other DTensors."""

    meshes: list[Mesh]
    tensors: dict[Role, tuple[int, Sharding | None]]
    """The number of each among the snapshot's tensors, and its sharding."""

    @property
    def has_several_cuts(self) -> bool:
        """Whether its tensors are sharded in more than one way, as by FSDP2 with tensor parallelism."""
        placements = {sharding[1] for _, sharding in self.tensors.values() if sharding}
        cuts = (sum(not placement.is_replicate() for placement in each) for each in placements)
        return len(self.meshes) > 1 or max(cuts, default=0) > 1

    def stored(self) -> tuple[Any, ...]:
        """Return it in types that any later release can read, with each sharding once."""
        shardings: dict[Sharding | None, int] = {}
        rows = [
            (*role, number, shardings.setdefault(sharding, len(shardings)))
            for role, (number, sharding) in self.tensors.items()
        ]
        return self.meshes, [*shardings], rows

    @staticmethod
    def of_stored(fields: tuple[Any, ...]) -> Layout:
        meshes, shardings, rows = fields
        return Layout(meshes, {Role(*role): (number, shardings[at]) for *role, number, at in rows})


def layout_of(
    parameters: Mapping[str, Tensor],
    optimizers: Sequence[Optimizer],
    apart: Apart,
    meshes: Sequence[Any],
    of_optimizers: range,
) -> Layout:
    """Describe the tensors of a snapshot.

    Args:
        apart: has pickled all but the parameters, which are its first tensors.
        of_optimizers: the numbers of the tensors in the optimizers' states.
    """
    indices = {id(parameter): at for at, parameter in enumerate(parameters.values())}
    roles = {
        id(parameter.grad): Role(at, GRADIENT)
        for at, parameter in enumerate(parameters.values())
        if parameter.grad is not None
    }
    for optimizer in optimizers:
        for parameter, slots in getattr(optimizer, "state", {}).items():
            at = indices.get(id(parameter), NO_PARAMETER)
            for name, slot in slots.items() if isinstance(slots, dict) else ():
                roles.setdefault(id(slot), Role(at, str(name)))
    found = [(Role(at, WEIGHT), at, tensor) for at, tensor in enumerate(parameters.values())]
    for tensor, number in apart.pickled():
        if id(tensor) in roles or number in of_optimizers or is_sharded(tensor):
            unknown = Role(NO_PARAMETER, "state" if number in of_optimizers else OTHER)
            found.append((roles.get(id(tensor), unknown), number, tensor))
    tensors: dict[Role, tuple[int, Sharding | None]] = {}
    counts: dict[Role, int] = {}
    for role, number, tensor in found:
        counts[role] = counts.get(role, -1) + 1
        sharding: Any = sharding_of(tensor, meshes) if is_sharded(tensor) else None
        tensors[role._replace(occurrence=counts[role])] = number, sharding
    return Layout([(tuple(mesh.shape), mesh.mesh.flatten().tolist()) for mesh in meshes], tensors)
