"""What a job specification says of how its ranks share the work: strategy, mesh and compression, and which go together."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final

from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.errors import InvalidSpec
from distroml.spec.fields import Scope, Since

if TYPE_CHECKING:
    from distroml.spec import JobSpec

MAX_WORKERS: Final = 1024
MAX_COPIES: Final = 4
MAX_INTERVAL_STEPS: Final = 1_000_000
MAX_ROUND_STEPS: Final = 2000
"""Local steps between two meetings. Their metrics are reported at once, and must fit what a worker keeps of them."""

STRATEGIES: Final[dict[str, tuple[str, ...]]] = {
    "data_parallel": ("reduction",),
    "zero": ("copies", "zero_stage", "gather_after_update", "reduction"),
    "fsdp": ("copies", "mesh", "reduction"),
    "hsdp": ("copies", "mesh", "reduction"),
    "pipeline": ("copies", "mesh", "schedule", "reduction"),
    "tensor": ("copies", "mesh"),
    "hybrid": ("copies", "mesh", "schedule"),
    "local_sgd": ("copies", "sync_every_n_steps", "copy_every_n_syncs"),
    "diloco": ("copies", "sync_every_n_steps", "copy_every_n_syncs", "outer_lr", "outer_momentum"),
    "parameter_server": ("copies", "servers", "max_staleness"),
}
"""Each strategy, with those fields of ``distributed`` that it reads and others do not."""
ALIASES: Final = {"pipeline_parallel": "pipeline", "tensor_parallel": "tensor"}
MESH_AXES: Final[dict[str, tuple[str, ...]]] = {
    "fsdp": ("shard",),
    "hsdp": ("replica", "shard"),
    "pipeline": ("replica", "pipeline"),
    "tensor": ("replica", "tensor"),
    "hybrid": ("replica", "shard", "pipeline", "tensor"),
}
"""The axes along which the mesh of a strategy may extend."""
DECOUPLED: Final = ("local_sgd", "diloco", "parameter_server")
"""The strategies whose workers compute steps before they hear of each other."""
FOR_SCRIPTS: Final = ("data_parallel", "zero")
"""The strategies that ``distroml.elastic`` has."""
SCHEDULES: Final = ("1f1b", "gpipe", "interleaved", "zero_bubble")

METHODS: Final[dict[str, tuple[str, ...]]] = {
    "bf16": (),
    "fp16": (),
    "powersgd": ("rank", "copy_every_n_steps"),
    "topk": ("ratio", "copy_every_n_steps"),
    "onebit": ("copy_every_n_steps",),
}
"""Each method of compression, with those fields of ``compression`` that it reads and others do not."""
DEFAULT_METHOD: Final = "bf16"
CASTS: Final = ("bf16", "fp16")
"""The methods that every strategy can use. The others need ``data_parallel``."""

_Count = Annotated[int, Meta(ge=1, le=MAX_WORKERS)]
_Steps = Annotated[int, Meta(ge=1, le=MAX_INTERVAL_STEPS)]


class MeshShape(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """How the workers are arranged; the product of the four sizes is resources.workers."""

    replica: Annotated[_Count, Meta(description="replicas of the whole model")] = 1
    shard: Annotated[_Count, Meta(description="parts in which each parameter is stored")] = 1
    pipeline: Annotated[_Count, Meta(description="stages, each with some of the layers")] = 1
    tensor: Annotated[_Count, Meta(description="slices in which a layer is computed")] = 1


class Distributed(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """How the ranks work together."""

    strategy: Annotated[str, Meta(description=", ".join(STRATEGIES)), Scope.BOTH] = "data_parallel"
    backend: Annotated[
        str,
        Meta(
            description="gloo or nccl. Each worker has a GPU of its own, and NCCL connects them, if this is nccl or resources.gpus_per_worker is 1"
        ),
    ] = "gloo"
    reduction: Annotated[
        str,
        Meta(
            description="deterministic (gradients summed in the order of logical shards: bitwise identical "
            "whatever fails and however many workers there are) or fast (summed in any order, by NCCL's own collectives, "
            "and under sharding after each micro-batch: fewer launches and less memory, but not bitwise identical)"
        ),
    ] = "deterministic"
    mesh: Annotated[MeshShape | None, Since(6)] = None
    copies: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_COPIES,
            description="workers, on different nodes, that hold each piece of a sharded state; 1: a lost worker costs the "
            "steps since the last checkpoint",
        ),
        Since(6),
        Scope.BOTH,
    ] = 2
    zero_stage: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=2,
                description="zero: 1 shards optimizer state, 2 gradients too (stage 3 is the strategy fsdp); null: 2 unless "
                "the adapter may need unsharded gradients",
            ),
        ]
        | None,
        Since(6),
    ] = None
    gather_after_update: Annotated[
        bool,
        Meta(
            description="zero: train_step has unsharded weights after optimizer.step(), and each step copies the worker's pieces"
        ),
        Since(6),
    ] = False
    schedule: Annotated[
        str,
        Meta(description=f"order of a pipeline's micro-batches: {', '.join(SCHEDULES)}"),
        Since(6),
    ] = "1f1b"
    sync_every_n_steps: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_ROUND_STEPS,
            description="local_sgd and diloco: steps that each worker takes by itself",
        ),
        Since(6),
    ] = 20
    copy_every_n_syncs: Annotated[
        _Steps,
        Meta(
            description="local_sgd and diloco: rounds between copies of a worker's optimizer state to another one; a recovery "
            "repeats the steps since the last copy"
        ),
        Since(6),
    ] = 5
    outer_lr: Annotated[
        float,
        Meta(gt=0.0, le=10.0, description="diloco: learning rate of the outer optimizer"),
        Since(6),
    ] = 0.7
    outer_momentum: Annotated[
        float,
        Meta(ge=0.0, lt=1.0, description="diloco: Nesterov momentum of the outer optimizer"),
        Since(6),
    ] = 0.9
    servers: Annotated[
        _Count,
        Meta(description="parameter_server: how many of the workers hold the parameters"),
        Since(6),
    ] = 1
    max_staleness: Annotated[
        int,
        Meta(
            ge=0,
            le=64,
            description="parameter_server: by how many steps a worker's weights may lag behind",
        ),
        Since(6),
    ] = 0

    @property
    def kind(self) -> str:
        """The strategy under its usual name."""
        return ALIASES.get(self.strategy, self.strategy)


class Compression(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """How gradients are made smaller before they are sent."""

    enabled: Annotated[
        bool,
        Meta(description="whether gradients are compressed; left out: true if a method is named"),
    ] = False
    method: Annotated[
        Annotated[str, Meta(description=f"{', '.join(METHODS)}; null: {DEFAULT_METHOD}")] | None,
        Since(6),
    ] = None
    rank: Annotated[
        int,
        Meta(ge=1, le=1024, description="powersgd: rank of each matrix's approximation"),
        Since(6),
    ] = 4
    ratio: Annotated[
        float,
        Meta(gt=0.0, le=1.0, description="topk: the share of the elements that is sent"),
        Since(6),
    ] = 0.01
    copy_every_n_steps: Annotated[
        _Steps,
        Meta(
            description="powersgd, topk and onebit: steps between copies of a worker's error feedback to another one; a "
            "recovery repeats the steps since the last copy"
        ),
        Since(6),
    ] = 50

    @property
    def codec(self) -> str | None:
        """The method in use; None: gradients are sent as they are."""
        return (self.method or DEFAULT_METHOD) if self.enabled else None

    @property
    def has_error_feedback(self) -> bool:
        """Whether each logical shard keeps what compression has left out of its gradients."""
        return self.codec in ("powersgd", "topk", "onebit")


def with_plain_compression(document: Any) -> Any:
    """A job specification in which ``compression: bf16`` and ``compression: {method: bf16}`` are written out."""
    given = document.get("compression") if isinstance(document, dict) else None
    if given == "none":
        return document | {"compression": {}}
    if isinstance(given, str):
        given = {"method": given}
    if not isinstance(given, dict) or given.get("method") is None:
        return document
    return document | {"compression": {"enabled": True} | given}


def mesh_shape(spec: JobSpec) -> MeshShape:
    """The mesh that a job names, or else the one that its strategy implies.

    Raises:
        InvalidSpec: the strategy implies none.
    """
    kind, workers = spec.distributed.kind, spec.resources.workers
    if spec.distributed.mesh is not None:
        return spec.distributed.mesh
    if kind in ("zero", "fsdp"):
        return MeshShape(shard=workers)
    if kind in ("pipeline", "tensor"):
        return MeshShape(**{kind: workers})
    if kind not in MESH_AXES:
        return MeshShape(replica=workers)
    if kind == "hsdp" and workers % 2 == 0:
        return MeshShape(replica=2, shard=workers // 2)
    raise InvalidSpec(
        f"The strategy '{kind}' needs distributed.mesh here: sizes of {', '.join(MESH_AXES[kind])} whose product is "
        f"resources.workers ({workers}), such as {{replica: 2, shard: 2}} for 4 workers.",
        field="distributed.mesh",
    )


def check_strategy(spec: JobSpec) -> None:
    """Check that strategy, mesh and compression go together, and that nothing is set that they would ignore.

    Raises:
        InvalidSpec: names the first field that is wrong.
    """
    distributed, workers = spec.distributed, spec.resources.workers
    if spec.script is not None and distributed.kind not in FOR_SCRIPTS:
        raise InvalidSpec(
            f"distributed.strategy '{distributed.strategy}' is for adapters; a script that calls distroml.elastic can "
            f"use: {', '.join(FOR_SCRIPTS)}.",
            field="distributed.strategy",
        )
    _check_compression(spec)
    also = ("copies",) if spec.compression.has_error_feedback else ()
    _check_read("distributed", distributed, distributed.kind, STRATEGIES, also)
    if distributed.kind in MESH_AXES:
        _check_mesh(spec)
    if distributed.kind == "parameter_server" and spec.precision == "fp16":
        raise InvalidSpec(
            "precision 'fp16' does not work with the strategy 'parameter_server': workers would learn too late that gradients "
            "have overflowed. Use bf16.",
            field="precision",
        )
    if spec.param_dtype is not None:
        _check_param_dtype(spec)
    if distributed.servers > workers:
        raise InvalidSpec(
            f"distributed.servers ({distributed.servers}) must not exceed resources.workers ({workers}): the servers are "
            "among the workers.",
            field="distributed.servers",
        )


def _check_read(
    parent: str,
    given: Struct,
    chosen: str,
    table: Mapping[str, tuple[str, ...]],
    also: tuple[str, ...] = (),
) -> None:
    """Refuse a field that is set although only other rows of ``table`` than the chosen one read it."""
    usual = type(given)()
    if given == usual:
        return
    for name, default in asdict(usual).items():
        if getattr(given, name) == default or name in (*table[chosen], *also):
            continue
        if readers := [one for one, fields in table.items() if name in fields]:
            raise InvalidSpec(
                f"{parent}.{name} has no effect with '{chosen}'; leave it out, or use: {', '.join(readers)}.",
                field=f"{parent}.{name}",
            )


def _check_param_dtype(spec: JobSpec) -> None:
    if (kind := spec.distributed.kind) not in ("fsdp", "hsdp"):
        raise InvalidSpec(
            f"param_dtype has no effect with '{kind}'; leave it out, or use: fsdp, hsdp.",
            field="param_dtype",
        )
    if spec.param_dtype != spec.precision:
        raise InvalidSpec(
            f"param_dtype '{spec.param_dtype}' differs from precision '{spec.precision}', in which the model computes. "
            "Give both the same value, or leave out param_dtype.",
            field="param_dtype",
        )


def _check_compression(spec: JobSpec) -> None:
    compression, kind = spec.compression, spec.distributed.kind
    _check_read("compression", compression, compression.method or DEFAULT_METHOD, METHODS)
    if kind != "data_parallel" and compression.codec not in (None, *CASTS):
        raise InvalidSpec(
            f"compression.method '{compression.codec}' does not work with the strategy '{kind}'; use: {', '.join(CASTS)}.",
            field="compression.method",
        )


def _check_mesh(spec: JobSpec) -> None:
    kind, workers = spec.distributed.kind, spec.resources.workers
    sizes = {axis: size for axis, size in asdict(mesh_shape(spec)).items() if size > 1}
    for axis in sizes:
        if axis not in MESH_AXES[kind]:
            fitting = next(one for one, axes in MESH_AXES.items() if sizes.keys() <= {*axes})
            raise InvalidSpec(
                f"distributed.mesh.{axis} must be 1 with the strategy '{kind}'; for this mesh use '{fitting}'.",
                field=f"distributed.mesh.{axis}",
            )
    if (product := math.prod(sizes.values())) != workers:
        raise InvalidSpec(
            f"The product of the sizes in distributed.mesh ({product}) must equal resources.workers ({workers}); change "
            "one of them.",
            field="distributed.mesh",
        )
    if "pipeline" not in sizes and kind == "hybrid" and spec.distributed.schedule != "1f1b":
        raise InvalidSpec(
            "distributed.schedule has no effect while distributed.mesh.pipeline is 1; leave it out.",
            field="distributed.schedule",
        )
