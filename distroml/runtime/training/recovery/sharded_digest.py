"""Computes the digest of a sharded state, with the same result as for the unsharded state.

The digest is one SHA-256 over all tensors in order. The ranks pass on the hash's internal state, about a hundred bytes,
and each hashes its own rows in turn.
"""

from __future__ import annotations

import hashlib
from collections import ChainMap, Counter, defaultdict
from collections.abc import Mapping, Sequence

import msgspec
import torch
from blake3 import blake3
from msgspec import Struct
from torch import Tensor

from distroml.common.decoders import JsonDecoder
from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region, check_cover
from distroml.runtime.checkpoint.format.shard_file import TensorBytes, size_of
from distroml.runtime.checkpoint.format.whole_tensors import whole_name
from distroml.runtime.training.checkpointing import portable_sha256
from distroml.runtime.training.checkpointing.digest import feed, hashed_names, heading
from distroml.runtime.training.checkpointing.stored_pieces import stored_pieces
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import (
    as_tensor,
    dtype_name,
    dtype_of,
    tensor_view,
)

GATHERED_BYTES = 256 * 1024
"""The size up to which gathering a tensor on one rank is faster than passing the hash around."""
MEETING_BYTES = 4 * 1024**3
"""The bytes hashed between barriers, which keep ranks from timing out while they wait for their turn."""


class _Part(Struct, frozen=True):
    """The region of a tensor that one rank holds."""

    rank: int
    stored_name: str
    dtype: str
    region: Region

    @property
    def size_bytes(self) -> int:
        return size_of(self.dtype, self.region.sizes)


_parts_decoder = JsonDecoder(list[_Part])


def gathered_digest(group: RankGroup, common: StateBlob, pieces: Sequence[StateBlob]) -> str:
    """Return the ``state_digest`` of a sharded state. All ranks must call this together.

    A rank whose copy of a replicated tensor has drifted gets a different digest.

    Args:
        pieces: the pieces that this rank owns.

    Raises:
        CollectiveBroken: another rank was lost.
        DistroMLError: the pieces of all ranks do not add up to whole tensors.
    """
    own = stored_pieces(pieces)
    listed = _parts_of_all(group, own)
    parts = _by_tensor(listed)
    digest = _hash_in_turns(group, common.tensors, parts, own.tensors)
    holders = Counter(part.stored_name for part in listed)
    copies = {name: tensor for name, tensor in common.tensors.items() if name not in parts}
    copies |= {name: tensor for name, tensor in own.tensors.items() if holders[name] > 1}
    return _unless_drifted(group, digest, copies)


class _TravelingHash:
    """A SHA-256 computation that moves between ranks, starting on rank 0.

    It stays on rank 0 unless all ranks can save and restore its state.
    """

    def __init__(self, group: RankGroup) -> None:
        self._group, self._holder = group, 0
        self.can_move = all(gather_values(group, portable_sha256.is_available(), bool))
        self.sha256 = portable_sha256.PortableSha256() if self.can_move else hashlib.sha256()

    def move_to(self, rank: int) -> None:
        """Send the hash's state to ``rank``. All ranks call this, but only the sender and receiver wait."""
        group, holder, self._holder = self._group, self._holder, rank
        if holder == rank or group.rank not in (holder, rank):
            return
        assert isinstance(self.sha256, portable_sha256.PortableSha256)
        state = bytearray(self.sha256.save())
        message = torch.frombuffer(state, dtype=torch.uint8)
        if group.rank == holder:
            group.send(message, rank)
        else:
            group.recv(message, holder)
            self.sha256.restore(bytes(state))


def _hash_in_turns(
    group: RankGroup,
    common: Mapping[str, Tensor],
    parts: Mapping[str, Sequence[_Part]],
    own: Mapping[str, Tensor],
) -> str:
    """Hash all tensors in order across the ranks. Return the digest on rank 0, and an empty string elsewhere.

    The replicated tensors in ``common`` are read only on rank 0.
    """
    traveling, unmet_bytes = _TravelingHash(group), 0
    update = traveling.sha256.update
    for name in hashed_names({*common, *parts} if group.rank == 0 else parts):
        if name not in parts:
            update(heading(name, dtype_name(common[name].dtype), common[name].shape))
            feed(update, common[name])
            continue
        tensor_parts = sorted(parts[name], key=lambda part: part.region.offsets)
        if group.rank == 0:
            update(heading(name, tensor_parts[0].dtype, tensor_parts[0].region.shape))
        _hash_parts(group, traveling, tensor_parts, own)
        unmet_bytes += sum(part.size_bytes for part in tensor_parts)
        if unmet_bytes >= MEETING_BYTES:
            group.barrier()
            unmet_bytes = 0
    return traveling.sha256.hexdigest() if group.rank == 0 else ""


