"""``Mailbox``: sends nested values between ranks. Sends never block, and messages can be received in any order.

A message to the same rank is serialized like any other, so a stage computes the same result wherever its neighbors run.

Floating-point GPU tensors can be sent directly between GPUs. NCCL has no tags, and an unmatched message blocks all
later ones. So only their metadata is sent immediately. The data follows in ``deliver``, which both ranks call at the
same point in their sequence of exchanges.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import MsgpackDecoder
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.strategies.mesh.pipeline.packing import Outline, Packed, pack, unpack
from distroml.runtime.training.strategies.mesh.pipeline.receiver import Receiver, Wait
from distroml.runtime.training.strategies.sharding.side_stream import SideStream, Ticket

Subject = tuple[str | int, ...]
_HEADER = MsgpackDecoder(tuple[Subject, Outline])
_END_OF_SERIES: Subject = ("end of series",)


class Mailbox:
    """Sends and receives one rank's messages by subject. Blocking calls raise ``CollectiveBroken`` if a rank is lost.

    Args:
        device: the destination of tensors that were on the sender's accelerator.
        side: the stream on which those tensors are transferred.
    """

    def __init__(self, group: RankGroup, device: torch.device, side: SideStream) -> None:
        self.rank = group.rank
        self.waited_s = 0.0
        self._group = group.sub(range(group.world_size), channel="mailbox")
        self._world, self._device, self._side = group, device, side
        self._gpu = None if device.type == "cpu" else device
        self._arrived: dict[Subject, Packed] = {}
        self._outgoing: list[tuple[Tensor, int]] = []
        self._incoming: list[tuple[Tensor, int]] = []
        """The bytes on GPUs that the next ``deliver`` carries, each with the rank at the other end."""
        self._announced: list[Subject] = []
        """The subjects of the messages whose GPU data the next ``deliver`` receives."""
        self._tickets: dict[Subject, Ticket] = {}
        """The side-stream handles of the messages whose GPU data may still be arriving."""
        self._under_way: list[tuple[float, Callable[[], object]]] = []
        self._receivers: dict[int, Receiver[tuple[Subject, Packed]]] = {}

    def receive_ahead(self, neighbours: Iterable[int]) -> None:
        """Receive the messages of ``neighbours`` in background threads until ``finish``.

        Those ranks must do the same for this one. Use this only on CPUs.
        """
        for rank in neighbours:
            if rank not in self._receivers:
                self._receivers[rank] = Receiver(self._world, partial(_receive, self._group, rank))
            self._receivers[rank].open()

    def send(self, subject: Subject, value: Any, to: Iterable[int], due: float = math.inf) -> None:
        """Send a copy of ``value`` to each rank in ``to``, without blocking. Each of them must receive it.

        Args:
            due: the time slot of the pipeline schedule by which they will have received it; see ``flush``.
        """
        self._send(subject, pack(value), to, due)

    def hand_over(
        self, subject: Subject, value: Any, to: Iterable[int], due: float = math.inf
    ) -> None:
        """Send ``value``, moving floating-point GPU tensors directly. It can be taken after the next ``deliver``."""
        self._send(subject, pack(value, self._gpu), to, due)

    def deliver(self, turn: int, routes: Collection[tuple[int, int]]) -> None:
        """Start the GPU transfers that ``hand_over`` has queued.

        Args:
            turn: the current time slot of the pipeline schedule. All GPU ranks call this for the same slots, in order.
            routes: the (sender, receiver) pairs that may have a message. Both ranks of a pair must list it.
        """
        rank = self.rank
        receivers = [to for source, to in routes if source == rank != to]
        self.send(("end of turn", turn, rank), None, receivers, turn)
        for source in sorted({source for source, to in routes if to == rank != source}):
            self.take(("end of turn", turn, source), source)  # all its headers come before
        outgoing, incoming, announced = self._outgoing, self._incoming, self._announced
        self._outgoing, self._incoming, self._announced = [], [], []
        if outgoing or incoming:
            ticket = self._side.start(
                partial(self._world.on(self._device).enqueue, outgoing, incoming)
            )
            self._tickets |= dict.fromkeys(announced, ticket)
            self._under_way.append((turn, partial(self._side.join, ticket)))

    def _send(self, subject: Subject, packed: Packed, to: Iterable[int], due: float) -> None:
        outline, data, on_gpu = packed
        header = bytearray(msgspec.msgpack.encode((subject, outline)))
        sizes = torch.tensor([len(header), len(data)])
        parts = sizes, torch.frombuffer(header, dtype=torch.uint8), data
        for rank in set(to):
            if rank == self.rank:
                self._arrived[subject] = packed
            else:
                sent = [self._group.send_async(part, rank) for part in parts if len(part)]
                self._under_way += [(due, request.wait) for request in sent]
                if on_gpu is not None:
                    self._outgoing.append((on_gpu, rank))

    def take(self, subject: Subject, source: int) -> Any:
        """Wait for the message ``subject`` from rank ``source``, remove it from the mailbox, and return its value."""
        value = self.read(subject, source)
        del self._arrived[subject]
        return value

    def read(self, subject: Subject, source: int) -> Any:
        """Wait for a message, and return a new copy of its value without removing it."""
        began_s = time.monotonic()
        while subject not in self._arrived:
            self._read_next(source)
        self.waited_s += time.monotonic() - began_s
        if subject in self._tickets:
            self._side.join(self._tickets.pop(subject))
        return unpack(self._arrived[subject], self._device)

    def _read_next(self, source: int) -> None:
        if (receiver := self._receivers.get(source)) and receiver.is_open:
            message = receiver.next()
        else:
            message = _receive(self._group, source, lambda request: request.wait())
        if message is not None:
            about, (outline, data, _) = message
            self._arrived[about] = Packed(outline, data, self._expect(about, outline, source))

    def _expect(self, subject: Subject, outline: Outline, source: int) -> Tensor | None:
        """Allocate and register the buffer for a message's GPU data, if it has any."""
        if not outline.gpu_bytes:
            return None
        memory = torch.empty(outline.gpu_bytes, dtype=torch.uint8, device=self._device)
        self._incoming.append((memory, source))
        self._announced.append(subject)
        return memory

    def flush(self, turn: float) -> None:
        """Wait until the messages due by schedule slot ``turn`` have been received, and free their memory."""
        began_s = time.monotonic()
        for due, wait in self._under_way:
            if due <= turn:
                wait()
        self.waited_s += time.monotonic() - began_s
        self._under_way = [entry for entry in self._under_way if entry[0] > turn]

    def finish(self) -> None:
        """Wait until all messages have been received, and discard those that were only read."""
        began_s = time.monotonic()
        if neighbours := [rank for rank, receiver in self._receivers.items() if receiver.is_open]:
            self.send(_END_OF_SERIES, None, neighbours)
        for rank in neighbours:
            while self._receivers[rank].is_open:
                self._read_next(rank)
        self.waited_s += time.monotonic() - began_s
        self.flush(math.inf)
        self._arrived.clear()


def _receive(group: Group, source: int, wait: Wait) -> tuple[Subject, Packed] | None:
    """Receive the next message from ``source`` without its GPU data, or return None once the sender has finished."""
    sizes = torch.empty(2, dtype=torch.int64)
    wait(group.recv_async(sizes, source))
    header, data = (torch.empty(size, dtype=torch.uint8) for size in sizes.tolist())
    for request in [group.recv_async(part, source) for part in (header, data) if len(part)]:
        wait(request)
    about, outline = _HEADER.decode(header.numpy().data)
    return None if about == _END_OF_SERIES else (about, Packed(outline, data))
