"""Messages of any size among the ranks of a group, over Gloo.

In a small group, every rank talks to every other, which takes one hop. In a larger one, messages are merged on their way
up a tree of ranks, and the result comes back down. Either way, no rank returns before all have arrived.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import TypeVar

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.runtime.script.inside.restore.replay.collectives.operation import tensor_of
from distroml.runtime.script.inside.restore.replay.collectives.scratch import empty_bytes
from distroml.runtime.training.communication.collectives import TAGS, Group
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

SMALL_GROUP = 8
"""The largest group whose ranks all talk to each other, and the number of ranks that one level of the tree merges."""
FIRST_BYTES = 24 * 1024
"""The limit on the first Gloo message of a value. It fits a typical rank's RNG states."""
_SIZE = struct.Struct("q")

T = TypeVar("T")


def neighbours_in_tree(rank: int, size: int) -> tuple[int | None, list[int]]:
    """Return the parent and the children of ``rank``. A subtree has consecutive ranks, so merging keeps their order."""
    children: list[int] = []
    stride = 1
    while stride < size:
        span = stride * SMALL_GROUP
        if rank % span:
            return rank - rank % span, children
        children += range(rank + stride, min(rank + span, size), stride)
        stride = span
    return None, children


class Peers:
    """The ranks of ``group``, as the senders and receivers of byte strings.

    All make the same calls, one at a time. The calls raise ``CollectiveBroken`` when a rank is gone.
    """

    def __init__(self, group: Group) -> None:
        self.group, self.is_small = group, group.world_size <= SMALL_GROUP
        self._parent, self._children = neighbours_in_tree(group.rank, group.world_size)
        self._hosts: list[bytes] = []

    def hosts(self) -> list[bytes]:
        """Return the host of each rank. The first call is a collective."""
        # Not a cached property, whose lock all instances share until Python 3.12.
        self._hosts = self._hosts or self.gather(self.group.host.encode())
        return self._hosts

    def swap(self, sends: Mapping[int, bytes], sources: Sequence[int]) -> list[bytes]:
        """Send each rank in ``sends`` its value, and return the values of ``sources``. Only those ranks take part.

        A value's size precedes it. Gloo accepts a message that is shorter than its buffer, so nothing is padded.
        """
        firsts = [(empty_bytes(_SIZE.size + FIRST_BYTES), rank) for rank in sources]
        framed = [
            (tensor_of(_SIZE.pack(len(data)) + data[:FIRST_BYTES]), rank)
            for rank, data in sends.items()
        ]
        if framed or firsts:
            self.group.transfer(framed, firsts, TAGS)
        views = [tensor_view(first) for first, _ in firsts]
        sizes = [_SIZE.unpack_from(view)[0] for view in views]
        values = [bytes(view[_SIZE.size :][:size]) for view, size in zip(views, sizes, strict=True)]
        if max([0, *sizes, *map(len, sends.values())]) <= FIRST_BYTES:
            return values
        # The same value often goes to several ranks, and may be large.
        distinct = {id(data): data for data in sends.values()}
        tails = {key: tensor_of(memoryview(data)[FIRST_BYTES:]) for key, data in distinct.items()}
        rests = [empty_bytes(max(0, size - FIRST_BYTES)) for size in sizes]
        self.group.transfer(
            [(tails[id(data)], rank) for rank, data in sends.items()],
            list(zip(rests, sources, strict=True)),
            TAGS,
        )
        return [value + rest.numpy().tobytes() for value, rest in zip(values, rests, strict=True)]

    def gather_directly(self, data: bytes) -> list[bytes]:
        """Return the ``data`` of every rank, from a message between each pair of them."""
        others = [rank for rank in range(self.group.world_size) if rank != self.group.rank]
        rows = self.swap(dict.fromkeys(others, data), others)
        rows.insert(self.group.rank, data)
        return rows

    def gather(self, data: bytes) -> list[bytes]:
        """Return the ``data`` of every rank."""
        if self.is_small:
            return self.gather_directly(data)
        return self.merge([data], list[bytes], lambda parts: [*chain(*parts)])

    def barrier(self) -> None:
        if self.is_small:
            self.gather_directly(b"")
        else:
            self.merge(False, bool, any)

    def merge(
        self,
        own: T,
        kind: type[T],
        merged: Callable[[list[T]], T],
        concluded: Callable[[T], T] = lambda value: value,
    ) -> T:
        """Merge the values of all ranks along the tree, and return the result on each.

        Args:
            merged: merges the values of consecutive ranks, or earlier results of that.
            concluded: turns the merged value of all ranks into the result, on the first rank.
        """
        below = [decode_msgpack(row, type=kind) for row in self.swap({}, self._children)]
        value = merged([own, *below])
        if self._parent is None:
            result = msgspec.msgpack.encode(concluded(value))
        else:
            self.swap({self._parent: msgspec.msgpack.encode(value)}, [])
            (result,) = self.swap({}, [self._parent])
        self.swap(dict.fromkeys(self._children, result), [])
        return decode_msgpack(result, type=kind)
