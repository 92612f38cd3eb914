"""Communication for memory snapshots, over a Gloo group that is separate from the script's groups."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Final, TypeVar

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.runtime.script.memory.plans import Digest, Move, Seat
from distroml.runtime.script.snapshots.timeouts import Watchdog, timed_out
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import SLOWEST_TIMEOUT_S, RankGroup
from distroml.runtime.training.communication.rendezvous import RendezvousStore

PATIENCE: Final = timedelta(seconds=SLOWEST_TIMEOUT_S)
"""The timeout of the sockets. It is very long, because the script's own timeout or the job's hang limit ends a wait."""
SLOWEST_BYTES_PER_S: Final = 50e6
"""The rate that is assumed for copying or sending a snapshot, whose duration does not count toward a timeout."""
MAX_MESSAGES: Final = 256
"""The maximum number of messages in flight."""

T = TypeVar("T")


class _Store(RendezvousStore):
    """A rendezvous store that exchanges addresses through the ``TCPStore`` hosted by rank 0's worker."""

    def __init__(self, seat: Seat, name: str) -> None:
        host, _, port = seat.store.rpartition(":")
        client = c10d.TCPStore(
            host.strip("[]"), int(port), timeout=PATIENCE, wait_for_workers=False
        )
        self._shared = c10d.PrefixStore(f"distroml {name}", client)
        super().__init__(seat.generation, self._shared.set)

    def wait(self, keys: list[str], timeout: timedelta = PATIENCE) -> None:
        names = [self._prefix + key for key in keys]
        self.feed({name: self._shared.get(name) for name in names})


class Peers:
    """A private group of all ranks for exchanging Python values and snapshot blobs.

    All ranks make the same calls in the same order, from one thread at a time. The calls raise ``CollectiveBroken``
    when a rank is lost, or later than the timeout of the script's process groups.
    """

    def __init__(self, seat: Seat, name: str) -> None:
        self._rank = seat.rank
        self._group = RankGroup(seat.generation, seat.rank, len(seat.nodes), seat.host, _unused)
        self._group.store, self._group.patience_s = _Store(seat, name), SLOWEST_TIMEOUT_S
        self.busy_bytes = 0
        """The most bytes that a node may have to copy or send before its ranks come to a call."""
        self.is_dispensable = False
        """Whether the script continues after a timeout. Its shortest timeout then applies, and else its longest."""
        self._watchdog = Watchdog()
        with self._in_time():
            self._group.open()

    def gather(self, value: T) -> list[T]:
        """Return the value of each rank."""
        data = torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)
        with self._in_time():
            sizes = self._group.all_gather(torch.tensor([len(data)], device="cpu"))
            parts = [data.new_empty(size) for size in sizes.view(-1).tolist()]
            self._group.all_gather_parts(parts, data)
        return [pickle.loads(part.numpy().data) for part in parts]

    def move(self, moves: Sequence[Move], view: Callable[[Digest], Tensor]) -> None:
        """Send and receive this rank's part of ``moves``. ``view`` gives the memory of a blob."""
        # Keep the global order, so that no rank waits for a message that its peer has not reached yet.
        own = [move for move in moves if self._rank in (move.source, move.target)]
        for begin in range(0, len(own), MAX_MESSAGES):
            batch = own[begin : begin + MAX_MESSAGES]
            sends = [
                (view(move.digest), move.target) for move in batch if move.source == self._rank
            ]
            receives = [
                (view(move.digest), move.source) for move in batch if move.target == self._rank
            ]
            with self._in_time():
                self._group.transfer(sends, receives)

    def barrier(self) -> None:
        with self._in_time():
            self._group.barrier()

    def abort(self, reason: str) -> None:
        """Make the present and future calls of all ranks raise ``CollectiveBroken``."""
        self._group.abort(reason)

    def _in_time(self) -> AbstractContextManager[None]:
        choose = min if self.is_dispensable else max
        # Without a process group, the ranks would never wait for each other.
        timeout_s = choose(torch_compat.group_timeouts_s(), default=SLOWEST_TIMEOUT_S)
        return self._watchdog.limit(
            timeout_s + self.busy_bytes / SLOWEST_BYTES_PER_S,
            lambda: self.abort(timed_out(timeout_s, "a memory snapshot")),
        )


def _unused(key: str, value: bytes) -> None:
    """Do nothing. This is the publisher of the default store, which ``Peers`` replaces."""
