"""Exchanges pieces of state and small serializable values between ranks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import decode_msgpack
from distroml.model.layout.versions import Move
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.recovery.device_transfer import THROUGH_THE_HOST, Delivery, exchange
from distroml.runtime.training.recovery.rounds import in_rounds, joined, staging_buffer
from distroml.runtime.training.recovery.state_transfer import ROUND_BYTES, allocate, pack
from distroml.runtime.training.state.train_state import StateBlob

_T = TypeVar("_T")
_SIZE_BYTES = 4


def send_pieces(
    group: RankGroup,
    moves: Sequence[Move],
    own: Mapping[int, StateBlob],
    delivery: Delivery = THROUGH_THE_HOST,
) -> dict[int, StateBlob]:
    """Transfer pieces as ``moves`` specifies, and return those received. All ranks pass the same moves.

    Raises:
        CollectiveBroken: a rank is gone; nothing has changed.
    """
    if not moves:
        return {}
    ranks = range(group.world_size)
    leaving = [move for move in moves if move.source == group.rank]
    parcels = {
        piece: pack(own[piece], 0, device=delivery.device, is_on_host=delivery.is_on_host)
        for piece in {move.piece for move in leaving}
    }
    headers: list[dict[int, bytes]] = [{} for _ in ranks]
    outgoing: list[list[Tensor]] = [[] for _ in ranks]
    streamed_out: list[list[Tensor]] = [[] for _ in ranks]
    for piece, _, target in leaving:
        headers[target][piece] = parcels[piece].header
        outgoing[target] += parcels[piece].tensors
        streamed_out[target] += parcels[piece].streamed
    arrived: dict[int, StateBlob] = {}
    incoming: list[list[Tensor]] = [[] for _ in ranks]
    streamed_in: list[list[Tensor]] = [[] for _ in ranks]
    for source, described in enumerate(exchange_values(group, headers, dict[int, bytes])):
        for piece, header in described.items():
            landing = allocate(header, delivery.target)
            arrived[piece] = landing.arrived.blob
            incoming[source] += landing.tensors
            streamed_in[source] += landing.streamed
    _exchange_tensors(group, delivery, outgoing, incoming)
    if delivery.device != CPU:
        exchange(group, delivery, streamed_out, streamed_in)
    return arrived


def gather_values(group: RankGroup, mine: _T, kind: type[_T]) -> list[_T]:
    """Gather a small serializable value from each rank, in rank order. ``kind`` is the type to decode it as."""
    return exchange_values(group, [mine] * group.world_size, kind)


def gather_if_short(group: RankGroup, mine: _T, kind: type[_T], room_bytes: int) -> list[_T] | None:
    """Gather values in a single exchange, or return None on all ranks if any exceeds ``room_bytes``.

    On a single host the exchange does not need Gloo.
    """
    if group.world_size == 1:
        return [mine]
    encoded = msgspec.msgpack.encode(mine)
    fitting = encoded if len(encoded) <= room_bytes else b""
    row = len(fitting).to_bytes(_SIZE_BYTES) + fitting.ljust(room_bytes)
    copies = torch.frombuffer(bytearray(row * group.world_size), dtype=torch.uint8)
    gathered = torch.empty_like(copies)
    HostLine.of(group).all_gather_into(gathered, copies)
    data = memoryview(gathered.numpy())
    rows = (data[at : at + len(row)] for at in range(0, len(data), len(row)))
    parts = [padded[_SIZE_BYTES:][: int.from_bytes(padded[:_SIZE_BYTES])] for padded in rows]
    return [decode_msgpack(part, type=kind) for part in parts] if all(parts) else None


def gather_short(group: RankGroup, mine: _T, kind: type[_T], room_bytes: int = 64) -> list[_T]:
    """Gather a value from each rank, with a fast path for values that fit into ``room_bytes``."""
    return gather_if_short(group, mine, kind, room_bytes) or gather_values(group, mine, kind)


def exchange_values(group: RankGroup, to_each: Sequence[Any], kind: type[_T]) -> list[_T]:
    """Send each rank a small value, and return what each has sent to this one."""
    if group.world_size == 1:
        return list(to_each)
    encoded = [msgspec.msgpack.encode(value) for value in to_each]
    sent, ones = [len(part) for part in encoded], [1] * group.world_size
    sizes = torch.empty(group.world_size, dtype=torch.int64)
    group.all_to_all(sizes, torch.tensor(sent), ones, ones)
    received = sizes.tolist()
    incoming = torch.empty(sum(received), dtype=torch.uint8)
    data = torch.frombuffer(bytearray().join(encoded), dtype=torch.uint8)
    group.all_to_all(incoming, data, received, sent)
    return [decode_msgpack(bytes(part.numpy()), type=kind) for part in incoming.split(received)]


def _exchange_tensors(
    group: RankGroup,
    delivery: Delivery,
    outgoing: Sequence[Sequence[Tensor]],
    incoming: Sequence[Sequence[Tensor]],
) -> None:
    """Send ``outgoing[r]`` to each rank ``r`` and receive into ``incoming[r]``, through host memory."""
    partners = max(1, *(sum(map(bool, side)) for side in (outgoing, incoming)))
    longest_bytes = max(sum(tensor.nbytes for tensor in tensors) for tensors in outgoing)
    partners, longest_bytes = (
        group.all_gather(torch.tensor([partners, longest_bytes])).amax(dim=0).tolist()
    )
    share_bytes = max(1, ROUND_BYTES // partners)
    sending = [in_rounds(tensors, share_bytes) for tensors in outgoing]
    receiving = [in_rounds(tensors, share_bytes) for tensors in incoming]
    out, into = (
        staging_buffer([tensor for tensors in side for tensor in tensors], share_bytes * partners)
        for side in (outgoing, incoming)
    )
    for _ in range(-(-longest_bytes // share_bytes)):
        parts, sent = _next_round(sending)
        targets, received = _next_round(receiving)
        flat = into[: sum(received)]
        group.duplex.all_to_all(flat, joined(parts, out), received, sent)
        delivery.on_progress(sum(sent) + sum(received))
        if targets:
            torch_compat.foreach_copy(targets, flat.split([len(target) for target in targets]))


def _next_round(by_rank: Sequence[Iterator[list[Tensor]]]) -> tuple[list[Tensor], list[int]]:
    """Return the byte views of the next round in rank order, and the number of bytes for each rank."""
    rounds = [next(remaining, []) for remaining in by_rank]
    return [part for parts in rounds for part in parts], [sum(map(len, parts)) for parts in rounds]
