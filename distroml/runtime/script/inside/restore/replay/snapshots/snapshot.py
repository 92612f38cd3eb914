"""The memory snapshot of a rank's state at a step boundary, in two parts.

The state that is identical on all ranks is large and stays within each rank, as a ``Snapshot``. The state specific to a
rank is small and is sent to its holders, as a ``Note``. A newcomer needs the snapshot of any rank and the note of the
rank that it replaces.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import msgspec
import torch
from blake3 import blake3
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NoReplay, Obstacle
from distroml.runtime.script.inside.restore.replay.snapshots.frozen import Frozen
from distroml.runtime.script.inside.restore.replay.snapshots.replicas import (
    Replicas,
    Update,
    Versions,
    updated,
)
from distroml.runtime.script.inside.restore.replay.snapshots.trained.keeper import Keeper
from distroml.runtime.script.inside.restore.replay.snapshots.trained.live import Recovery
from distroml.runtime.script.inside.restore.replay.snapshots.trained.tensors import (
    Trained,
    slots_of,
)
from distroml.runtime.script.inside.state.capture import addresses, pickling
from distroml.runtime.script.inside.state.capture.byte_logs import ByteLog
from distroml.runtime.script.inside.state.capture.digests import checksum_of, digests_of
from distroml.runtime.script.inside.state.capture.models import ModelState, check_same_names
from distroml.runtime.script.inside.state.capture.optimizers import optimizers_within
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.variables.changes import Changes, Scanning
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.state.values.variables.native import memory_of

MAX_OWN_BYTES = 16 * 2**20
"""The size limit for the rank-specific state sent in each step, excluding new parts of logs."""
LARGE_BUFFER_BYTES, LARGE_TENSOR_BYTES = 64 * 1024, 2**20
"""The sizes above which a buffer or another rank-specific tensor becomes a ``ByteLog``.

Such a tensor is sent only if it has changed and is missing on other ranks.
"""
MAX_COPIED_FROZEN_BYTES = 2**20
"""The total size up to which all frozen parameters are copied in each step, not only changed ones."""


class Note(msgspec.Struct, array_like=True):
    """The rank-specific state and the checksums that a rank sends to its holders."""

    boundary: int | None
    """The step boundary, or None for a note that only compares weights, as at the end of training."""
    sample: int
    """A checksum of some elements of all weights and of the optimizers' state."""
    checksum: int | None
    """A checksum of all elements of the weights and optimizer state, computed only occasionally."""
    generators: int = 0
    """A checksum of the global random generators."""
    own: bytes = b""
    frozen: int | None = None
    """A checksum of the parameters that snapshots omit, computed after a recovery."""
    logs: Update = msgspec.field(default_factory=Update)
    late: list[str] = []
    """The large variables whose change may have been detected late (``Changes.late``)."""
    why_copied: str = ""
    """The reason why this rank cannot use live snapshots, or an empty string.

    If it is set, no rank may use them, because this rank's replacement would receive one.
    """


class Snapshot(NamedTuple):
    """The state common to all ranks at a step boundary, except for the ``Tensors``.

    It shares no memory with the script's objects.
    """

    boundary: int
    step: int
    position: bytes
    logs: Versions
    """The versions of the ``ByteLog`` values that this rank's own state refers to."""
    shared: pickling.Sealed


class Tensors(NamedTuple):
    """The large part of a snapshot. It is gathered only for a recovery, since most of it may be the script's own memory."""

    trained: Trained
    frozen: dict[str, Tensor]

    @property
    def weights_bytes(self) -> int:
        return sum(weight.nbytes for weight in (self.trained.weights | self.frozen).values())


