"""A memory snapshot that references the script's large tensors instead of copying them.

Weights and optimizer state usually do not change until a step's gradients are reduced, so a rank that detects a failure
by then can still copy them. Checksums verify that they are unchanged, because a script can write to them without
advancing torch's version counters. Replicas are identical, so each rank computes only its share of the checksums.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping

import msgspec
import torch
from blake3 import blake3
from torch import Tensor

from distroml.common.decoders import decode_msgpack
from distroml.model.layout.pieces import COMMON
from distroml.runtime.script.inside.elastic.peers import gather
from distroml.runtime.script.inside.elastic.state.snapshot import Snapshot
from distroml.runtime.script.inside.state.capture.digests import DIGEST_BYTES, ROW_WORDS
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.staging import on_host
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.state.values.words import rows_of_words
from distroml.runtime.training.torch_compat import version_of

LARGE_BYTES = 64 * 1024
"""The size below which tensors are cloned on their device, so that a step may change them at any time."""

Key = tuple[int, str]
"""A tensor's key: the index of its piece of sharded state (``COMMON`` if replicated), and its name."""


class LiveSnapshot:
    """A memory snapshot that stays valid only until the script modifies its large tensors.

    Args:
        snapshot: references the script's tensors. The small ones are replaced by clones in place.
        buffers: tensors to clone regardless of size, because a forward pass changes them.
    """

    def __init__(self, snapshot: Snapshot, buffers: Iterable[Tensor]) -> None:
        self.snapshot = snapshot
        self._large: dict[Key, Tensor] = {}
        addresses = {buffer.data_ptr() for buffer in buffers}
        for piece, blob in snapshot.parts.items():
            for name, tensor in blob.tensors.items():
                is_large = tensor.nbytes >= LARGE_BYTES and not tensor.is_inference()
                if is_large and tensor.data_ptr() not in addresses:
                    blob.tensors[name] = self._large[piece, name] = tensor.detach()
                else:
                    blob.tensors[name] = tensor.detach().clone()
        self._versions = list(map(version_of, self._large.values()))
        self._checksums: dict[Key, bytes] = {}

    def record_checksums(self, group: RankGroup) -> None:
        """Record the checksums of all large tensors before the script continues. All ranks must call this together.

        Raises:
            CollectiveBroken: a rank has failed. The snapshot is still usable.
        """
        sizes = {key: tensor.nbytes for key, tensor in self._large.items() if key[0] == COMMON}
        share = _shares(sizes, group.world_size)[group.rank]
        self._checksums = self._compute([*share, *self._large.keys() - sizes.keys()])
        message = msgspec.msgpack.encode({key: self._checksums[key] for key in share})
        try:
            rows = gather(group, "the checksums of the state", message)
        except CollectiveBroken:
            self._checksums = self._compute(list(self._large))
            raise
        for row in rows:
            self._checksums |= decode_msgpack(row, type=dict[Key, bytes])

    def was_written(self) -> bool:
        """Return whether torch's version counters show a write to a large tensor.

        This is cheap, but misses fused optimizers and writes through ``.data``.
        """
        return list(map(version_of, self._large.values())) != self._versions

    def is_intact(self) -> bool:
        """Return whether all large tensors are unchanged, by recomputing their checksums."""
        try:
            return not self.was_written() and self._compute(list(self._large)) == self._checksums
        except RuntimeError:  # the device may have failed or be full, which the script reports
            return False

    def _compute(self, keys: list[Key]) -> dict[Key, bytes]:
        summaries = on_host([_row_sums(self._large[key]) for key in keys])
        checksums = (blake3(tensor_view(sums)).digest(DIGEST_BYTES) for sums in summaries)
        return dict(zip(keys, checksums, strict=True))


def _shares(sizes: Mapping[Key, int], ranks: int) -> list[list[Key]]:
    """Partition the tensors among the ranks so that each gets about the same number of bytes."""
    shares: list[list[Key]] = [[] for _ in range(ranks)]
    loads = [(0, rank) for rank in range(ranks)]
    for key in sorted(sizes, key=lambda key: (-sizes[key], key)):
        load, rank = loads[0]
        shares[rank].append(key)
        heapq.heapreplace(loads, (load + sizes[key], rank))
    return shares


def _row_sums(tensor: Tensor) -> Tensor:
    """Reduce a tensor to a thousandth of its bytes, on its device and in a single pass."""
    table, rest = rows_of_words(flat_bytes(tensor), ROW_WORDS)
    return torch.cat([table.sum(dim=1).view(torch.uint8), rest])
