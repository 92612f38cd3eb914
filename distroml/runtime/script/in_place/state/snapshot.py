"""A rank's state at the top of a step, in two parts.

What is the same on all ranks is large, and is kept within each rank: a ``Snapshot``. What only this rank has is small, and goes
to all others: a ``Note``. A new process needs any rank's snapshot and the note of the one that it replaces.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, runtime_checkable

import msgspec
import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from distroml.errors import DistroMLError
from distroml.runtime.script.in_place.state.frozen import Frozen
from distroml.runtime.script.in_place.state.replicas import (
    ByteLog,
    Replicas,
    Update,
    Versions,
    updated,
)
from distroml.runtime.script.in_place.state.trained.keeper import Keeper
from distroml.runtime.script.in_place.state.trained.live import Recovery
from distroml.runtime.script.in_place.state.trained.tensors import Trained
from distroml.runtime.script.snapshots import pickling
from distroml.runtime.script.snapshots.digests import checksum_of
from distroml.runtime.script.snapshots.models import ModelState, check_same_names
from distroml.runtime.script.snapshots.optimizers import optimizers_within
from distroml.runtime.script.snapshots.randomness import Randomness
from distroml.runtime.script.snapshots.stateful import Accessors, Stateful
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.state.values.variables.native import memory_of

MAX_OWN_BYTES = 16 * 2**20
"""What a rank sends all others in each step, beside the new parts of its logs."""
LARGE_BUFFER_BYTES, LARGE_TENSOR_BYTES = 64 * 1024, 2**20
"""A larger buffer, or other tensor of a rank's own, is a ``ByteLog``: it is sent only if it has changed and other ranks lack it."""
MAX_COPIED_FROZEN_BYTES = 2**20
"""Frozen parameters up to this size in all are copied in each step. Beyond it only those are that were seen to change."""


class Changes(NamedTuple):
    """Names the variables in which a scan has found a change."""

    late: list[str]
    """Those that are too large to be compared in each step, so that the change may be from an earlier one."""
    found: list[str]
    """All of them, if the scan was thorough."""


@runtime_checkable
class Scanning(Protocol):
    """A part of a rank's own state that watches the script's variables. It is scanned before each ``state_dict``."""

    def scan(self, *, is_thorough: bool) -> Changes: ...


@dataclass(eq=False)
class State:
    """All that the steps of one loop change. Make it once."""

    models: Sequence[nn.Module]
    optimizers: Sequence[Any]
    """Those of torch, or wrappers that have one as ``optimizer``."""
    own: Mapping[str, Stateful | Accessors] = field(default_factory=dict)
    """Each rank's own, pickled and sent in each step, but for the old parts of any ``ByteLog``; restored in this order, after all else."""
    shared: Mapping[str, Stateful | Accessors] = field(default_factory=dict)
    """A new process gets those of another rank. ``state_dict`` must return what later steps do not change."""
    wrappers: Sequence[nn.Module] = ()
    """What the framework has put around the models. These may hold the shards of the weights."""


class Note(msgspec.Struct, array_like=True):
    """What a rank tells the others of itself."""

    top: int | None
    """None: it is about the end of training."""
    sample: int
    """A checksum of some elements of all weights and of the optimizers' state."""
    checksum: int | None
    """Of all their elements, now and then."""
    generators: int = 0
    """A checksum of the global random generators."""
    own: bytes = b""
    frozen: int | None = None
    """A checksum of the parameters that snapshots lack, after a recovery."""
    logs: Update = msgspec.field(default_factory=Update)
    late: list[str] = []
    """As in ``Changes``."""
    why_copied: str = ""
    """Why its snapshots cannot be live. Then those of no rank may be, since its replacement would get one of them."""


class Snapshot(NamedTuple):
    """What all ranks have alike at a top, but for the ``Tensors``. It shares no memory with the objects of the script."""

    top: int
    step: int
    position: bytes
    logs: Versions
    """Those to which this rank's note refers."""
    replicas: Versions
    """The logs that any rank had sent before this top."""
    shared: pickling.Sealed


class Tensors(NamedTuple):
    """The large part of a snapshot. It is gathered only for a recovery, since most of it may be the script's own memory."""

    trained: Trained
    frozen: dict[str, Tensor]


