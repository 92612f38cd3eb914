"""``hybrid``: stages, tensor slices, shards and replicas together. A mesh of only the last two runs as ``hsdp``."""

from __future__ import annotations

from distroml.runtime.training.strategies.mesh.base import MeshStrategy


class Hybrid(MeshStrategy):
    """Pipeline, tensor and data parallelism combined. The exact result depends on the mesh, not on the number of ranks."""
