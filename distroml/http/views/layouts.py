"""The API representation of how a job's state is distributed over its ranks."""

from __future__ import annotations

import dataclasses
from typing import Annotated

from msgspec import Meta, Struct

from distroml.model import ASSIGNED, Job
from distroml.model.layout.mesh import mesh_of
from distroml.model.layout.placement import has_pieces, layout_in
from distroml.spec.strategies import MESH_AXES


class LayoutView(Struct, frozen=True, kw_only=True):
    """A job's parallelism strategy, and the ranks that hold each shard of its state."""

    strategy: str
    compression: Annotated[str | None, Meta(description="compression method in use")]
    mesh: Annotated[dict[str, int], Meta(description="sizes of the axes that are longer than 1")]
    holders: Annotated[
        tuple[tuple[int, ...], ...],
        Meta(
            description="ranks of current_generation that hold each shard, owner first; empty without ranks, if every rank holds everything, and for scripts"
        ),
    ]
    warning: Annotated[
        str,
        Meta(
            description="human-readable warning if a single failure would lose steps; otherwise empty"
        ),
    ]


def layout_view(job: Job) -> LayoutView | None:
    """Describe how a job's state is distributed, or return None for ``data_parallel`` without compression."""
    spec, kind = job.spec, job.spec.distributed.kind
    if kind == "data_parallel" and spec.compression.codec is None:
        return None
    layout = None
    if has_pieces(spec) and job.status in ASSIGNED and job.generation is not None:
        layout = layout_in(spec, job.generation)
    sizes = dataclasses.asdict(mesh_of(spec)) if kind in MESH_AXES else {}
    return LayoutView(
        strategy=kind,
        compression=spec.compression.codec,
        mesh={axis: size for axis, size in sizes.items() if size > 1},
        holders=layout.holders if layout else (),
        warning=layout.warning(saves=spec.saves) if layout else "",
    )