class Snapshots:
    """Takes and restores the snapshots of one ``State``. Each overwrites the last but one.

    Args:
        wrappers: gives the process's DDP objects.
    """

    def __init__(
        self,
        state: State,
        wrappers: Callable[[], list[DistributedDataParallel]],
        world_size: int,
        recovery: Recovery,
    ) -> None:
        self.state, self._wrappers = state, wrappers
        self.replicas = Replicas(world_size)
        parts: list[object] = [*state.own.values()]
        self._scanning = [one for one in parts if isinstance(one, Scanning)]
        self._optimizers = optimizers_within(state.optimizers)
        self.trained = Keeper(self._optimizers, recovery)
        self._randomness = Randomness({})
        parameters = self._parts().parameters
        frozen = {name: one for name, one in parameters.items() if not one.requires_grad}
        is_small = sum(one.nbytes for one in frozen.values()) <= MAX_COPIED_FROZEN_BYTES
        self._changing = parameters.keys() - (() if is_small else frozen)
        self._frozen = Frozen(self._others(parameters))

    @property
    def size_bytes(self) -> int:
        """Of all parameters."""
        return sum(one.nbytes for one in self._parts().parameters.values())

    @property
    def is_on_device(self) -> bool:
        return not all(one.is_cpu for one in self._parts().parameters.values())

    def scan(self, *, is_thorough: bool) -> Changes:
        """Read the script's variables, before ``take``."""
        changes = Changes([], [])
        for late, found in (one.scan(is_thorough=is_thorough) for one in self._scanning):
            changes = Changes(changes.late + late, changes.found + found)
        return changes

    def take(self, top: int, step: int, position: Any, *, thorough: bool) -> tuple[Snapshot, Note]:
        """Raises ``DistroMLError``, or what the script's objects raise, where something cannot be copied."""
        parts = self._parts()
        logs: list[ByteLog] = []
        generators = pickling.dumps(self._randomness.state_dict())
        own = self._own(parts, generators, logs)
        versions = {one.digest: one.commit() for one in logs}
        shared = pickling.Sealed(
            {name: one.state_dict() for name, one in self.state.shared.items()}
        )
        checks = self.trained.take(
            top,
            self._changing_of(parts.parameters),
            thorough=thorough,
            variable_bytes=sum(log.size_bytes for log in logs if log.need == "unless shared"),
        )
        return (
            Snapshot(top, step, pickling.dumps(position), versions, self.replicas.versions, shared),
            Note(top, *checks, zlib.crc32(generators), own, logs=self.replicas.offer(logs)),
        )

    def last_note(self) -> Note:
        """For the end of training: it covers all parameters."""
        digest = blake3()
        for one in self._parts().parameters.values():
            digest.update(tensor_view(one) if one.numel() else b"")
        return Note(None, 0, int.from_bytes(digest.digest(7)))

    def tensors(self, top: int) -> Tensors | None:
        """Return the tensors of a kept top; None if the script has changed one of which there is no copy."""
        trained, others = self.trained.get(top), self._others(self._parts().parameters)
        if (
            trained is None
            or self._changing - trained.weights.keys()
            or self._frozen.changed(others)
        ):
            return None
        return Tensors(trained, others)

    def frozen_checksum(self) -> int:
        """Of all that snapshots lack."""
        return checksum_of(self._others(self._parts().parameters).values())

    def restore(self, snapshot: Snapshot, tensors: Tensors, note: Note) -> None:
        """Raises ``DistroMLError``, or what the script's objects raise, where it does not fit."""
        self.replicas.versions = snapshot.replicas
        versions = snapshot.replicas | snapshot.logs | updated(snapshot.replicas, [note.logs])

        def find(key: Any) -> Tensor | ByteLog | None:
            digest, name, need, tensor = key
            if digest not in versions:
                if need == "if there is room":
                    return None
                raise DistroMLError(why_lost([name]))
            log = ByteLog.continuing(versions[digest], name, need)
            return pickling.tensor_from(bytearray(log.parts[0]), *tensor) if tensor else log

        parts = self._parts()
        generators, flags, syncs, buffers, own = pickling.loads(note.own, find)
        parts.restore_parameters(tensors.frozen | tensors.trained.weights)
        for one in parts.parameters.values():
            one.grad = None
        self._changing = set(tensors.trained.weights)
        parts.restore_flags(flags)
        for wrapper, saved in zip(self._wrappers_of(parts), syncs, strict=True):
            wrapper.require_forward_param_sync, wrapper.require_backward_grad_sync = saved
        self._frozen = Frozen(self._others(parts.parameters))
        check_same_names("buffer", buffers[0], parts.buffers)
        parts.restore_buffers(_unpacked_buffers(*buffers))
        self.trained.restore(tensors.trained, note.sample)
        for name, saved in snapshot.shared.open().items():
            self.state.shared[name].load_state_dict(saved)
        for name, one in self.state.own.items():
            one.load_state_dict(own[name])
        self._randomness.take_over(pickling.loads(generators))

    def _own(self, parts: ModelState, generators: bytes, logs: list[ByteLog]) -> bytes:
        buffers = _packed_buffers(parts)
        large_buffers = {id(one): name for name, one in buffers[0].items()}

        def refer(thing: Any) -> Hashable | None:
            tensor = None
            if isinstance(thing, Tensor):
                pickling.check_storable(thing)
                if thing.nbytes <= (0 if id(thing) in large_buffers else LARGE_TENSOR_BYTES):
                    return None
                tensor = thing.dtype, tuple(thing.shape), pickling.form_of(thing)
                buffer = large_buffers.get(id(thing), "").partition(".")[2]
                name = f"the buffer '{buffer}'" if buffer else f"a tensor of shape {tensor[1]}"
                thing = ByteLog(name, [bytearray(memory_of(thing))], "unless shared")
            if not isinstance(thing, ByteLog):
                return None
            logs.append(thing)
            return thing.digest, thing.name, thing.need, tensor

        syncs = [
            (one.require_forward_param_sync, one.require_backward_grad_sync)
            for one in self._wrappers_of(parts)
        ]
        own = {name: one.state_dict() for name, one in self.state.own.items()}
        data = pickling.dumps((generators, parts.flags(), syncs, buffers, own), refer)
        if len(data) > MAX_OWN_BYTES:
            raise DistroMLError(
                f"a rank's small buffers and the framework's values take more than {MAX_OWN_BYTES >> 20} MiB"
            )
        return data

    def _wrappers_of(self, parts: ModelState) -> list[DistributedDataParallel]:
        newest = {id(one.module): one for one in self._wrappers()}
        return [newest[id(one)] for one in parts.modules.values() if id(one) in newest]

    def _parts(self) -> ModelState:
        models = {str(at): one for at, one in enumerate(self.state.models)}
        return ModelState(models, self._optimizers)

    def _changing_of(self, parameters: dict[str, Tensor]) -> dict[str, Tensor]:
        self._changing |= self._frozen.changed(self._others(parameters))
        return {name: one for name, one in parameters.items() if name in self._changing}

    def _others(self, parameters: dict[str, Tensor]) -> dict[str, Tensor]:
        return {name: one for name, one in parameters.items() if name not in self._changing}


