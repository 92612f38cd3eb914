"""The transport for one process group's collectives within one generation.

Large tensors on GPUs go through NCCL. Everything else uses shared memory on a single host, and Gloo otherwise.

Each exchange starts by merging a header from every rank. As a result, no rank is ever more than one exchange ahead, and
ranks that disagree get an error instead of a crash in Gloo or a hang in NCCL.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import MsgpackDecoder, decode_msgpack
from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NoReplay, Obstacle
from distroml.runtime.script.inside.restore.replay.collectives.connecting import (
    connect,
    disconnect,
    release,
)
from distroml.runtime.script.inside.restore.replay.collectives.device_rounds import in_rounds
from distroml.runtime.script.inside.restore.replay.collectives.device_sum import DeviceSum
from distroml.runtime.script.inside.restore.replay.collectives.headers import Backup, Header, merged
from distroml.runtime.script.inside.restore.replay.collectives.holders import (
    holders_among,
    primaries_of,
)
from distroml.runtime.script.inside.restore.replay.collectives.journal import Entry
from distroml.runtime.script.inside.restore.replay.collectives.network import Network
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    OURS,
    Kind,
    Operation,
    tensor_of,
)
from distroml.runtime.script.inside.restore.replay.collectives.peers import SMALL_GROUP, Peers
from distroml.runtime.script.inside.restore.replay.collectives.scratch import Scratch, empty_bytes
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.backends.shared_memory import share
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT, flat_bytes, tensor_view

INLINE_BYTES = 8 * 1024
"""The size up to which a tensor is sent inside the header."""
MAX_REDUCED_BYTES, MAX_GATHERED_BYTES = 256 * 1024, 16 * 1024
"""The limits on all ranks' tensors together in a header that is merged in a tree. A gather's also come down again."""
SLOT_BYTES = 2**20
"""The chunk size for shared memory, small enough to stay in the CPU cache."""
MAX_UNDIVIDED_BYTES = 4 * 2**20
"""The bucket size above which ranks split a shared-memory sum among them, at the cost of a barrier."""
SHARE_AFTER = 6
"""The number of collectives before shared memory is set up, so that the setup does not delay a recovery."""
_SIZE = struct.Struct("q")
_OF_ANY_SIZE = (Kind.OBJECTS, Kind.DECISION)
_HEADER_AND_BACKUP = MsgpackDecoder(tuple[Header, Backup | None])

Keep = Callable[[Mapping[int, Backup]], None]
"""Stores the backups of a rank and of its primaries."""


class Transport:
    """The data exchange among the ``members`` of a process group in one generation.

    All members make the same calls, one at a time. The calls raise ``CollectiveBroken`` when a rank is gone.

    Args:
        name: distinguishes the messages of this group from those of other groups.
        may_share: allow shared memory. Only one group, which contains all ranks, may set this.
    """

    def __init__(
        self, group: RankGroup, members: Sequence[int], name: str, *, may_share: bool = False
    ) -> None:
        self.group, self.peers = group, Peers(group.sub(members, name))
        self._rank, self._size = self.peers.group.rank, len(members)
        self._calls_to_sharing = SHARE_AFTER if may_share and self._size <= SMALL_GROUP else -1
        self._slots: list[list[Tensor]] = []
        """Double-buffered shared memory, indexed by buffer and rank. A barrier separates reading a slot from reusing
        it.
        """
        self._views: list[list[memoryview]] = []
        self._turn = 0
        self._shared_sum = empty_bytes(0)
        """The buffer for sums that all ranks map. It is overwritten only after the next header exchange."""
        self._network, self._sum = Network(self.peers, name), Scratch()
        self._device_sum: DeviceSum | None = None
        self._holders: list[int] = []
        self._primaries: list[int] = []

    def exchange(
        self,
        operations: Sequence[Operation],
        obstacle: Obstacle | None,
        memory: Tensor | None,
        keep: Keep | None = None,
    ) -> tuple[list[Entry], Obstacle | None]:
        """Execute as many of ``operations`` as are ready on all ranks.

        Return their journal entries, and why any rank has disabled recovery in place, if one has.
        There are no entries if only some ranks were in an internal collective; the others must then repeat theirs.

        Args:
            operations: one collective, or a batch of gradients on a GPU.
            memory: the output buffer for a gradient sum on the host. Without it, the sum is valid until the next
                exchange.
            keep: is called before the exchange can complete here and, unless the group is small, anywhere. Without it,
                the entries have the digests of all ranks instead.

        Raises:
            DistroMLError: another rank is in a different collective.
        """
        self._share_when_due()
        first = operations[0]
        digests = [operation.digest(self._rank) for operation in operations]
        own = Header(
            [{operation.signature: self._rank} for operation in operations],
            obstacle,
            bool(digests[0]),
            first.comparison,
            self._inline(first),
            [] if keep else [digests],
        )
        header = self._announce(own, first, Backup(digests, first.notes), keep)
        for operation, by_signature in zip(operations, header.signatures, strict=False):
            if len(by_signature) > 1:
                return [], self._why_apart(operation.signature, by_signature, header.obstacle)
        if not first.sent.is_cpu:
            results = self._on_devices(operations[: len(header.signatures)])
        elif header.inline is None:
            results = [self._large(first, memory)]
        else:
            rows = [*map(tensor_of, header.inline)]
            results = [first.combine(rows) if len(rows) == self._size else rows[0]]
        entries = [
            Entry(
                operations[index].signature,
                [row[index] for row in header.digests],
                result,
                None if index else header.comparison,
                header.all_have_digests,
            )
            for index, result in enumerate(results)
        ]
        return entries, header.obstacle

    def disconnect_devices(self) -> None:
        """Close the generation's group if it has connected GPUs, and wait for its kernels to finish."""
        disconnect(self.group)

    def release_devices(self) -> None:
        """Free the communicator and the buffers on the GPU, after the last exchange of all ranks."""
        self._device_sum = None
        release(self.group)

    def gather(self, data: bytes) -> list[bytes]:
        """Return the ``data`` of every rank. The sizes may differ."""
        if self._slots and (rows := self._gather_shared(data)) is not None:
            return rows
        return self.peers.gather(data)

    def barrier(self) -> None:
        if self._slots:
            self._gather_shared(b"")
        else:
            self.peers.barrier()

    def _inline(self, operation: Operation) -> list[bytes] | None:
        """Return this rank's input for its header, or None if that is too large."""
        if not operation.sent.is_cpu:
            return None
        # Of a first gradient's checksum, only the digest matters.
        if not operation.sends(self._rank) or operation.kind is Kind.FIRST_GRADIENT:
            return [b""]
        room = INLINE_BYTES
        if self.peers.is_small and operation.kind in _OF_ANY_SIZE:
            room = operation.sent.nbytes
        elif not self.peers.is_small and operation.root is None:
            total = MAX_GATHERED_BYTES if operation.reduction is None else MAX_REDUCED_BYTES
            room = min(room, total // self._size)
        return [bytes(tensor_view(operation.sent))] if operation.sent.nbytes <= room else None

    def _announce(self, own: Header, first: Operation, backup: Backup, keep: Keep | None) -> Header:
        """Hand this rank's backup to its holders, and return the merged header of all ranks."""
        if self.peers.is_small:
            sent = msgspec.msgpack.encode((own, backup if keep else None))
            rows = [_HEADER_AND_BACKUP.decode(row) for row in self.gather(sent)]
            if keep:
                keep({rank: its for rank, (_, its) in enumerate(rows) if its is not None})
            return merged([header for header, _ in rows])
        if keep:
            keep(self._swap_backups(backup))
        return self.peers.merge(own, Header, merged, partial(_with_result, first))

    def _swap_backups(self, own: Backup) -> dict[int, Backup]:
        if not self._holders:
            holders = holders_among(self.peers)
            self._holders, self._primaries = holders[self._rank], primaries_of(self._rank, holders)
        sends = dict.fromkeys(self._holders, msgspec.msgpack.encode(own))
        arrived = zip(self._primaries, self.peers.swap(sends, self._primaries), strict=True)
        backups = {primary: decode_msgpack(data, type=Backup) for primary, data in arrived}
        return {self._rank: own, **backups}

    def _why_apart(
        self, own: str, signatures: Mapping[str, int], obstacle: Obstacle | None
    ) -> Obstacle:
        """Handle ranks that are in different collectives: return an obstacle to recovery in place, or raise.

        An obstacle is returned for mismatches that involve an internal collective, which are not the script's fault.
        ``signatures`` has the first rank at each collective, and ``own`` is this rank's.
        """
        if Kind.EXIT.value in signatures and not obstacle:
            if own != Kind.EXIT.value:  # the rank that exited reports the cause
                raise self.group.break_off(own, "connection closed by peer, whose script has ended")
        elif any(kind.value in signatures for kind in OURS):
            return obstacle or NoReplay.STEPS_BEGIN_APART()
        at, other = min((at, other) for other, at in signatures.items() if other != own)
        raise DistroMLError(
            f"Rank {self.group.rank} is at {own} while rank {self.peers.group.ranks[at]} is at {other}. All ranks of a "
            "group must make the same collectives in the same order."
        )

    def _large(self, operation: Operation, memory: Tensor | None) -> Tensor:
        sent = flat_bytes(operation.sent)
        if operation.reduction is None and operation.kind not in (Kind.BROADCAST, Kind.GATHER):
            return self._of_any_size(operation, sent)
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
            self._network.gather(sent, memory, [len(sent)] * self._size)
        else:
            self._network.reduce(operation, memory)
        return memory

    def _of_any_size(self, operation: Operation, sent: Tensor) -> Tensor:
        """Broadcast or gather bytes whose number only their sender knows."""
        own = _SIZE.pack(len(sent) * operation.sends(self._rank))
        sizes = [_SIZE.unpack(row)[0] for row in self.gather(own)]
        result = empty_bytes(sum(sizes))
        if operation.root is None:
            self._network.gather(sent, result, sizes)
        else:
            is_root = operation.root == self._rank
            self._network.broadcast(result.copy_(sent) if is_root else result, operation.root)
        return result

    def _on_devices(self, operations: Sequence[Operation]) -> list[Tensor]:
        device = operations[0].sent.device
        devices = connect(self.group, device, self.gather)
        if self._device_sum is None:
            self._device_sum = DeviceSum(devices, device, self.peers.hosts())

        def confirm() -> None:
            self.group.wait_for(torch.accelerator.current_stream(device))
            # Another rank's abort can end this one's kernels with garbage, and without an error.
            self.barrier()

        if operations[0].kind is not Kind.GRADIENTS:
            return [in_rounds(operations[0], devices, self._device_sum, confirm)]
        sums = self._device_sum.enqueue([operation.sent for operation in operations])
        confirm()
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
                self._views = [[tensor_view(slot) for slot in slots] for slots in self._slots]

    def _next_turn(self) -> int:
        self._turn ^= 1
        return self._turn

    def _gather_shared(self, data: bytes) -> list[bytes] | None:
        """Gather ``data`` through shared memory, or return None if any rank's data does not fit."""
        views, room = self._views[self._next_turn()], SLOT_BYTES - ALIGNMENT
        _SIZE.pack_into(views[self._rank], 0, len(data))
        if len(data) <= room:
            views[self._rank][ALIGNMENT : ALIGNMENT + len(data)] = data
        HostLine.of(self.group).barrier()
        sizes = [_SIZE.unpack_from(view)[0] for view in views]
        if max(sizes) > room:
            return None
        return [bytes(view[ALIGNMENT:][:size]) for view, size in zip(views, sizes, strict=True)]

    def _large_shared(self, operation: Operation, sent: Tensor, result: Tensor) -> None:
        line = HostLine.of(self.group)
        for offset in range(0, len(sent), SLOT_BYTES):
            part = sent[offset : offset + SLOT_BYTES]
            rows = [slot[: len(part)] for slot in self._slots[self._next_turn()]]
            if operation.sends(self._rank):
                rows[self._rank].copy_(part)
            line.barrier()
            if operation.root is not None:
                result[offset : offset + len(part)] = rows[operation.root]
            elif operation.reduction is None:
                result.view(self._size, -1)[:, offset : offset + len(part)] = torch.stack(rows)
            else:
                operation.reduce(rows, result[offset : offset + len(part)])

    def _share_sum(self, size_bytes: int) -> bool:
        """Grow the shared buffer for sums to ``size_bytes`` if needed, and return whether it is large enough."""
        if len(self._shared_sum) < size_bytes:
            with torch.device("cpu"):
                if pieces := share(self.group, size_bytes):
                    self._shared_sum, self._sum = pieces[0], Scratch()  # frees all other memory
        return len(self._shared_sum) >= size_bytes

    def _sum_divided(self, operation: Operation, sent: Tensor) -> Tensor:
        """Sum ``sent`` in shared memory, with each rank adding up one part of each block.

        A rank's slot holds the block without that rank's own part.
        """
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


def _with_result(operation: Operation, header: Header) -> Header:
    """Replace the inputs of all ranks in ``header`` with the result of ``operation``."""
    if header.is_agreed and header.inline is not None:
        # Torch refuses some, such as a bitwise AND of floats. Each rank then gets that error itself.
        with suppress(RuntimeError):
            result = operation.combine([*map(tensor_of, header.inline)])
            header.inline = [result.numpy().tobytes()]
    return header
