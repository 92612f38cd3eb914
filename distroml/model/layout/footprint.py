"""Estimates the memory that a rank needs for a model's state under each strategy. Activations are not included."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from distroml.model.layout.mesh import mesh_of
from distroml.spec import JobSpec

WEIGHTS: Final = "weights"
GRADIENTS: Final = "gradients"
OPTIMIZER: Final = "optimizer state"
COPIES: Final = "copies for recovery"
BUFFERS: Final = "buffers"
CHECKPOINTS: Final = "checkpoints being written"
PURPOSES: Final = (WEIGHTS, GRADIENTS, OPTIMIZER, COPIES, BUFFERS, CHECKPOINTS)

Terms = Iterator[tuple[str, float]]
"""Pairs of a purpose and a byte count, to be summed by purpose. Purposes may repeat."""


@dataclass(frozen=True, kw_only=True)
class ModelSize:
    """The sizes of a whole model that decide its footprint."""

    weight_bytes: int
    trained_bytes: int
    """The size of the weights that get gradients."""
    layer_bytes: int
    """The size of the largest layer."""
    optimizer_slots: int
    """Tensors that the optimizer keeps for each trained weight, such as 2 for Adam."""
    frozen_float32_bytes: int = 0
    """The size of the frozen weights of which autocast makes half-precision copies."""
    untracked_bytes: int = 0
    """The size of the trained weights whose half-precision copies ``fsdp`` cannot free with their unit."""

    @property
    def optimizer_bytes(self) -> int:
        return self.optimizer_slots * self.trained_bytes


class Load(NamedTuple):
    """The work and state that are assigned to one rank."""

    shards: int = 1
    """The number of logical shards that the rank computes."""
    pieces: int = 0
    """The number of pieces of sharded state that the rank holds, including redundant copies."""
    shares_host: bool = False
    """Whether the job has several ranks, all on one host."""


def on_device(model: ModelSize, spec: JobSpec, load: Load) -> Terms:
    """Estimate a rank's memory use on its compute device: its GPU, or else host memory."""
    kind, trained = spec.distributed.kind, model.trained_bytes
    if _cuts_weights(spec):
        yield from _pieces(model, spec, load, model.weight_bytes, trained)
        yield BUFFERS, _computing_bytes(model, spec, load)
        return
    yield WEIGHTS, model.weight_bytes
    yield BUFFERS, _cast_bytes(trained + model.frozen_float32_bytes, spec)
    if kind == "zero":
        yield from _pieces(model, spec, load, 0, trained)
        has_whole = spec.distributed.zero_stage == 1 or _accumulates(spec, load)
        yield GRADIENTS, trained * load.shards * has_whole
        if spec.backend == "nccl" and not has_whole:
            yield BUFFERS, trained / 7  # buckets in flight
        return
    yield GRADIENTS, trained * load.shards
    if kind == "data_parallel":
        yield OPTIMIZER, model.optimizer_bytes
        yield BUFFERS, trained * load.pieces  # error feedback
        if load.shares_host and spec.backend != "nccl":
            yield BUFFERS, trained * (load.shards + 1 / spec.resources.workers)
    elif kind == "parameter_server":
        served = load.pieces / spec.distributed.servers
        yield OPTIMIZER, model.optimizer_bytes * served
        yield BUFFERS, trained * (3 + 2 * spec.distributed.max_staleness + served)
    else:
        yield OPTIMIZER, model.optimizer_bytes * load.shards
        yield BUFFERS, model.weight_bytes + trained * (4 if kind == "diloco" else 3)


def on_host(model: ModelSize, spec: JobSpec, load: Load) -> Terms:
    """Estimate a rank's use of host memory."""
    if spec.backend != "nccl":
        yield from on_device(model, spec, load)
    elif spec.saves:
        state_bytes = model.weight_bytes + model.optimizer_bytes
        yield CHECKPOINTS, state_bytes * load.shards / spec.resources.workers
    if spec.distributed.kind in ("local_sgd", "diloco"):
        yield COPIES, model.weight_bytes + model.optimizer_bytes * (load.pieces + load.shards)


def least_bytes(model: ModelSize, spec: JobSpec, load: Load) -> int:
    """Return a lower bound of ``on_device``: the tensors that the rank must have at once for an update."""
    kind, mesh = spec.distributed.kind, mesh_of(spec)
    update_bytes = model.trained_bytes + model.optimizer_bytes
    if kind == "parameter_server":
        return model.weight_bytes + model.trained_bytes
    if kind != "zero" and not _cuts_weights(spec):
        return model.weight_bytes + update_bytes
    if mesh.pipeline > 1:
        return 0  # the adapter may give a stage any part of the model

    def held(size_bytes: int) -> int:
        # A parameter that its optimizer needs whole is not split, which can leave a piece smaller than the mean.
        return load.pieces * max(0, size_bytes // mesh.pieces - model.layer_bytes)

    weight_bytes = model.weight_bytes if kind == "zero" else held(model.weight_bytes)
    return weight_bytes + (1 + model.optimizer_slots) * held(model.trained_bytes)


def _cuts_weights(spec: JobSpec) -> bool:
    return spec.distributed.kind in ("fsdp", "hsdp", "pipeline", "tensor", "hybrid")


def _accumulates(spec: JobSpec, load: Load) -> bool:
    """Return whether a rank retains gradients of the whole model between backward passes."""
    has_several_passes = spec.hyperparameters.accumulate * load.shards > 1
    return has_several_passes and spec.distributed.reduction != "fast"


def _pieces(
    model: ModelSize, spec: JobSpec, load: Load, weight_bytes: int, gradient_bytes: int
) -> Terms:
    count, own = mesh_of(spec).pieces, min(load.shards, load.pieces)
    sizes = {WEIGHTS: weight_bytes, GRADIENTS: gradient_bytes, OPTIMIZER: model.optimizer_bytes}
    for name, size_bytes in sizes.items():
        yield name, size_bytes * own / count
    yield COPIES, sum(sizes.values()) * (load.pieces - own) / count


def _computing_bytes(model: ModelSize, spec: JobSpec, load: Load) -> float:
    """Estimate the bytes of temporary weights and gradients that a rank of a sharded model needs."""
    mesh, trained = mesh_of(spec), model.trained_bytes
    if mesh.pipeline == mesh.tensor == 1:
        in_flight = 3 if spec.param_dtype else 5
        layers = in_flight if spec.backend == "nccl" else 2
        # The pieces get their gradients only as the accumulated ones are freed.
        accumulated = trained * (load.shards - load.pieces / mesh.pieces)
        accumulated /= 2 if spec.param_dtype else 1
        # Autograd keeps these copies whole until the backward pass. With param_dtype, autocast makes none.
        kept = 0 if spec.param_dtype else model.frozen_float32_bytes + model.untracked_bytes
        casts = _cast_bytes(kept, spec)
        return layers * model.layer_bytes + casts + accumulated * _accumulates(spec, load)
    computed = min(1.0, load.shards / (mesh.pipeline * mesh.tensor))
    gathered = model.weight_bytes * computed * (mesh.shard > 1)
    # The passes have a sum and a new gradient, for which they use the memory of the pieces' gradients.
    gradients = trained * max(computed, 2 * computed - load.pieces / mesh.pieces)
    return (
        gathered + gradients + _cast_bytes((trained + model.frozen_float32_bytes) * computed, spec)
    )


def _cast_bytes(size_bytes: float, spec: JobSpec) -> float:
    """Return the size of autocast's copies of these weights."""
    return size_bytes / 2 if spec.precision in ("bf16", "fp16") else 0.0
