"""``pipeline``: each rank has some consecutive layers, and micro-batches pass through them one behind the other."""

from __future__ import annotations

from distroml.runtime.training.strategies.mesh.base import MeshStrategy


class Pipeline(MeshStrategy):
    """A piece is a position's stages, with whole parameters. Without replicas it is bitwise identical to ``data_parallel``."""
