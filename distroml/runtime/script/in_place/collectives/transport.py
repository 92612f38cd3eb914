"""Carries the collectives of one group within one generation: through shared memory on one host, else through Gloo.

Each begins with a header from every rank to every other. So no rank is ever more than one collective ahead, all know what each
has sent, and ranks that disagree get an error instead of a crash in Gloo.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.script.in_place.collectives.journal import Entry
from distroml.runtime.script.in_place.collectives.operation import OURS, Kind, Operation, tensor_of
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.backends.shared_memory import share
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT, flat_bytes, tensor_view

INLINE_BYTES = 8 * 1024
"""Tensors up to this size travel within the header."""
FIRST_BYTES = 24 * 1024
"""The first message over Gloo: enough for the usual header with a rank's generators in it."""
SLOT_BYTES = 2**20
"""Shared memory is filled in parts of this size, which stay in the processor's cache."""
MAX_SHARING_RANKS = 8
"""In shared memory each rank reads all that every other one sends."""
SHARE_AFTER = 6
"""Collectives that go through Gloo first, so that setting up shared memory is no part of a recovery."""
_SIZE = struct.Struct("q")
_OF_ANY_SIZE = (Kind.OBJECTS, Kind.DECISION)


class _Header(msgspec.Struct, array_like=True):
    signature: str
    digest: int
    falls_back: str
    notes: bytes
    inline: bytes


