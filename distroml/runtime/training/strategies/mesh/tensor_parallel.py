"""``tensor``: each rank computes a slice of the large layers, for the samples of all of them."""

from __future__ import annotations

from distroml.runtime.training.strategies.mesh.base import MeshStrategy


class TensorParallel(MeshStrategy):
    """Tensor parallelism on a single stage. The exact result depends on the number of slices, not of ranks."""
