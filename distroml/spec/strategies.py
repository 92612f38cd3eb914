"""Validation of a job's parallelism strategy, mesh and gradient compression, and of their combinations."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct
from msgspec.structs import asdict

from distroml.errors import InvalidSpec
from distroml.spec.fields.sections import DEFAULT_METHOD
from distroml.spec.fields.sections import METHODS as METHODS
from distroml.spec.fields.sections import SCHEDULES as SCHEDULES
from distroml.spec.fields.sections import STRATEGIES as STRATEGIES
from distroml.spec.fields.sections import Compression as Compression
from distroml.spec.fields.sections import Distributed as Distributed
from distroml.spec.fields.sections import MeshShape as MeshShape

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

MESH_AXES: Final[dict[str, tuple[str, ...]]] = {
    "fsdp": ("shard",),
    "hsdp": ("replica", "shard"),
    "pipeline": ("replica", "pipeline"),
    "tensor": ("replica", "tensor"),
    "hybrid": ("replica", "shard", "pipeline", "tensor"),
}
"""The axes along which the mesh of a strategy may extend."""
DECOUPLED: Final = ("local_sgd", "diloco", "parameter_server")
"""The strategies whose workers compute steps without synchronizing after each one."""
FOR_SCRIPTS: Final = ("data_parallel", "zero")
"""The strategies that ``distroml.elastic`` has."""
CASTS: Final = ("bf16", "fp16")
"""The compression methods that every strategy supports. The others need ``data_parallel``."""


def with_plain_compression(document: Any) -> Any:
    """Return a specification document with the shorthands ``compression: bf16`` and ``compression: {method: bf16}``
    expanded.
    """
    section = document.get("compression") if isinstance(document, dict) else None
    if section == "none":
        return document | {"compression": {}}
    if isinstance(section, str):
        section = {"method": section}
    if not isinstance(section, dict) or section.get("method") is None:
        return document
    return document | {"compression": {"enabled": True} | section}


def mesh_shape(spec: JobSpec) -> MeshShape:
    """Return the mesh that a job specifies, or else the one that its strategy implies.

    Raises:
        InvalidSpec: the strategy needs an explicit ``distributed.mesh``.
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
    section: Struct,
    chosen: str,
    table: Mapping[str, tuple[str, ...]],
    also: tuple[str, ...] = (),
) -> None:
    """Reject fields of ``section`` that are set but that the ``chosen`` strategy or method would ignore.

    ``table`` maps each choice to the fields that it reads, and ``also`` lists additional allowed fields. ``parent`` is
    the section's name in errors.
    """
    usual = type(section)()
    if section == usual:
        return
    for name, default in asdict(usual).items():
        if getattr(section, name) == default or name in (*table[chosen], *also):
            continue
        if readers := [choice for choice, fields in table.items() if name in fields]:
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
            fitting = next(
                strategy for strategy, axes in MESH_AXES.items() if sizes.keys() <= {*axes}
            )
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
