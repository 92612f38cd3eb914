"""One rank's part in a collective.

Each has one result that is the same on all ranks, from which a rank takes what it needs. So any rank can keep it for any other.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum

import torch
from torch import Tensor

from distroml.runtime.script.snapshots.digests import sum_of_words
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
"""By the name of torch's ``ReduceOp``. Dividing for an average is left to whoever takes the result."""


class Kind(Enum):
    """The values are for messages."""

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
"""The script does not make these, so ranks that have fallen back leave them out."""


def tensor_of(data: bytes | memoryview) -> Tensor:
    """A copy of ``data``."""
    if not len(data):
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


@dataclass
class Operation:
    """What is sent stays untouched until there is a result, since it may have to be sent again."""

    kind: Kind
    sent: Tensor = field(default_factory=lambda: tensor_of(b""))
    """Flat, and in host memory unless it has gradients that go from GPU to GPU."""
    root: int | None = None
    """The only rank that sends, if there is one."""
    reduction: str | None = None
    is_repeatable: bool = True
    """Whether a new process with the same state would send the same bits."""
    contents: bytes | None = None
    """What the digest is of, where equal values may be sent as different bytes."""
    notes: bytes = b""
    """What else this rank has to tell all others; it saves a collective of its own."""
    kept_on: torch.device | None = None
    """For gradients, where a copy of their sum is kept. None: the sum is kept in ``sent``."""

    @property
    def signature(self) -> str:
        """Equal on all ranks."""
        words = self.kind.value
        if self.reduction is not None:
            where = "" if self.sent.is_cpu else " between GPUs"
            return f"{words}{where} ({self.reduction} of {len(self.sent)} x {self.sent.dtype})"
        if self.kind in (Kind.BROADCAST, Kind.GATHER):
            words += f" of {self.sent.nbytes} bytes"
        return words if self.root is None or self.kind in OURS else f"{words} from rank {self.root}"

    def sends(self, rank: int) -> bool:
        return self.root in (None, rank) and len(self.sent) > 0

    def digest(self, rank: int) -> int:
        """Of what this rank sends."""
        if not self.sends(rank):
            return 0
        if self.kind is Kind.GRADIENTS:
            return sum_of_words(flat_bytes(self.sent)) if self.is_repeatable else 0
        return zlib.crc32(self.contents or tensor_view(self.sent))

    def combine(self, rows: Sequence[Tensor]) -> Tensor:
        """The result, from the bytes of each rank."""
        if self.root is not None:
            return rows[self.root]
        if self.reduction is None or not len(self.sent):
            return torch.cat(list(rows))
        result = torch.empty_like(rows[0])
        self.reduce(rows, result)
        return result

    def reduce(self, rows: Sequence[Tensor], result: Tensor) -> None:
        """From the first rank to the last, so that the bits depend neither on the transport nor on how tensors are cut."""
        assert self.reduction is not None
        total, *others = (row.view(self.sent.dtype) for row in rows)
        for row in others:
            total = REDUCTIONS[self.reduction](total, row, out=result.view(self.sent.dtype))
        if not others:
            result.copy_(rows[0])
