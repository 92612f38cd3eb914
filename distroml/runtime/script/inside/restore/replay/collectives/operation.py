"""One rank's input to a collective.

Every collective has a single result, identical on all ranks, from which each rank takes what it needs. Any rank can
therefore store the result for any other.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.headers import Comparison
from distroml.runtime.script.inside.state.capture.digests import digests_of, sum_of_words
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view

REDUCTIONS: dict[str, Callable[..., Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
"""Elementwise functions by the name of torch's ``ReduceOp``. For an average, the caller divides."""


class Kind(Enum):
    """The type of a collective. The values appear in messages."""

    BARRIER = "a barrier"
    BROADCAST = "a broadcast"
    OBJECTS = "an exchange of objects"
    GATHER = "a gather"
    REDUCE = "a reduction"
    GRADIENTS = "an exchange of gradients"
    FIRST_GRADIENT = "the start of a backward pass"
    AGREEMENT = "a barrier of recovery in place"
    DECISION = "a decision of rank 0"
    EXIT = "the end of the script"


OURS = frozenset((Kind.FIRST_GRADIENT, Kind.AGREEMENT, Kind.DECISION, Kind.EXIT))
"""The collectives that DistroML adds to the script's. Ranks skip them once recovery in place is disabled."""
BETWEEN_GPUS = " between GPUs"
"""The words in the signature of a collective that does not pass through host memory."""


def tensor_of(data: bytes | memoryview) -> Tensor:
    """Return a copy of ``data`` as a byte tensor on the CPU."""
    if not len(data):
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


@dataclass
class Operation:
    """One rank's input to a collective. It stays unmodified until completion, as it may have to be resent."""

    kind: Kind
    sent: Tensor = field(default_factory=lambda: tensor_of(b""))
    """The flat input tensor, in host memory unless it goes from GPU to GPU. There a broadcast's result replaces it."""
    root: int | None = None
    """The only rank that sends, if there is one."""
    reduction: str | None = None
    is_repeatable: bool = True
    """Whether a new process with the same state would send the same bits."""
    contents: bytes | None = None
    """Canonical bytes to digest instead of ``sent``, where equal values may serialize differently."""
    notes: bytes = b""
    """Extra data for this rank's holders, piggybacked to save a separate collective."""
    comparison: Comparison | None = None
    """What all ranks must learn from the ``notes``."""
    kept_on: torch.device | None = None
    """The device that stores a copy of the gradient sum, or None to store the sum in ``sent``."""
    timeout_s: float | None = None
    """The timeout that the script gave to this call, in place of its group's."""

    @property
    def signature(self) -> str:
        """A description of the collective, which must be identical on all ranks."""
        description = self.kind.value + ("" if self.sent.is_cpu else BETWEEN_GPUS)
        if self.reduction is not None:
            return f"{description} ({self.reduction} of {len(self.sent)} x {self.sent.dtype})"
        if self.kind in (Kind.BROADCAST, Kind.GATHER):
            description += f" of {self.sent.nbytes} bytes"
        return (
            description
            if self.root is None or self.kind in OURS
            else f"{description} from rank {self.root}"
        )

    def sends(self, rank: int) -> bool:
        return self.root in (None, rank) and len(self.sent) > 0

    def digest(self, rank: int) -> int:
        """Return a checksum of the input, or 0 if ``rank`` sends nothing or its gradients are not repeatable."""
        if not self.sends(rank):
            return 0
        if self.kind is Kind.GRADIENTS:
            return sum_of_words(flat_bytes(self.sent)) if self.is_repeatable else 0
        if not self.sent.is_cpu:
            return zlib.crc32(digests_of([self.sent])[0])
        return zlib.crc32(self.contents or tensor_view(self.sent))

    def combine(self, rows: Sequence[Tensor]) -> Tensor:
        """Compute the result of the collective from the input bytes of each rank."""
        if self.root is not None:
            return rows[self.root]
        if self.reduction is None or not len(self.sent):
            return torch.cat(list(rows))
        result = torch.empty_like(rows[0])
        self.reduce(rows, result)
        return result

    def reduce(self, rows: Sequence[Tensor], result: Tensor) -> None:
        """Reduce ``rows`` into ``result`` in rank order, so that neither transport nor chunking affects the bits."""
        assert self.reduction is not None
        total, *others = (row.view(self.sent.dtype) for row in rows)
        for row in others:
            total = REDUCTIONS[self.reduction](total, row, out=result.view(self.sent.dtype))
        if not others:
            result.copy_(rows[0])
