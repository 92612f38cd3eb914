"""Sends pieces between any pairs of ranks at once, in rounds of bounded size."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor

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
    """Carry out ``moves``, the same on all ranks, and return the pieces that came to this one.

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
    """A small value of each rank, in rank order."""
    return exchange_values(group, [mine] * group.world_size, kind)


def gather_if_short(group: RankGroup, mine: _T, kind: type[_T], room_bytes: int) -> list[_T] | None:
    """``gather_values`` in one exchange, which on one host needs no Gloo; None on all ranks if one value needs more room."""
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
    parts = [one[_SIZE_BYTES:][: int.from_bytes(one[:_SIZE_BYTES])] for one in rows]
    return [msgspec.msgpack.decode(one, type=kind) for one in parts] if all(parts) else None


def gather_short(group: RankGroup, mine: _T, kind: type[_T], room_bytes: int = 64) -> list[_T]:
    """``gather_values`` for values that usually fit into so many bytes."""
    return gather_if_short(group, mine, kind, room_bytes) or gather_values(group, mine, kind)


def exchange_values(group: RankGroup, to_each: Sequence[Any], kind: type[_T]) -> list[_T]:
    """Send each rank a small value, and return what each has sent to this one."""
    if group.world_size == 1:
        return list(to_each)
    encoded = [msgspec.msgpack.encode(one) for one in to_each]
    sent, ones = [len(one) for one in encoded], [1] * group.world_size
    sizes = torch.empty(group.world_size, dtype=torch.int64)
    group.all_to_all(sizes, torch.tensor(sent), ones, ones)
    received = sizes.tolist()
    came = torch.empty(sum(received), dtype=torch.uint8)
    data = torch.frombuffer(bytearray().join(encoded), dtype=torch.uint8)
    group.all_to_all(came, data, received, sent)
    return [msgspec.msgpack.decode(bytes(one.numpy()), type=kind) for one in came.split(received)]


def _exchange_tensors(
    group: RankGroup,
    delivery: Delivery,
    outgoing: Sequence[Sequence[Tensor]],
    incoming: Sequence[Sequence[Tensor]],
) -> None:
    """Fill the ``incoming`` tensors from each rank with its ``outgoing`` ones for this rank."""
    partners = max(1, *(sum(map(bool, side)) for side in (outgoing, incoming)))
    longest_bytes = max(sum(tensor.nbytes for tensor in one) for one in outgoing)
    partners, longest_bytes = (
        group.all_gather(torch.tensor([partners, longest_bytes])).amax(dim=0).tolist()
    )
    share_bytes = max(1, ROUND_BYTES // partners)
    sending = [in_rounds(one, share_bytes) for one in outgoing]
    receiving = [in_rounds(one, share_bytes) for one in incoming]
    out, into = (
        staging_buffer([tensor for one in side for tensor in one], share_bytes * partners)
        for side in (outgoing, incoming)
    )
    for _ in range(-(-longest_bytes // share_bytes)):
        parts, sent = _next_round(sending)
        targets, received = _next_round(receiving)
        flat = into[: sum(received)]
        group.duplex.all_to_all(flat, joined(parts, out), received, sent)
        delivery.on_progress(sum(sent) + sum(received))
        if targets:
            torch_compat.foreach_copy(targets, flat.split([len(one) for one in targets]))


def _next_round(by_rank: Sequence[Iterator[list[Tensor]]]) -> tuple[list[Tensor], list[int]]:
    """The bytes of the next round in rank order, and how many they are for each rank."""
    rounds = [next(one, []) for one in by_rank]
    return [part for one in rounds for part in one], [sum(map(len, one)) for one in rounds]
