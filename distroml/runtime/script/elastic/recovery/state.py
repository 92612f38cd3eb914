"""The registered objects while the loop runs: copied into a snapshot after each step, and restored from one."""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.script.elastic.registry import Registry, parameters_of
from distroml.runtime.script.elastic.snapshots import values
from distroml.runtime.script.elastic.snapshots.randomness import Randomness
from distroml.runtime.script.elastic.snapshots.snapshot import Snapshot
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state import serialization
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.state.values.tensor_bytes import tensor_view
from distroml.runtime.training.step.running_stats import RunningStatistics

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
        optimized = parameters_of(registry.optimizers.values())
        self.parameters = list(dict.fromkeys([*self._of_model, *optimized]))
        """Also those that are frozen, and those that only an optimizer has."""
        self.device = _device_of(self.parameters)
        self._statistics = RunningStatistics(self._trained.modules)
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
        packed = torch.empty(self._statistics.size_bytes, dtype=torch.uint8)
        self._statistics.pack(packed)
        return bytes(tensor_view(packed)) if len(packed) else b""

    def average_buffers(self, by_rank: list[bytes]) -> None:
        packed = torch.frombuffer(bytearray().join(by_rank), dtype=torch.uint8)
        self._statistics.combine(packed.view(len(by_rank), -1), [1.0] * len(by_rank))

    def shared(self, reuse: Snapshot | None) -> StateBlob:
        """A copy of what is equal on all ranks, in the memory of a snapshot that is not needed any more."""
        gradients = [
            None if one.grad is None else (one.grad.to_dense(), one.grad.is_sparse)
            for one in self.parameters
        ]
        self.train_state.values = {"gradients": gradients}
        blob = serialization.dump(self.train_state)
        self.train_state.values = {}
        tensors = copy_tensors(blob.tensors, reuse.shared if reuse else None)
        return StateBlob(tensors, blob.values | {_LAYOUT: self.layout.hex()})

    def fits(self, snapshot: Snapshot) -> bool:
        return snapshot.shared.values.get(_LAYOUT) == self.layout.hex()

    def restore(self, snapshot: Snapshot, rank: int) -> None:
        """Restore the state that ``rank`` had in the snapshot."""
        # Optimizers keep the tensors that they are given.
        tensors = copy_tensors(snapshot.shared.tensors)
        serialization.load(self.train_state, StateBlob(tensors, snapshot.shared.values))
        gradients = self.train_state.values.pop("gradients")
        for parameter, saved in zip(self.parameters, gradients, strict=True):
            parameter.grad = None
            if saved is not None:
                dense, is_sparse = saved
                parameter.grad = dense.to_sparse(1) if is_sparse else dense
        for name, by_rank in snapshot.own.items():
            values.restore(self._own[name], name, by_rank[rank % len(by_rank)], self.device)
        if rank >= snapshot.world_size:  # it must not draw what another rank does
            self._randomness.seed(torch.initial_seed(), snapshot.step, rank)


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


def copy_tensors(tensors: dict[str, Tensor], reuse: StateBlob | None = None) -> dict[str, Tensor]:
    """Copies, in the memory of a blob that is not needed any more where that fits."""
    memory = reuse.tensors if reuse else {}
    return {name: _copy(one, memory.get(name)) for name, one in tensors.items()}


def _copy(tensor: Tensor, memory: Tensor | None) -> Tensor:
    form = tensor.shape, tensor.dtype, tensor.device
    if memory is None or (memory.shape, memory.dtype, memory.device) != form:
        return tensor.clone()
    return memory.copy_(tensor)