class Snapshots:
    """The capture and restoration of one ``Inventory``. Each memory snapshot overwrites the one before last.

    Args:
        wrappers: returns the process's DDP objects.
    """

    def __init__(
        self,
        state: Inventory,
        wrappers: Callable[[], list[DistributedDataParallel]],
        world_size: int,
        recovery: Recovery,
    ) -> None:
        self.state, self._wrappers = state, wrappers
        self.replicas = Replicas(world_size)
        parts: list[object] = [*state.own.values()]
        self._scanning = [part for part in parts if isinstance(part, Scanning)]
        self._optimizers = optimizers_within(state.optimizers)
        self.trained = Keeper(self._optimizers, recovery)
        self._randomness = Randomness({})
        parameters = self._parts().parameters
        frozen = {
            name: parameter for name, parameter in parameters.items() if not parameter.requires_grad
        }
        is_small = sum(parameter.nbytes for parameter in frozen.values()) <= MAX_COPIED_FROZEN_BYTES
        self._changing = parameters.keys() - (() if is_small else frozen)
        self._frozen = Frozen(self._others(parameters))
        self._originals = addresses.Originals(self._roots(self._parts()))

    @property
    def parameters(self) -> dict[str, Tensor]:
        return self._parts().parameters

    @property
    def has_optimizer_state(self) -> bool:
        return any(map(slots_of, self._optimizers))

    @property
    def size_bytes(self) -> int:
        """The total size of all parameters."""
        return sum(parameter.nbytes for parameter in self._parts().parameters.values())

    @property
    def is_on_device(self) -> bool:
        return not all(parameter.is_cpu for parameter in self._parts().parameters.values())

    def scan(self, *, is_thorough: bool) -> Changes:
        """Scan the script's variables for changes. Call this before ``take``."""
        changes = Changes([], [])
        for late, found in (scanner.scan(is_thorough=is_thorough) for scanner in self._scanning):
            changes = Changes(changes.late + late, changes.found + found)
        return changes

    def take(
        self, boundary: int, step: int, position: Any, *, thorough: bool
    ) -> tuple[Snapshot, Note]:
        """Capture the state at ``boundary``, and return the common part and the rank-specific part.

        If something cannot be copied, this raises ``DistroMLError`` or whatever the script's objects raise.
        """
        parts = self._parts()
        logs: list[ByteLog] = []
        generators = pickling.dumps(self._randomness.state_dict())
        own = self._own(parts, generators, logs)
        versions = {log.digest: log.commit() for log in logs}
        shared = pickling.Sealed(
            {name: part.state_dict() for name, part in self.state.shared.items()}
        )
        checks = self.trained.take(
            boundary,
            self._changing_of(parts.parameters),
            thorough=thorough,
            variable_bytes=sum(log.size_bytes for log in logs if log.need == "unless shared"),
        )
        return (
            Snapshot(boundary, step, pickling.dumps(position), versions, shared),
            Note(boundary, *checks, zlib.crc32(generators), own, logs=self.replicas.offer(logs)),
        )

    def last_note(self) -> Note:
        """Return the message for other ranks at the end of training, which holds a checksum of all parameters."""
        digests = digests_of([*self._parts().parameters.values()])
        return Note(None, 0, int.from_bytes(blake3(b"".join(digests)).digest(7)))

    def tensors(self, boundary: int) -> Tensors | None:
        """Return the tensors at ``boundary``, or None if the script has modified one that has no copy."""
        trained, others = self.trained.get(boundary), self._others(self._parts().parameters)
        if (
            trained is None
            or self._changing - trained.weights.keys()
            or self._frozen.changed(others)
        ):
            return None
        return Tensors(trained, others)

    def frozen_checksum(self) -> int:
        """Return a checksum of the parameters that snapshots do not copy."""
        return checksum_of(self._others(self._parts().parameters).values())

    def restore(self, snapshot: Snapshot, tensors: Tensors, note: Note) -> None:
        """Load a survivor's memory snapshot and the lost rank's own state (``note``) into the script's objects.

        If the state does not match them, this raises ``DistroMLError`` or whatever the script's objects raise.
        """
        self.replicas.versions = updated({}, note.logs)
        versions = snapshot.logs | self.replicas.versions

        def find(key: Any) -> Tensor | ByteLog | None:
            digest, name, need, tensor = key
            if digest not in versions:
                if need == "if there is room":
                    return None
                raise DistroMLError(why_lost([name], self.replicas).reason)
            log = ByteLog.continuing(versions[digest], name, need)
            return pickling.tensor_from(bytearray(log.parts[0]), *tensor) if tensor else log

        parts = self._parts()
        generators, flags, syncs, buffers, own, replaced = pickling.loads(note.own, find)
        parts.restore_parameters(tensors.frozen | tensors.trained.weights)
        self._changing = set(tensors.trained.weights)
        parts.restore_flags(flags)
        for wrapper, saved in zip(self._wrappers_of(parts), syncs, strict=True):
            wrapper.require_forward_param_sync, wrapper.require_backward_grad_sync = saved
        self._frozen = Frozen(self._others(parts.parameters))
        check_same_names("buffer", buffers[0], parts.buffers)
        parts.restore_buffers(_unpacked_buffers(*buffers), replaced)
        with self._originals.kept(lambda: self._roots(parts), replaced) as targets:
            for parameter in parts.parameters.values():
                parameter.grad = None
            self.trained.restore(tensors.trained, note.sample, targets)
            for name, saved in snapshot.shared.open().items():
                self.state.shared[name].load_state_dict(saved)
        for name, part in self.state.own.items():
            part.load_state_dict(own[name])
        self._randomness.take_over(pickling.loads(generators))

    def _own(self, parts: ModelState, generators: bytes, logs: list[ByteLog]) -> bytes:
        """Serialize the rank-specific state, and append the logs that it refers to to ``logs``."""
        buffers = _packed_buffers(parts)
        large_buffers = {id(buffer): name for name, buffer in buffers[0].items()}

        def refer(obj: Any) -> Hashable | None:
            tensor = None
            if isinstance(obj, Tensor):
                pickling.check_storable(obj)
                if obj.nbytes <= (0 if id(obj) in large_buffers else LARGE_TENSOR_BYTES):
                    return None
                tensor = obj.dtype, tuple(obj.shape), pickling.form_of(obj)
                buffer = large_buffers.get(id(obj), "").partition(".")[2]
                name = f"the buffer '{buffer}'" if buffer else f"a tensor of shape {tensor[1]}"
                obj = ByteLog(name, [bytearray(memory_of(obj))], "unless shared")
            if not isinstance(obj, ByteLog):
                return None
            logs.append(obj)
            return obj.digest, obj.name, obj.need, tensor

        syncs = [
            (wrapper.require_forward_param_sync, wrapper.require_backward_grad_sync)
            for wrapper in self._wrappers_of(parts)
        ]
        own = {name: part.state_dict() for name, part in self.state.own.items()}
        replaced = self._originals.replaced(self._roots(parts))
        data = pickling.dumps((generators, parts.flags(), syncs, buffers, own, replaced), refer)
        if len(data) > MAX_OWN_BYTES:
            raise DistroMLError(
                f"a rank's small buffers and the framework's values take more than {MAX_OWN_BYTES >> 20} MiB"
            )
        return data

    def _wrappers_of(self, parts: ModelState) -> list[DistributedDataParallel]:
        newest = {id(wrapper.module): wrapper for wrapper in self._wrappers()}
        return [newest[id(module)] for module in parts.modules.values() if id(module) in newest]

    def _roots(self, parts: ModelState) -> dict[str, Any]:
        trained = addresses.trained_roots([*parts.parameters.values()], self._optimizers)
        return trained | {addresses.BUFFERS: parts.buffers}

    def _parts(self) -> ModelState:
        models = {str(index): model for index, model in enumerate(self.state.models)}
        return ModelState(models, self._optimizers)

    def _changing_of(self, parameters: dict[str, Tensor]) -> dict[str, Tensor]:
        self._changing |= self._frozen.changed(self._others(parameters))
        return {name: parameter for name, parameter in parameters.items() if name in self._changing}

    def _others(self, parameters: dict[str, Tensor]) -> dict[str, Tensor]:
        return {
            name: parameter for name, parameter in parameters.items() if name not in self._changing
        }


