"""The registered objects while the loop runs: copied into a snapshot, and restored from one."""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.model.layout.pieces import COMMON
from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    OPTIMIZER_PREFIX,
    VALUES_PREFIX,
)
from distroml.runtime.script.elastic.recovery.buffers import Buffers
from distroml.runtime.script.elastic.registry import Registry
from distroml.runtime.script.elastic.snapshots import values
from distroml.runtime.script.elastic.snapshots.snapshot import ByPiece, Snapshot
from distroml.runtime.script.snapshots.memory import Memory, host_copies
from distroml.runtime.script.snapshots.optimizers import loads_as_usual
from distroml.runtime.script.snapshots.randomness import Randomness
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state import serialization
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.step.optimizer_watch import parameters_of

_RANDOM, _LAYOUT = "#random", "layout"


class State:
    """All that is registered.

    Args:
        generators: those that the script has in variables.

    Raises:
        DistroMLError: the parameters are on several devices, or something cannot be copied.
    """

    def __init__(self, registry: Registry, generators: dict[str, object]) -> None:
        model = _as_one(registry.modules)
        self.train_state = TrainState(model, registry.optimizers, model)
        self._trained = TrainedParameters({"": model})
        self._of_model = self._trained.all
        optimized = parameters_of(*registry.optimizers.values())
        self.parameters = list(dict.fromkeys([*self._of_model, *optimized]))
        """Also those that are frozen, and those that only an optimizer has."""
        self.device = _device_of(self.parameters)
        self._memory = Memory()
        self._buffers = Buffers(self._trained.modules)
        self._randomness = Randomness(generators | registry.generators | registry.modules)
        self._own = registry.others | {_RANDOM: self._randomness}
        names = repr((sorted(registry.optimizers), sorted(self._own), len(self.parameters)))
        self.layout = hashlib.sha256(
            serialization.model_sha256(self.train_state) + names.encode()
        ).digest()
        """Equal where the same things are registered."""
        serialization.to_store(serialization.dump(self.train_state))

    def fingerprint(self) -> bytes:
        """A fingerprint that is equal on ranks with equal parameters."""
        return self._trained.fingerprint().to_bytes(8)

    def check_unchanged(self) -> None:
        """Raises ``DistroMLError`` where the model has other parameters than a newcomer would build."""
        self._trained.refresh()
        if self._trained.all is not self._of_model:
            raise DistroMLError(
                "The model was given other parameters within the loop, which a worker that joins would not have. Build "
                "all layers before distroml.elastic; they may be frozen until they are needed."
            )

    def loss_scale(self) -> float:
        """The factor in the gradients, if the script has one ``GradScaler``."""
        scalers = [one for one in self._own.values() if isinstance(one, torch.amp.GradScaler)]
        return scalers[0].get_scale() if len(scalers) == 1 else 1.0

    def own(self) -> dict[str, bytes]:
        """What may differ between ranks."""
        return {name: values.encode(thing, name) for name, thing in self._own.items()}

    def buffers(self) -> bytes:
        """Those of the modules, for ``average_buffers``."""
        return self._buffers.packed()

    def average_buffers(self, by_rank: list[bytes]) -> None:
        self._buffers.average(by_rank)

    def saved_buffers(self) -> list[Tensor]:
        return self._buffers.persistent()

    def shared(self, reuse: Snapshot | None) -> StateBlob:
        """A copy of what is equal on all ranks, in host memory; see ``copy``."""
        return self.copy(self.live(), {}, reuse)[0]

    def live(self) -> StateBlob:
        """Return what is equal on all ranks, with the script's own tensors."""
        gradients = [
            None if one.grad is None else (one.grad.to_dense(), one.grad.is_sparse)
            for one in self.parameters
        ]
        self.train_state.values = {"gradients": gradients}
        blob = serialization.dump(self.train_state)
        self.train_state.values = {}
        return StateBlob(blob.tensors, blob.values | {_LAYOUT: self.layout.hex()})

    def copy(
        self, common: StateBlob, pieces: ByPiece, reuse: Snapshot | None
    ) -> tuple[StateBlob, ByPiece]:
        """Copy the parts of a live state to host memory.

        Args:
            reuse: the only snapshot that this rank has. It is used up, even if this raises.
        """
        live = {part: blob.tensors for part, blob in {COMMON: common, **pieces}.items()}
        if reuse is None:
            copies = {part: host_copies(tensors) for part, tensors in live.items()}
        else:
            for former in (reuse.shared, *(reuse.pieces[one] for one in pieces)):
                former.tensors.clear()  # what came from a file or another rank goes first
            flat = iter(self._memory.copy([one for each in live.values() for one in each.values()]))
            copies = {part: {name: next(flat) for name in each} for part, each in live.items()}
        shared = StateBlob(copies[COMMON], common.values)
        return shared, {one: StateBlob(copies[one], {}) for one in pieces}

    def close(self) -> None:
        """Give up the memory of snapshots."""
        self._memory = Memory()

    def fits(self, snapshot: Snapshot) -> bool:
        return snapshot.shared.values.get(_LAYOUT) == self.layout.hex()

    def restore(self, snapshot: Snapshot, rank: int) -> None:
        """Restore the state that ``rank`` had in the snapshot."""
        for parameter in self.parameters:
            parameter.grad = None
        tensors = dict(snapshot.shared.tensors)
        # Optimizers keep the tensors that they are given, unless they move them to the device.
        kept, optimizers = tensors, optimizers_of(self.train_state).values()
        if self.device != CPU and all(map(loads_as_usual, optimizers)):
            kept = {name: one for name, one in tensors.items() if not _goes_to_device(name)}
            for optimizer in optimizers:
                optimizer.state.clear()  # or the device holds the old and the new state at once
        blob = StateBlob(tensors | host_copies(kept), snapshot.shared.values)
        serialization.load(self.train_state, blob)
        gradients = self.train_state.values.pop("gradients")
        for parameter, saved in zip(self.parameters, gradients, strict=True):
            if saved is not None:
                dense, is_sparse = saved
                dense = dense.to(self.device)  # it may have been saved on another kind
                parameter.grad = dense.to_sparse(1) if is_sparse else dense
        for name, by_rank in snapshot.own.items():
            values.restore(self._own[name], name, by_rank[rank % len(by_rank)], self.device)
        if rank >= snapshot.world_size:  # it must not draw what another rank does
            self._randomness.seed(torch.initial_seed(), snapshot.step, rank)


def _goes_to_device(name: str) -> bool:
    is_slot = name.startswith(OPTIMIZER_PREFIX) and not name.endswith(".step")
    return is_slot or name.startswith((MODEL_PREFIX, f"{VALUES_PREFIX}values/gradients/"))


def _as_one(modules: dict[str, nn.Module]) -> nn.Module:
    first, *others = modules.values()
    return nn.ModuleList([first, *others]) if others else first


def _device_of(parameters: list[nn.Parameter]) -> torch.device:
    devices = sorted({str(one.device) for one in parameters})
    if len(devices) != 1:
        raise DistroMLError(
            f"distroml.elastic needs all parameters of a rank on one device; they are on {', '.join(devices)}."
        )
    return torch.device(devices[0])
