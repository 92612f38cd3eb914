"""Access to a rank's own shards under FSDP1 and DeepSpeed, whose ``state_dict`` does not expose them."""

from __future__ import annotations

import sys
from contextlib import suppress
from math import prod
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.script.inside.state.capture.models import ModelState
from distroml.runtime.training import torch_compat

_COUNTERS: Final = ("global_steps", "global_samples", "micro_steps", "skipped_steps")


class FlatShard(NamedTuple):
    """This rank's run of elements of a flattened parameter."""

    shape: tuple[int, ...]
    begin: int
    numel: int
    local: Tensor
    """The flat tensor that has the run."""
    offset: int
    """Where the run begins in ``local``."""
    problem: str = ""
    """Why the elements cannot be put together again."""

    def places(self) -> list[tuple[Region, Region]]:
        """Return the run's place in the flattened parameter and in ``local``, or raise ``DistroMLError``."""
        if self.problem:
            raise DistroMLError(self.problem)
        within = Region((self.local.numel(),), (self.offset,), (self.numel,))
        return [(Region((prod(self.shape),), (self.begin,), (self.numel,)), within)]


def state_dict_of(model: nn.Module) -> dict[str, Any]:
    """Return a model's ``state_dict``, or nothing if that would gather the shards of all ranks."""
    return {} if is_hidden(model) else dict(model.state_dict())


def forget_passes(model: nn.Module) -> None:
    """Make FSDP2 forget the forward passes since its last backward pass, if this torch can.

    It prefetches by their order, so a rank that has evaluated would gather other weights than one that has not.
    """
    for module in model.modules():
        if reset := getattr(type(module), "reset_iter_state", None):
            with suppress(RuntimeError, AttributeError):  # it is no root, or has made no pass
                reset(module)


def is_hidden(model: nn.Module) -> bool:
    """Return whether FSDP1 or ZeRO-3 shards a model."""
    return any(hasattr(parameter, "ds_tensor") for parameter in model.parameters()) or any(
        torch_compat.flat_shard(module) is not None for module in model.modules()
    )


def flattened_in(model: nn.Module) -> dict[nn.Module, dict[str, FlatShard]]:
    """Return the parameters that FSDP1 has flattened, by their module and their name in it."""
    found: dict[nn.Module, dict[str, FlatShard]] = {}
    for wrapper in model.modules():
        if (local := torch_compat.flat_shard(wrapper)) is None:
            continue
        members, tied = torch_compat.flattened_by(wrapper)
        for (name, module, _), shape, strides, extension, place in members:
            is_row_major = torch.empty_strided(shape, strides, device="meta").is_contiguous()
            problem = "" if is_row_major else "was not contiguous when FSDP1 flattened it"
            found.setdefault(module, {})[name] = FlatShard(
                tuple(shape),
                place.intra_param_start_idx or 0,
                place.numel_in_shard or 0,
                local,
                place.offset_in_shard or 0,
                problem if extension is None else "is a DTensor that FSDP1 has flattened",
            )
        for name, module, _, first_name, first_module, _ in tied:
            found.setdefault(module, {})[name] = found[first_module][first_name]
    return found


def partition_of(parameter: Any) -> FlatShard | None:
    """Return this rank's partition of a parameter of ZeRO-3, or None for any other parameter."""
    if (local := getattr(parameter, "ds_tensor", None)) is None:
        return None
    begin = torch.distributed.get_rank(parameter.ds_process_group) * local.numel()
    numel = max(0, min(local.numel(), parameter.ds_numel - begin))
    problem = "is quantized by ZeRO++" if hasattr(local, "ds_quant_scale") else ""
    return FlatShard(tuple(parameter.ds_shape), begin, numel, local, 0, problem)


def own_parameters(state: ModelState) -> dict[str, Tensor]:
    """Return this rank's part of the parameters, without a copy or a collective."""
    parameters = {
        name: parameter
        for name, parameter in state.parameters.items()
        if not is_gathered(parameter)
    }
    for name, parameter in state.parameters.items():
        if hasattr(parameter, "ds_tensor"):
            parameters[name] = parameter.ds_tensor
    for name, module in state.modules.items():
        if (shard := torch_compat.flat_shard(module)) is not None:
            parameters[f"{name} (flattened)"] = shard
    return parameters


def is_gathered(parameter: Tensor) -> bool:
    """Return whether a parameter alternates between sharded and gathered; ``own_parameters`` has its value."""
    return hasattr(parameter, "ds_tensor") or torch_compat.is_flattened(parameter)


def engines_among(modules: list[nn.Module]) -> list[Engine]:
    kind = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ())
    return [Engine(module) for module in modules if isinstance(module, kind)]


class Engine:
    """A DeepSpeed engine's counters, scheduler and local optimizer partition, as a stateful object."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self.model, self.optimizer = engine.module, engine.optimizer
        self.parts = [
            part for part in (engine, engine.optimizer, engine.lr_scheduler) if part is not None
        ]
        """The DeepSpeed objects whose state this object saves."""
        self._is_zero = any(
            base.__name__ == "ZeROOptimizer" for base in type(self.optimizer).__mro__
        )

    def owns(self, optimizer: object) -> bool:
        """Return whether this engine restores ``optimizer``. One that DeepSpeed has not wrapped is the caller's."""
        return not isinstance(self.optimizer, Optimizer) and any(
            optimizer is candidate for candidate in (self.optimizer, self._engine.basic_optimizer)
        )

    def state_dict(self) -> dict[str, Any]:
        engine = self._engine
        if getattr(self.optimizer, "swap_optimizer", False):
            raise NotImplementedError("its optimizer is offloaded to NVMe")
        return {
            "counters": {name: getattr(engine, name) for name in _COUNTERS},
            "scheduler": engine.lr_scheduler and engine.lr_scheduler.state_dict(),
            "optimizer": self.optimizer and self.optimizer.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the engine's state. All ranks must call this together, after their weights are restored."""
        engine = self._engine
        for name, value in state["counters"].items():
            setattr(engine, name, value)
        if engine.lr_scheduler:
            engine.lr_scheduler.load_state_dict(state["scheduler"])
        if self._is_zero:
            self._load_partition(state["optimizer"])
        elif self.optimizer:
            self.optimizer.load_state_dict(state["optimizer"])

    def _load_partition(self, saved: dict[str, Any]) -> None:
        optimizer, shards_weights = (
            self.optimizer,
            self._engine.zero_optimization_partition_weights(),
        )
        if shards_weights:
            optimizer.checkpoint_event_prologue()
        # It expects the partitions of all ranks, and reads only its own.
        ranks = torch.distributed.get_world_size(optimizer.dp_process_group)
        optimizer.load_state_dict([saved] * ranks, load_from_fp32_weights=True)
        if shards_weights:
            optimizer.checkpoint_event_epilogue()