def why_lost(names: Sequence[str], replicas: Replicas) -> Obstacle:
    """Return the obstacle of the variables ``names``, which exist on one rank only and are too large to replicate."""
    return NoReplay.LARGE_OWN_VALUES(
        names=names[0] + " and more" * (len(names) > 1),
        step_mib=replicas.step_room_bytes >> 20,
        total_mib=replicas.total_room_bytes >> 20,
    )


def _packed_buffers(parts: ModelState) -> tuple[dict[str, Any], bytes]:
    """Pack the small buffers into one byte string, which needs only one device synchronization.

    The returned dict has the metadata of each small buffer, and the other buffers themselves.
    """
    described: dict[str, Any] = {}
    small = []
    for name, buffer in parts.buffers.items():
        described[name] = buffer
        if 0 < buffer.nbytes <= LARGE_BUFFER_BYTES:
            described[name] = buffer.dtype, tuple(buffer.shape), pickling.form_of(buffer)
            small.append(flat_bytes(buffer.detach()))
    if len({buffer.device for buffer in small}) > 1:
        small = [buffer.cpu() for buffer in small]
    return described, bytes(tensor_view(torch.cat(small))) if small else b""


def _unpacked_buffers(described: dict[str, Any], data: bytes) -> dict[str, Tensor]:
    """Undo ``_packed_buffers``."""
    buffers, offset = {}, 0
    for name, saved in described.items():
        if not isinstance(saved, Tensor):
            dtype, shape, form = saved
            end = offset + dtype.itemsize * torch.Size(shape).numel()
            saved, offset = (
                pickling.tensor_from(bytearray(data[offset:end]), dtype, shape, form),
                end,
            )
        buffers[name] = saved
    return buffers
