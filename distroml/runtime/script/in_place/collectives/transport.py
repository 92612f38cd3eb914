"""Carries the collectives of one group within one generation.

Gradients on GPUs go through NCCL. All else goes through shared memory on one host, and otherwise through Gloo.

Each exchange begins with a header from every rank to every other. So no rank is ever more than one exchange ahead, all know what
each has sent, and ranks that disagree get an error instead of a crash in Gloo or a hang in NCCL.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.script.in_place.collectives.connecting import connect
from distroml.runtime.script.in_place.collectives.device_sum import DeviceSum
from distroml.runtime.script.in_place.collectives.journal import Entry
from distroml.runtime.script.in_place.collectives.network import Network
from distroml.runtime.script.in_place.collectives.operation import OURS, Kind, Operation, tensor_of
from distroml.runtime.script.in_place.collectives.scratch import Scratch, empty_bytes
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.backends.shared_memory import share
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT, flat_bytes, tensor_view

INLINE_BYTES = 8 * 1024
"""Tensors up to this size travel within the header."""
FIRST_BYTES = 24 * 1024
"""The first message over Gloo: enough for the usual header with a rank's generators in it."""
SLOT_BYTES = 2**20
"""Shared memory is filled in parts of this size, which stay in the processor's cache."""
MAX_UNDIVIDED_BYTES = 4 * 2**20
"""In shared memory, ranks divide the work of summing larger buckets, at the price of a barrier."""
MAX_SHARING_RANKS = 8
"""In shared memory each rank may read all that every other one sends."""
SHARE_AFTER = 6
"""Collectives that go through Gloo first, so that setting up shared memory is no part of a recovery."""
_SIZE = struct.Struct("q")
_OF_ANY_SIZE = (Kind.OBJECTS, Kind.DECISION)


class _Header(msgspec.Struct, array_like=True):
    signatures: list[str]
    """Of the next collective, and of those that this rank could carry out with it."""
    digests: list[int]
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
        self._shared_sum = empty_bytes(0)
        """The same memory on all ranks. It is written again only behind the next header."""
        self._network, self._sum = Network(self._peers, name), Scratch()
        self._devices: DeviceGroup | None = None
        self._device_sum: DeviceSum | None = None

    def exchange(
        self, operations: Sequence[Operation], falls_back: str, memory: Tensor | None
    ) -> tuple[list[Entry], str]:
        """Carry out as many ``operations`` as all ranks have. Also returns why one has given up recovery in place, if any has.

        There is no entry if only some ranks were in a collective of ours. The others have to make theirs again.

        Args:
            operations: one collective, or a batch of gradients on a GPU.
            memory: for a sum of gradients on the host. Without it, such sums are valid until the next exchange.

        Raises:
            DistroMLError: another rank is in another collective.
        """
        self._share_when_due()
        first = operations[0]
        is_small = first.sent.nbytes <= INLINE_BYTES or first.kind in _OF_ANY_SIZE
        is_inline = is_small and first.sent.is_cpu and first.sends(self._rank)
        signatures = [operation.signature for operation in operations]
        digests = [operation.digest(self._rank) for operation in operations]
        inline = tensor_view(first.sent) if is_inline else b""
        own = msgspec.msgpack.encode((signatures, digests, falls_back, first.notes, inline))
        headers = [msgspec.msgpack.decode(row, type=_Header) for row in self.gather(own)]
        reason = max(header.falls_back for header in headers)
        common = list(zip(*(header.signatures for header in headers), strict=False))
        for by_rank in common:
            if len(set(by_rank)) > 1:
                return [], self._why_apart(by_rank[self._rank], by_rank, reason)
        if not first.sent.is_cpu:
            results = self._sum_on_devices([each.sent for each in operations[: len(common)]])
        elif is_small:
            results = [first.combine([tensor_of(header.inline) for header in headers])]
        else:
            results = [self._large(first, memory)]
        entries = []
        for at, result in enumerate(results):
            notes = [b"" if at else header.notes for header in headers]
            digests = [header.digests[at] for header in headers]
            entries.append(Entry(signatures[at], digests, notes, result))
        return entries, reason

    def disconnect_devices(self) -> None:
        """End the generation if it has connected GPUs, and wait until none of its kernels runs any more."""
        if self._devices is not None:
            self.group.close()
            self._devices.drain()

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
        rests = [empty_bytes(max(0, size - FIRST_BYTES)) for size in sizes]
        self._peers.all_gather_parts(rests, tensor_of(data[FIRST_BYTES:]))
        return [row + rest.numpy().tobytes() for row, rest in zip(rows, rests, strict=True)]

    def _why_apart(self, own: str, signatures: Sequence[str], reason: str) -> str:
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
        is_divided = operation.kind is Kind.GRADIENTS and len(sent) > MAX_UNDIVIDED_BYTES
        if is_divided and self._slots and self._share_sum(len(sent)):
            total = self._sum_divided(operation, sent)
            return total if memory is None else memory.copy_(total)
        if memory is None and operation.kind is Kind.GRADIENTS:
            memory = self._sum.take(len(sent))
        elif memory is None:
            memory = empty_bytes(len(sent) * (self._size if operation.kind is Kind.GATHER else 1))
        if self._slots:
            self._large_shared(operation, sent, memory)
        elif operation.root is not None:
            if operation.root == self._rank:
                memory.copy_(sent)
            self._network.broadcast(memory, operation.root)
        elif operation.reduction is None:
            self._peers.all_gather_parts(memory.chunk(self._size), sent)
        else:
            self._network.reduce(operation, memory)
        return memory

    def _sum_on_devices(self, buckets: list[Tensor]) -> list[Tensor]:
        device = buckets[0].device
        if self._device_sum is None:
            hosts = self.gather(self.group.host.encode())
            self._devices = DeviceGroup(self.group, device)
            connect(self._devices, self.group, self.gather)
            self._device_sum = DeviceSum(self._devices, device, hosts)
        sums = self._device_sum.enqueue(buckets)
        self.group.wait_for(torch.accelerator.current_stream(device))
        # Another rank's abort can end this one's kernels with garbage, and without an error.
        self.gather(b"")
        return [flat_bytes(total) for total in sums]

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

    def _share_sum(self, size_bytes: int) -> bool:
        """Make room for a sum in shared memory, and return whether there is some."""
        if len(self._shared_sum) < size_bytes:
            with torch.device("cpu"):
                if pieces := share(self.group, size_bytes):
                    self._shared_sum, self._sum = pieces[0], Scratch()  # frees all other memory
        return len(self._shared_sum) >= size_bytes

    def _sum_divided(self, operation: Operation, sent: Tensor) -> Tensor:
        """Add up one part of each block on each rank. A rank's slot has the block without its own part."""
        line, total = HostLine.of(self.group), self._shared_sum[: len(sent)]
        part = SLOT_BYTES // (self._size - 1) // ALIGNMENT * ALIGNMENT
        begin, end, block_bytes = self._rank * part, (self._rank + 1) * part, self._size * part
        for block, result in zip(sent.split(block_bytes), total.split(block_bytes), strict=True):
            slots = self._slots[self._next_turn()]
            before, own, after = block.tensor_split((begin, end))
            torch.cat((before, after), out=slots[self._rank][: len(block) - len(own)])
            line.barrier()
            if length := len(own):
                lower = [slot.narrow(0, begin - part, length) for slot in slots[: self._rank]]
                higher = [slot.narrow(0, begin, length) for slot in slots[self._rank + 1 :]]
                operation.reduce([*lower, own, *higher], result[begin:end])
        line.barrier()
        return total
