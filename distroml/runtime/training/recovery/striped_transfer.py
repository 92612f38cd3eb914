"""Copies large tensors from several holders in parallel, directly into the receivers' memory.

The tensors are split into blocks. Each sender sends a share of them to the first receiver, and each receiver forwards
one round of blocks while it receives the next. So no rank sends or receives more than one copy of the state, however
many receivers there are.

One rank, the source, has the authoritative copy. Receivers compare each block's checksum with the source, which resends
the blocks that differ. That covers both corruption in transit and senders whose copies differ from the source's.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.collectives import TAGS, Route
from distroml.runtime.training.recovery.device_transfer import ROW_BYTES, THROUGH_THE_HOST, Delivery
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes
from distroml.runtime.training.state.values.words import WORD_BYTES, rows_of_words

STRIPED_TENSOR_BYTES = 256 * 1024
"""The tensor size from which a separate message is cheaper than two copies through a staging buffer."""
MAX_SENDERS = 8
"""The most senders. Beyond this the receiver's link is the limit, and messages would only get smaller."""
MAX_ROUND_BLOCKS = 128
"""The most blocks in a round. Each takes several launches, and a GPU whose queue is full would block an abort."""
_ROUTE = Route(group=0, tag=TAGS + 1, in_turn=True)


class Block(NamedTuple):
    """A range of the bytes of one tensor, which travels as one message."""

    tensor: int
    offset: int
    size_bytes: int


Round = list[tuple[Block, int]]
"""Blocks that are under way together, each with its sender."""


def choose_senders(holders: Sequence[int], receiver: int, nodes: Sequence[str]) -> list[int]:
    """Choose up to ``MAX_SENDERS`` of ``holders`` to send the state to ``receiver``.

    If there are holders on the receiver's node, only those are used. Otherwise the senders are spread over as many
    nodes as possible.

    Args:
        nodes: the node of each rank, or empty if unknown.
    """
    by_node: dict[str, list[int]] = {}
    for rank in holders:
        by_node.setdefault(nodes[rank] if nodes else "", []).append(rank)
    if nodes and nodes[receiver] in by_node:
        return by_node[nodes[receiver]][:MAX_SENDERS]
    turns = {rank: turn for ranks in by_node.values() for turn, rank in enumerate(ranks)}
    return sorted(holders, key=turns.__getitem__)[:MAX_SENDERS]


