"""``Mailbox``: values of any shape between ranks. Sending never waits, and messages can be taken in any order.

A message to oneself is packed like any other, so a stage computes the same wherever its neighbours are.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
import torch
from torch import Tensor

from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.strategies.mesh.pipeline.packing import Outline, pack, unpack

Subject = tuple[str | int, ...]
_HEADER = msgspec.msgpack.Decoder(tuple[Subject, Outline])


class Mailbox:
    """The messages of one rank. Whatever waits raises ``CollectiveBroken`` when a rank is gone.

    Args:
        device: where tensors go that were on the sender's accelerator.
    """

    def __init__(self, group: Group, device: torch.device) -> None:
        self.rank = group.rank
        self.waited_s = 0.0
        self._group = group.sub(range(group.world_size), channel="mailbox")
        self._device = device
        self._arrived: dict[Subject, tuple[Outline, Tensor]] = {}
        self._under_way: list[tuple[float, Callable[[], object]]] = []

    def send(self, subject: Subject, value: Any, to: Iterable[int], due: float = math.inf) -> None:
        """Send a copy of ``value`` to each of these ranks, which must take it.

        Args:
            due: the turn by which they will have; see ``flush``.
        """
        outline, data = pack(value)
        header = bytearray(msgspec.msgpack.encode((subject, outline)))
        sizes = torch.tensor([len(header), len(data)])
        parts = sizes, torch.frombuffer(header, dtype=torch.uint8), data
        for rank in set(to):
            if rank == self.rank:
                self._arrived[subject] = outline, data
            else:
                sent = [self._group.send_async(part, rank) for part in parts if len(part)]
                self._under_way += [(due, one.wait) for one in sent]

    def take(self, subject: Subject, source: int) -> Any:
        """Wait for a message, and remove it."""
        value = self.read(subject, source)
        del self._arrived[subject]
        return value

    def read(self, subject: Subject, source: int) -> Any:
        """Wait for a message; each call gives a new copy."""
        began_s = time.monotonic()
        while subject not in self._arrived:
            sizes = torch.empty(2, dtype=torch.int64)
            self._group.recv(sizes, source)
            header, data = (torch.empty(size, dtype=torch.uint8) for size in sizes.tolist())
            self._group.transfer([], [(part, source) for part in (header, data) if len(part)])
            about, outline = _HEADER.decode(header.numpy().data)
            self._arrived[about] = outline, data
        self.waited_s += time.monotonic() - began_s
        return unpack(*self._arrived[subject], self._device)

    def flush(self, turn: float) -> None:
        """Wait until the messages that were due by ``turn`` have been received, and free their memory."""
        for due, wait in self._under_way:
            if due <= turn:
                wait()
        self._under_way = [one for one in self._under_way if one[0] > turn]

    def finish(self) -> None:
        """Wait until all messages have been received, and discard those that were only read."""
        self.flush(math.inf)
        self._arrived.clear()