class Transport:
    """All ``members`` make the same calls, one at a time. They raise ``CollectiveBroken`` when a rank is gone.

    Args:
        name: keeps its messages apart from those of other groups.
        may_share: for one group of all ranks only.
    """

    def __init__(
        self, group: RankGroup, members: Sequence[int], name: str, *, may_share: bool = False
    ) -> None:
        self.group, self._peers = group, group.sub(members, name)
        self._rank, self._size = self._peers.rank, len(members)
        self._calls_to_sharing = (
            SHARE_AFTER if may_share and self._size <= MAX_SHARING_RANKS else -1
        )
        self._slots: list[list[Tensor]] = []
        """By turn and rank. A slot is written again only behind the next barrier, before which all have read it."""
        self._views: list[list[memoryview]] = []
        self._turn = 0

    def exchange(
        self, operation: Operation, falls_back: str, memory: Tensor | None
    ) -> tuple[Entry | None, str]:
        """Carry out a collective. Also returns why one of its ranks has given up recovery in place, if any has.

        There is no entry if only some ranks were in a collective of ours. The others have to make theirs again.

        Args:
            memory: for the result of a reduction.

        Raises:
            DistroMLError: another rank is in another collective.
        """
        self._share_when_due()
        is_small = operation.sent.nbytes <= INLINE_BYTES or operation.kind in _OF_ANY_SIZE
        inline = tensor_view(operation.sent) if is_small and operation.sends(self._rank) else b""
        signature, digest = operation.signature, operation.digest(self._rank)
        own = msgspec.msgpack.encode((signature, digest, falls_back, operation.notes, inline))
        headers = [msgspec.msgpack.decode(one, type=_Header) for one in self.gather(own)]
        reason, signatures = (
            max(one.falls_back for one in headers),
            [one.signature for one in headers],
        )
        if len(set(signatures)) > 1:
            return None, self._why_apart(signature, signatures, reason)
        if is_small:
            result = operation.combine([tensor_of(one.inline) for one in headers])
        else:
            result = self._large(operation, memory)
        digests, notes = [one.digest for one in headers], [one.notes for one in headers]
        return Entry(signature, digests, notes, result), reason

    def gather(self, data: bytes) -> list[bytes]:
        """The ``data`` of each rank, of whatever size."""
        if self._slots and (rows := self._gather_shared(data)) is not None:
            return rows
        first = (_SIZE.pack(len(data)) + data[:FIRST_BYTES]).ljust(_SIZE.size + FIRST_BYTES)
        firsts = [tensor_view(one) for one in self._peers.all_gather(tensor_of(first))]
        sizes = [_SIZE.unpack_from(one)[0] for one in firsts]
        rows = [bytes(one[_SIZE.size :][:size]) for one, size in zip(firsts, sizes, strict=True)]
        if max(sizes) <= FIRST_BYTES:
            return rows
        rests = [_empty(max(0, size - FIRST_BYTES)) for size in sizes]
        self._peers.all_gather_parts(rests, tensor_of(data[FIRST_BYTES:]))
        return [row + rest.numpy().tobytes() for row, rest in zip(rows, rests, strict=True)]

    def _why_apart(self, own: str, signatures: list[str], reason: str) -> str:
        """A reason to fall back, if the script is not to blame that its ranks are in different collectives."""
        if Kind.EXIT.value in signatures and not reason:
            if own != Kind.EXIT.value:  # the cause is that rank's to report
                raise self.group.break_off(own, "connection closed by peer, whose script has ended")
        elif any(kind.value in signatures for kind in OURS):
            return reason or "its ranks do not begin their steps together"
        at = next(at for at, one in enumerate(signatures) if one != own)
        raise DistroMLError(
            f"Rank {self.group.rank} is at {own} while rank {self._peers.ranks[at]} is at {signatures[at]}. All ranks of a "
            "group must make the same collectives in the same order."
        )

    def _large(self, operation: Operation, memory: Tensor | None) -> Tensor:
        sent = flat_bytes(operation.sent)
        if memory is None:
            memory = _empty(len(sent) * (self._size if operation.kind is Kind.GATHER else 1))
        if self._slots:
            self._large_shared(operation, sent, memory)
        elif operation.root is not None:
            self._peers.broadcast(memory.copy_(sent), operation.root)
        elif operation.reduction is None:
            self._peers.all_gather_parts(memory.chunk(self._size), sent)
        else:
            self._reduce_in_parts(operation, memory)
        return memory

    def _reduce_in_parts(self, operation: Operation, result: Tensor) -> None:
        """Each rank reduces one part and hands it to all, which sends no more than a ring does."""
        parts = [flat_bytes(one) for one in operation.sent.tensor_split(self._size)]
        others = [rank for rank in range(self._size) if rank != self._rank]
        own = parts[self._rank]
        rows = [torch.empty_like(own) if rank in others else own for rank in range(self._size)]
        self._peers.transfer(
            [(parts[one], one) for one in others], [(rows[one], one) for one in others]
        )
        sums = result.split([len(one) for one in parts])
        operation.reduce(rows, sums[self._rank])
        self._peers.transfer(
            [(sums[self._rank], one) for one in others], [(sums[one], one) for one in others]
        )

    # --- on one host -------------------------------------------------------------------------------------------

    def _share_when_due(self) -> None:
        self._calls_to_sharing -= 1
        if self._calls_to_sharing != 0:
            return
        with torch.device("cpu"):  # the script may have set another default
            if pieces := share(self.group, 2 * SLOT_BYTES):
                HostLine.of(self.group).open_early()
                HostLine.of(self.group).barrier()
                self._slots = [[piece.chunk(2)[turn] for piece in pieces] for turn in (0, 1)]
                self._views = [[tensor_view(one) for one in slots] for slots in self._slots]

    def _next_turn(self) -> int:
        self._turn ^= 1
        return self._turn

    def _gather_shared(self, data: bytes) -> list[bytes] | None:
        """None: that of some rank does not fit."""
        views, room = self._views[self._next_turn()], SLOT_BYTES - ALIGNMENT
        _SIZE.pack_into(views[self._rank], 0, len(data))
        if len(data) <= room:
            views[self._rank][ALIGNMENT : ALIGNMENT + len(data)] = data
        HostLine.of(self.group).barrier()
        sizes = [_SIZE.unpack_from(one)[0] for one in views]
        if max(sizes) > room:
            return None
        return [bytes(one[ALIGNMENT:][:size]) for one, size in zip(views, sizes, strict=True)]

    def _large_shared(self, operation: Operation, sent: Tensor, result: Tensor) -> None:
        line = HostLine.of(self.group)
        for at in range(0, len(sent), SLOT_BYTES):
            part = sent[at : at + SLOT_BYTES]
            rows = [one[: len(part)] for one in self._slots[self._next_turn()]]
            if operation.sends(self._rank):
                rows[self._rank].copy_(part)
            line.barrier()
            if operation.root is not None:
                result[at : at + len(part)] = rows[operation.root]
            elif operation.reduction is None:
                result.view(self._size, -1)[:, at : at + len(part)] = torch.stack(rows)
            else:
                operation.reduce(rows, result[at : at + len(part)])


def _empty(size_bytes: int) -> Tensor:
    return torch.empty(size_bytes, dtype=torch.uint8, device="cpu")
