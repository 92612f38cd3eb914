"""``pipeline``: each rank has some consecutive layers, and micro-batches pass through them one behind the other."""

from __future__ import annotations

from distroml.runtime.training.strategies.mesh.base import MeshStrategy


class Pipeline(MeshStrategy):
    """Pipeline parallelism, in which each piece holds the whole parameters of one position's stages.

    Without replicas, the result is bitwise identical to ``data_parallel``.
    """
