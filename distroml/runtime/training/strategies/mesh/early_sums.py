"""Sends a mesh's gradients to their holders in buckets, overlapping the step's last backward pass.

Bucket n has the n-th share of the weights of every pipeline position, counted from the last layer, so all links are
used at once. All ranks start the same buckets in the same order, during the last time slot of the pipeline schedule.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from distroml.runtime.training.gradients.reduction_thread import ReductionThread
from distroml.runtime.training.strategies.mesh.split_model import SplitModel, Weight
from distroml.runtime.training.strategies.sharding.sums import Key, Sums
from distroml.runtime.training.strategies.sharding.transport import Read, Shipment

HOST_BUCKET_BYTES = 4 * 1024 * 1024
GPU_BUCKET_BYTES = 64 * 1024 * 1024
"""The size of a GPU bucket per pipeline position."""


def buckets_of(split: SplitModel, names: frozenset[str], *, on_gpu: bool) -> list[frozenset[str]]:
    """Group the parameters with these names, in the order in which their gradients usually become ready."""
    limit_bytes = GPU_BUCKET_BYTES if on_gpu else HOST_BUCKET_BYTES
    filled_bytes: Counter[int] = Counter()
    buckets = defaultdict(set)
    for name, weight in {weight.name: weight for weight in reversed(split.weights)}.items():
        if name in names:
            position = weight.stages[0] % split.mesh.pipeline
            buckets[filled_bytes[position] // limit_bytes].add(name)
            filled_bytes[position] += weight.size_bytes
    return [frozenset(buckets[number]) for number in sorted(buckets)]


@dataclass(frozen=True)
class Bucket:
    """Parameters whose gradients travel together."""

    names: frozenset[str]
    to_owners: Shipment
    to_buddies: Shipment


class EarlySums:
    """Sends one step's gradient buckets to their holders as they become ready.

    It writes only to its own memory, so an interrupted step can simply drop it.

    Args:
        terms: a function that takes parameter names, and returns a reader for this rank's finished gradients of them.
        thread: the thread that runs the exchanges on a CPU. A GPU uses its side stream instead.
    """

    def __init__(
        self,
        buckets: Sequence[Bucket],
        sums: Sums,
        terms: Callable[[frozenset[str]], Read],
        thread: ReductionThread | None,
    ) -> None:
        self._left, self._sums, self._terms, self._thread = list(buckets), sums, terms, thread
        self._results: dict[Key, Tensor] = {}

    def start(self, unfinished: Mapping[Weight, Tensor]) -> None:
        """Start the next buckets, up to the first that has a weight whose gradient is ``unfinished``."""
        waiting = {weight.name for weight in unfinished}
        while self._left and waiting.isdisjoint(self._left[0].names):
            bucket = self._left.pop(0)
            for name in bucket.names:
                for part in self._sums.pieces.parts[name]:
                    self._results[part.piece, name] = torch.empty_like(part.values)
            ship = partial(self._ship, bucket, self._terms(bucket.names))
            if self._thread is None:
                ship()
            else:
                self._thread.submit(ship)

    def _ship(self, bucket: Bucket, read: Read) -> None:
        results = self._results
        with self._sums.counted(bucket.names):
            bucket.to_owners.start(read, lambda key: results[key[1], key[0].name])
            bucket.to_buddies.start(lambda key, _: results[key], results.__getitem__)

    def wait(self) -> None:
        """Wait for the buckets that were started. On a GPU only the current stream waits, not the host.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        transport = self._sums.transport
        if self._thread is not None:
            with transport.group.waiting():
                self._thread.drain()
            if self._thread.failure is not None:
                raise self._thread.failure
        transport.side.join()

    def discard(self) -> None:
        """Free the sums, which the thread would keep until its next bucket."""
        self._results.clear()

    def assign(self) -> None:
        """Set the finished sums as the gradients of this rank's parameter shards."""
        while self._results:
            (piece, name), gradient = self._results.popitem()
            self._sums.pieces.held[piece][name].grad = gradient