def _hash_parts(
    group: RankGroup, traveling: _TravelingHash, parts: Sequence[_Part], own: Mapping[str, Tensor]
) -> None:
    """Add the bytes of one sharded tensor to the hash, which starts and ends on rank 0.

    For a large tensor that is sharded by rows, the hash moves to each holder if it can. Otherwise rank 0 gathers the
    tensor.
    """
    # Copied from a GPU before this rank's turn, while others hash.
    local = {
        part: own[part.stored_name].detach().cpu() for part in parts if part.rank == group.rank
    }
    are_rows = all(part.region.cut_dimensions in ([], [0]) for part in parts)
    if traveling.can_move and are_rows and sum(part.size_bytes for part in parts) > GATHERED_BYTES:
        for part in parts:
            traveling.move_to(part.rank)
            if part in local:
                feed(traveling.sha256.update, local[part])
        traveling.move_to(0)
    elif group.rank == 0:
        feed(traveling.sha256.update, _gather_on_first(group, parts, local))
    else:
        group.transfer(sends=[(tensor.contiguous(), 0) for tensor in local.values()])


def _gather_on_first(
    group: RankGroup, parts: Sequence[_Part], own: Mapping[_Part, Tensor]
) -> Tensor:
    """Receive ``parts`` and assemble them into the whole tensor. Only rank 0 calls this."""
    whole = torch.empty(parts[0].region.shape, dtype=dtype_of(parts[0].dtype))
    received = {part: whole.new_empty(part.region.sizes) for part in parts if part.rank > 0}
    group.transfer(receives=[(values, part.rank) for part, values in received.items()])
    for part in parts:
        whole[part.region.index].copy_(received[part] if part.rank else own[part])
    return whole


def _unless_drifted(group: RankGroup, digest: str, tensors: Mapping[str, Tensor]) -> str:
    """Return rank 0's digest, or a different digest if this rank's replicated ``tensors`` have drifted.

    Each tensor is compared with the copy of the first rank that has it.
    """
    own = {
        name: _short_hash(tensors[name]) for name in hashed_names(tensors) if tensors[name].numel()
    }
    digests, hashes = zip(
        *gather_values(group, (digest, own), tuple[str, dict[str, str]]), strict=True
    )
    first = ChainMap(*hashes)
    if drifted := [
        (name, short_hash) for name, short_hash in own.items() if first[name] != short_hash
    ]:
        return hashlib.sha256(repr((digests[0], drifted)).encode()).hexdigest()
    return str(digests[0])


def _short_hash(tensor: Tensor) -> str:
    digest = blake3()
    feed(digest.update, tensor)
    return digest.hexdigest(8)


def _parts_of_all(group: RankGroup, own: StateBlob) -> list[_Part]:
    """Exchange the regions that the ranks have, and return them in rank order."""
    encoded = msgspec.json.encode(
        [
            _Part(
                group.rank,
                name,
                dtype_name(tensor.dtype),
                own.regions.get(name) or Region.whole(tensor.shape),
            )
            for name, tensor in own.tensors.items()
        ]
    )
    sizes = group.all_gather(torch.tensor(len(encoded) + 1)).tolist()
    by_rank = _parts_decoder.decode_lines(_gather_bytes(group, [encoded, b"\n"], sizes))
    return [part for listed in by_rank for part in listed]


def _by_tensor(listed: Sequence[_Part]) -> dict[str, list[_Part]]:
    """Return the regions of each tensor, each with the first rank that has it."""
    first: dict[str, _Part] = {}
    for part in listed:
        first.setdefault(part.stored_name, part)
    parts: dict[str, list[_Part]] = defaultdict(list)
    for part in first.values():
        parts[whole_name(part.stored_name, part.region)].append(part)
    try:
        for name, tensor_parts in parts.items():
            check_cover(name, [part.region for part in tensor_parts])
    except ValueError as error:
        raise DistroMLError(f"The pieces of the state do not fit together: {error}.") from None
    return parts


def _gather_bytes(
    group: RankGroup, own: Sequence[bytes | memoryview], sizes: list[int]
) -> memoryview:
    """Gather and concatenate the bytes of all ranks, where rank ``r`` contributes ``sizes[r]`` bytes."""
    data = bytearray().join(own)
    if group.world_size == 1 or not any(sizes):
        return memoryview(data)
    sent = as_tensor(TensorBytes("", "U8", (len(data),), memoryview(data)))
    if max(sizes) == sum(sizes):  # one rank has it all, and need not copy it for each of the others
        joined = sent if data else torch.empty(sum(sizes), dtype=torch.uint8)
        group.broadcast(joined, sizes.index(sum(sizes)))
    else:
        joined = torch.empty(sum(sizes), dtype=torch.uint8)
        group.all_to_all(joined, sent.repeat(len(sizes)), sizes, [len(data)] * len(sizes))
    return tensor_view(joined)