def cut_into_blocks(sizes: Iterable[int], block_bytes: int) -> list[Block]:
    """Cut tensors of these sizes in bytes into blocks that begin at multiples of ``ROW_BYTES``."""
    step = max(1, block_bytes // ROW_BYTES) * ROW_BYTES
    return [
        Block(tensor, offset, min(step, size - offset))
        for tensor, size in enumerate(sizes)
        for offset in range(0, size, step)
    ]


def plan_rounds(
    blocks: Iterable[Block], senders: Sequence[int], round_bytes: int
) -> Iterator[Round]:
    """Group blocks into rounds, and give each block to the sender that has sent the least."""
    sent = dict.fromkeys(senders, 0)
    current: Round = []
    room_bytes = round_bytes
    for block in blocks:
        if current and (block.size_bytes > room_bytes or len(current) == MAX_ROUND_BLOCKS):
            yield current
            current, room_bytes = [], round_bytes
        sender = min(sent, key=sent.__getitem__)
        sent[sender] += block.size_bytes
        room_bytes -= block.size_bytes
        current.append((block, sender))
    if current:
        yield current


def replicate(
    group: RankGroup,
    tensors: Sequence[Tensor],
    senders: Sequence[int],
    receivers: Sequence[int],
    delivery: Delivery = THROUGH_THE_HOST,
    *,
    source: int | None = None,
) -> None:
    """Overwrite the ``tensors`` of the ``receivers`` with those of the source. Other ranks return at once.

    Args:
        tensors: the tensors to copy, with the same sizes on all ranks, and contiguous on receivers. Each needs its own
            message, so concatenate small ones.
        source: the rank whose copy is authoritative. The default is the first sender.

    Raises:
        CollectiveBroken: a rank was lost, or a block was corrupt twice. The receivers' tensors are then partly
            overwritten.
    """
    source = senders[0] if source is None else source
    if group.rank not in (source, *senders, *receivers):
        return
    if group.rank in receivers and not all(tensor.is_contiguous() for tensor in tensors):
        raise ValueError("only contiguous tensors can be received in place")
    chain = _Chain(group, tensors, source, receivers, delivery)
    sizes = (tensor.nbytes for tensor in tensors)
    wrong = chain.copy(cut_into_blocks(sizes, delivery.round_bytes // len(senders)), senders)
    if wrong and chain.copy(wrong, [source]):
        raise group.break_off(
            "the transfer of the state", f"other bytes arrived than rank {source} sent, twice"
        )


class _Chain:
    """One rank's part in passing blocks from the senders through all receivers."""

    def __init__(
        self,
        group: RankGroup,
        tensors: Sequence[Tensor],
        source: int,
        receivers: Sequence[int],
        delivery: Delivery,
    ) -> None:
        self._group, self._receivers, self._delivery = group, list(receivers), delivery
        self._verifiers = [source, *receivers]
        # A sender's tensor that is not contiguous is copied, so only those in use are kept.
        self._bytes_of = lru_cache(maxsize=2)(lambda index: flat_bytes(tensors[index].detach()))

    def copy(self, blocks: Sequence[Block], senders: Sequence[int]) -> list[Block]:
        """Transfer ``blocks``. On the source and the receivers, return the blocks whose checksums differ."""
        group, delivery = self._group, self._delivery
        line, verifies = group.on(delivery.device), group.rank in self._verifiers
        checksums = torch.zeros(len(blocks), dtype=torch.int64, device=delivery.device)
        previous: Round = []
        staged: dict[Block, Tensor] = {}
        done = 0
        for current in (*plan_rounds(blocks, senders, delivery.round_bytes), []):
            outgoing, incoming = self._outgoing(current, previous), self._incoming(current)
            targets = {block: self._view(block) for block, _ in incoming}
            staged |= {block: _reachable(view, delivery.device) for block, view in targets.items()}
            staged |= {block: self._message(block, staged) for block, _ in outgoing}
            request = line.post(
                [(staged[block], rank) for block, rank in outgoing],
                [(staged[block], rank) for block, rank in incoming],
                _ROUTE,
            )
            for block, _ in previous if verifies else ():  # while the link is busy
                checksums[done].add_(_checksum(self._message(block, staged)))
                done += 1
            request.wait()
            for block, target in targets.items():
                if staged[block] is not target:
                    target.copy_(staged[block])
            delivery.on_progress(sum(block.size_bytes for block, _ in current))
            previous = current
            staged = {block: staged[block] for block, _ in current if block in staged}
        return self._wrong_among(blocks, checksums) if verifies else []

    def _message(self, block: Block, staged: dict[Block, Tensor]) -> Tensor:
        """Return a block on the device that sends it, which also computes its checksum."""
        return staged[block] if block in staged else self._view(block).to(self._delivery.device)

    def _view(self, block: Block) -> Tensor:
        return self._bytes_of(block.tensor)[block.offset : block.offset + block.size_bytes]

    def _outgoing(self, current: Round, previous: Round) -> list[tuple[Block, int]]:
        rank, receivers = self._group.rank, self._receivers
        if rank in receivers[:-1]:
            return [(block, receivers[receivers.index(rank) + 1]) for block, _ in previous]
        return [(block, receivers[0]) for block, sender in current if sender == rank]

    def _incoming(self, current: Round) -> list[tuple[Block, int]]:
        rank, receivers = self._group.rank, self._receivers
        if rank in receivers[1:]:
            return [(block, receivers[receivers.index(rank) - 1]) for block, _ in current]
        return current if rank == receivers[0] else []

    def _wrong_among(self, blocks: Sequence[Block], checksums: Tensor) -> list[Block]:
        """Return the blocks whose checksum on any receiver differs from the source's.

        The comparison uses host memory, because an aborted exchange between GPUs leaves garbage without an error.
        """
        verifiers = self._group.sub(self._verifiers, "checksums")
        checksums = checksums.cpu()
        expected = checksums.clone()
        verifiers.broadcast(expected, 0)
        differs = (checksums != expected).to(torch.uint8)
        verifiers.all_reduce_in_order(differs, "max")
        return [block for block, is_wrong in zip(blocks, differs.tolist(), strict=True) if is_wrong]


def _reachable(target: Tensor, device: torch.device) -> Tensor:
    """Return ``target``, or memory of its size on ``device`` if it is elsewhere."""
    return target if target.device.type == device.type else torch.empty_like(target, device=device)


def _checksum(data: Tensor) -> Tensor:
    """Return a position-weighted sum of the 64-bit words of ``data``, which wraps around identically on any device."""
    table, rest = rows_of_words(data, ROW_BYTES // WORD_BYTES)
    rows = table.sum(dim=1)
    terms = torch.cat([rows, rest.long()]) if len(rest) else rows
    return (terms * torch.arange(1, 2 * len(terms), 2, device=data.device)).sum()