def why_lost(names: Sequence[str]) -> str:
    """Return the clause for logs that would be lost with their rank."""
    more = " and more" if len(names) > 1 else ""
    return f"a rank has values in {names[0]}{more} that no other rank has, and that are too large to be sent"


def _packed_buffers(parts: ModelState) -> tuple[dict[str, Any], bytes]:
    """Small buffers as one row of bytes, which takes one wait for a device; the dict has their forms, and the large ones."""
    described: dict[str, Any] = {}
    small = []
    for name, one in parts.buffers.items():
        described[name] = one
        if 0 < one.nbytes <= LARGE_BUFFER_BYTES:
            described[name] = one.dtype, tuple(one.shape), pickling.form_of(one)
            small.append(flat_bytes(one.detach()))
    if len({one.device for one in small}) > 1:
        small = [one.cpu() for one in small]
    return described, bytes(tensor_view(torch.cat(small))) if small else b""


def _unpacked_buffers(described: dict[str, Any], data: bytes) -> dict[str, Tensor]:
    """Undo ``_packed_buffers``."""
    buffers, at = {}, 0
    for name, saved in described.items():
        if not isinstance(saved, Tensor):
            dtype, shape, form = saved
            end = at + dtype.itemsize * torch.Size(shape).numel()
            saved, at = pickling.tensor_from(bytearray(data[at:end]), dtype, shape, form), end
        buffers[name] = saved
    return buffers
