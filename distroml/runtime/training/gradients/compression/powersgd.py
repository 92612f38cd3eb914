"""``powersgd``: each gradient as the product of two thin matrices (Vogels et al., PowerSGD, 2019).

Each step is one round of power iteration that starts from the basis of the step before. Both factors are linear in the gradient, so
they are added up like gradients, and the bytes do not grow with the number of ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from distroml.runtime.training.gradients.compression.codec import Codec, Summand
from distroml.runtime.training.gradients.compression.wire import Wire

MIN_RATIO = 2
"""The minimum compression ratio. A matrix that would shrink less is sent uncompressed, as in torch's hook."""


class PowerSGD(Codec):
    """The low-rank codec, which approximates each gradient by two factors of ``rank`` columns."""

    def __init__(self, rank: int) -> None:
        self._rank = rank

    def takes(self, shape: torch.Size) -> bool:
        if not super().takes(shape):
            return False
        return MIN_RATIO * self._rank * (shape[0] + shape[1:].numel()) <= shape.numel()

    def sum(self, wire: Wire, summands: Sequence[Summand]) -> list[Tensor]:
        matrices = [[row.flatten(1) for row in summand.rows] for summand in summands]
        bases = [self._basis_of(summand) for summand in summands]
        sketches = [
            [matrix @ basis for matrix in rows] for rows, basis in zip(matrices, bases, strict=True)
        ]
        lefts = [torch.linalg.qr(sketch).Q for sketch in wire.sum(sketches, torch.float32)]
        projections = [
            [_take_projection(matrix, left) for matrix in rows]
            for rows, left in zip(matrices, lefts, strict=True)
        ]
        # Cloned, because the rounding of a product can depend on where its factors lie in memory.
        rights = [projection.clone() for projection in wire.sum(projections, torch.float32)]
        totals = []
        for summand, basis, left, right in zip(summands, bases, lefts, rights, strict=True):
            norms = torch.linalg.vector_norm(right, dim=0)
            # A column of zeros, as after a gradient of zero, might never find the gradient again.
            summand.basis = torch.where(norms > 0, right / norms, basis)
            totals.append((left @ right.T).view_as(summand.rows[0]))
        return totals

    def _basis_of(self, summand: Summand) -> Tensor:
        like = summand.rows[0]
        shape = (like.shape[1:].numel(), self._rank)
        if summand.basis is not None and summand.basis.shape == shape:
            return summand.basis.to(like.device, copy=True)
        generator = torch.Generator().manual_seed(0)
        drawn = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")
        return drawn.to(like.device)


def _take_projection(matrix: Tensor, left: Tensor) -> Tensor:
    """Subtract from ``matrix`` what lies in the span of ``left``, and return its coordinates."""
    right = matrix.T @ left
    matrix.addmm_(left, right.T, alpha=-1)
    return right
