"""Copies a script's registered objects into a memory snapshot, and restores them from one."""

from __future__ import annotations

import hashlib
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.model.layout.pieces import COMMON
from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    VALUES_PREFIX,
)
from distroml.runtime.script.inside.elastic.recovery.buffers import Buffers
from distroml.runtime.script.inside.elastic.registry import Registry
from distroml.runtime.script.inside.elastic.state import values
from distroml.runtime.script.inside.elastic.state.snapshot import ByPiece, Snapshot
from distroml.runtime.script.inside.state.capture import addresses
from distroml.runtime.script.inside.state.capture.memory import Memory, host_copies
from distroml.runtime.script.inside.state.capture.optimizers import loads_as_usual
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state import serialization
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.variables.native import local_of

_RANDOM, _LAYOUT, _REPLACED = "#random", "layout", "replaced"


class State:
    """The training state of an elastic script: its registered objects and random generators.

    Args:
        generators: the random generators found in the script's variables, by name.

    Raises:
        DistroMLError: the parameters are on several devices, or an object cannot be copied.
    """

    def __init__(self, registry: Registry, generators: dict[str, object]) -> None:
        model = _as_one(registry.modules)
        self.train_state = TrainState(model, registry.optimizers, model)
        self._trained = TrainedParameters({"": model})
        self._of_model = self._trained.all
        optimized = parameters_of(*registry.optimizers.values())
        self.parameters = list(dict.fromkeys([*self._of_model, *optimized]))
        """All parameters, including frozen ones and those that only an optimizer references."""
        self.device = _device_of(self.parameters)
        self._memory = Memory()
        self._buffers = Buffers(self._trained.modules)
        self._randomness = Randomness(generators | registry.generators | registry.modules)
        self._own = registry.others | {_RANDOM: self._randomness}
        self._originals = addresses.Originals(self._roots())
        names = repr((sorted(registry.optimizers), sorted(self._own), len(self.parameters)))
        self.layout = hashlib.sha256(
            serialization.model_sha256(self.train_state) + names.encode()
        ).digest()
        """A digest of the model's structure and the registered names, used to match ranks and state files."""
        serialization.to_store(serialization.dump(self.train_state))

    def fingerprint(self) -> bytes:
        """Return a fingerprint that is equal on ranks with equal parameters."""
        return self._trained.fingerprint().to_bytes(8)

    def check_unchanged(self) -> None:
        """Raise ``DistroMLError`` if model parameters were added, removed or replaced since the loop started."""
        self._trained.refresh()
        if self._trained.all is not self._of_model:
            raise DistroMLError(
                "The model was given other parameters within the loop, which a worker that joins would not have. Build "
                "all layers before distroml.elastic; they may be frozen until they are needed."
            )

    def loss_scale(self) -> float:
        """Return the scale of the registered ``GradScaler``, or 1 unless there is exactly one."""
        scalers = [obj for obj in self._own.values() if isinstance(obj, torch.amp.GradScaler)]
        return scalers[0].get_scale() if len(scalers) == 1 else 1.0

    def own(self) -> dict[str, bytes]:
        """Serialize the objects that may differ between ranks, by name."""
        return {name: values.encode(obj, name) for name, obj in self._own.items()}

    def buffers(self) -> bytes:
        """Serialize the modules' buffers for ``average_buffers``."""
        return self._buffers.packed()

    def average_buffers(self, by_rank: list[bytes]) -> None:
        self._buffers.average(by_rank)

    def saved_buffers(self) -> list[Tensor]:
        return self._buffers.persistent()

    def shared(self, reuse: Snapshot | None) -> StateBlob:
        """Copy the state that is identical on all ranks to host memory. See ``copy`` for ``reuse``."""
        return self.copy(self.live(), {}, reuse)[0]

    def live(self) -> StateBlob:
        """Return the state that is identical on all ranks, referencing the script's tensors without copying."""
        gradients = [
            None
            if parameter.grad is None
            else (parameter.grad.to_dense(), parameter.grad.is_sparse)
            for parameter in self.parameters
        ]
        self.train_state.values = {"gradients": gradients}
        blob = serialization.dump(self.train_state)
        self.train_state.values = {}
        about: dict[str, Any] = {_LAYOUT: self.layout.hex()}
        if replaced := self._originals.replaced(self._roots()):
            about[_REPLACED] = replaced
        return StateBlob(blob.tensors, blob.values | about)

    def copy(
        self, common: StateBlob, pieces: ByPiece, reuse: Snapshot | None
    ) -> tuple[StateBlob, ByPiece]:
        """Copy the replicated state (``common``) and this rank's shards (``pieces``) to host memory.

        Args:
            reuse: this rank's only memory snapshot, which is overwritten. It becomes invalid even if this raises.
        """
        live = {part: blob.tensors for part, blob in {COMMON: common, **pieces}.items()}
        if reuse is None:
            copies = {part: host_copies(tensors) for part, tensors in live.items()}
        else:
            for former in (reuse.shared, *(reuse.pieces[piece] for piece in pieces)):
                former.tensors.clear()  # first free tensors that came from a file or another rank
            flat = iter(
                self._memory.copy(
                    [tensor for tensors in live.values() for tensor in tensors.values()]
                )
            )
            copies = {
                part: {name: next(flat) for name in tensors} for part, tensors in live.items()
            }
        shared = StateBlob(copies[COMMON], common.values)
        return shared, {piece: StateBlob(copies[piece], {}) for piece in pieces}

    def close(self) -> None:
        """Release the host memory that is reused for copies."""
        self._memory = Memory()

    def fits(self, snapshot: Snapshot) -> bool:
        """Return whether ``snapshot`` was taken with the same model structure and registered objects."""
        return snapshot.shared.values.get(_LAYOUT) == self.layout.hex()

    def restore(self, snapshot: Snapshot, rank: int) -> None:
        """Restore the registered objects to the state that ``rank`` had in a memory snapshot."""
        replaced = snapshot.shared.values.get(_REPLACED, ())
        with self._originals.kept(self._roots, replaced) as targets:
            self._restore_shared(snapshot.shared, targets)
            for name, by_rank in snapshot.own.items():
                values.restore(self._own[name], name, by_rank[rank % len(by_rank)], self.device)
        if rank >= snapshot.world_size:  # a new rank must not repeat another rank's random numbers
            self._randomness.seed(torch.initial_seed(), snapshot.step, rank)

    def _roots(self) -> dict[str, Any]:
        optimizers = [*optimizers_of(self.train_state).values()]
        return addresses.trained_roots(self.parameters, optimizers) | self._own

    def _restore_shared(self, shared: StateBlob, targets: addresses.Targets) -> None:
        for parameter in self.parameters:
            parameter.grad = None
        tensors = dict(shared.tensors)
        # Optimizers keep the tensors that they are given, unless they move them to the device.
        to_copy, optimizers = tensors, optimizers_of(self.train_state).values()
        if all(map(loads_as_usual, optimizers)):
            written = self._write_slots(tensors, targets)
            to_copy = {
                name: tensor
                for name, tensor in tensors.items()
                if name not in written and (self.device == CPU or not _goes_to_device(name))
            }
            tensors |= written
            for optimizer in optimizers if self.device != CPU else ():
                optimizer.state.clear()  # or the device holds the old and the new state at once
        blob = StateBlob(tensors | host_copies(to_copy), shared.values)
        serialization.load(self.train_state, blob)
        gradients = self.train_state.values.pop("gradients")
        for parameter, saved in zip(self.parameters, gradients, strict=True):
            if saved is not None:
                dense, is_sparse = saved
                dense = dense.to(self.device)  # it may have been saved on another device type
                parameter.grad = dense.to_sparse(1) if is_sparse else dense

    def _write_slots(
        self, saved: dict[str, Tensor], targets: addresses.Targets
    ) -> dict[str, Tensor]:
        """Write the ``saved`` state of the optimizers into the targets that fit, and return those by name."""
        writable = {
            local_of(tensor).data_ptr()
            for place, tensor in targets.unshared.items()
            if place[0] == addresses.OPTIMIZERS
        }
        return {
            name: live.copy_(saved[name])
            for name, live in serialization.dump(self.train_state).tensors.items()
            if name.startswith(OPTIMIZER_PREFIX) and name in saved and live.data_ptr() in writable
            if (live.shape, live.dtype) == (saved[name].shape, saved[name].dtype)
        }


def _goes_to_device(name: str) -> bool:
    is_slot = name.startswith(OPTIMIZER_PREFIX) and not name.endswith(".step")
    return is_slot or name.startswith((MODEL_PREFIX, f"{VALUES_PREFIX}values/gradients/"))


def _as_one(modules: dict[str, nn.Module]) -> nn.Module:
    first, *others = modules.values()
    return nn.ModuleList([first, *others]) if others else first


def _device_of(parameters: list[nn.Parameter]) -> torch.device:
    devices = sorted({str(parameter.device) for parameter in parameters})
    if len(devices) != 1:
        raise DistroMLError(
            f"distroml.elastic needs all parameters of a rank on one device; they are on {', '.join(devices)}."
        )
    return torch.device(devices[0])
