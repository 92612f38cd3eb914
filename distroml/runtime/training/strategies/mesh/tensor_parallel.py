"""``tensor``: each rank computes a slice of the large layers, for the samples of all of them."""

from __future__ import annotations

from distroml.runtime.training.strategies.mesh.base import MeshStrategy


class TensorParallel(MeshStrategy):
    """A mesh of one stage. The exact result depends on the number of slices, not on that of the ranks."""
