"""Collectives and messages for memory snapshots. Collectives follow a tree, so a rank has few connections."""

from __future__ import annotations

import contextlib
import os
import pickle
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import Any, Final, Protocol, TypeVar

import torch.distributed as c10d

from distroml.runtime.accelerators.interfaces import addresses_by_interface
from distroml.runtime.script.inside.groups.timeouts import Watchdog, timed_out
from distroml.runtime.script.inside.restore.rollback.network.interfaces import named_interfaces
from distroml.runtime.script.inside.restore.rollback.network.links import Card, Links
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import SLOWEST_TIMEOUT_S
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.security.trust import is_loopback

PATIENCE: Final = timedelta(seconds=SLOWEST_TIMEOUT_S)
"""The timeout of the store. It is very long, because the script's own timeout or the job's hang limit ends a wait."""
SLOWEST_BYTES_PER_S: Final = 50e6
"""The rate that is assumed for copying or sending a snapshot, whose duration does not count toward a timeout."""
CHILDREN: Final = 8
"""The number of children of a rank in a tree."""
MAX_POLL_S: Final = 0.1
_SIZE_BYTES: Final = 8

T = TypeVar("T")
R = TypeVar("R")


class Meeting(Protocol):
    """Ranks that are connected by other means than torch's store and process groups."""

    def cards(self, links: Links) -> dict[int, Card]:
        """Return the cards of all ranks."""

    def timeouts_s(self) -> list[float]:
        """Return the timeouts that the script has given its process groups."""


class Network:
    """A rank's links to the others, and the time limit of its waits. All ranks create it together."""

    def __init__(self, rank_info: RankInfo, meeting: Meeting | None = None) -> None:
        self.rank, self.ranks = rank_info.rank, range(len(rank_info.nodes))
        self.team = [
            rank for rank in self.ranks if rank_info.nodes[rank] == rank_info.nodes[rank_info.rank]
        ]
        """The ranks of this node."""
        self.busy_bytes = 0
        """The most bytes that a node may have to copy or send before its ranks come to a call."""
        self.is_dispensable = False
        """Whether the script continues after a timeout. Its shortest timeout then applies, and else its longest."""
        self._watchdog, self.has_timed_out = Watchdog(), False
        hosts = (
            _hosts(rank_info.host, self.team.index(rank_info.rank)) if len(self.ranks) > 1 else []
        )
        self.links = Links(rank_info.rank, hosts)
        self._meeting = meeting
        if meeting is not None:
            self.links.cards = meeting.cards(self.links)
        elif hosts:
            self._meet(rank_info)

    def in_time(self) -> AbstractContextManager[None]:
        """Abort the links if the block outlasts the timeout of the script's process groups."""
        choose = min if self.is_dispensable else max
        given_s = self._meeting.timeouts_s() if self._meeting else torch_compat.group_timeouts_s()
        # Without a process group, the ranks would never wait for each other.
        timeout_s = choose(given_s, default=SLOWEST_TIMEOUT_S)

        def expire() -> None:
            self.has_timed_out = True
            self.links.abort(timed_out(timeout_s, "a memory snapshot"))

        return self._watchdog.limit(timeout_s + self.busy_bytes / SLOWEST_BYTES_PER_S, expire)

    def _meet(self, rank_info: RankInfo) -> None:
        """Find the parent through the store of rank 0's worker, and then all other ranks through the tree."""
        peers, links = Peers(self), self.links
        host, _, port = rank_info.store.rpartition(":")
        own, parents = (
            f"distroml snapshots/{rank_info.generation}/{rank}"
            for rank in (self.rank, peers.parent)
        )
        try:
            store = c10d.TCPStore(
                host.strip("[]"), int(port), timeout=PATIENCE, wait_for_workers=False
            )
            if peers.children:
                store.set(own, pickle.dumps(links.card))
            if peers.parent is not None:
                with self.in_time():
                    pause_s = MAX_POLL_S / 32
                    while not store.check([parents]):  # nothing could interrupt its ``wait``
                        links.check()
                        time.sleep(pause_s := min(2 * pause_s, MAX_POLL_S))
                links.cards[peers.parent] = pickle.loads(store.get(parents))
            links.cards = peers.agree({self.rank: links.card}, union)
            if peers.children:
                store.delete_key(own)  # the job's command may run another script after this one
        except c10d.DistError as error:
            raise CollectiveBroken(
                f"the ranks cannot meet for memory snapshots: {error}"
            ) from error


class Peers:
    """A group of ranks that exchange Python values and blobs over one channel.

    All its ranks make the same calls in the same order, and only one thread at a time uses a channel. The calls raise
    ``CollectiveBroken`` when a rank is lost, or later than the timeout of the script's process groups.

    Args:
        ranks: the members in ascending order; by default all ranks.
    """

    def __init__(
        self, network: Network, channel: str = "snapshots", ranks: Sequence[int] | None = None
    ) -> None:
        self._network, self._channel = network, channel
        self.rank, self.ranks = network.rank, ranks or network.ranks
        index = self.ranks.index(self.rank)
        self.parent = self.ranks[(index - 1) // CHILDREN] if index else None
        self.children = self.ranks[CHILDREN * index + 1 : CHILDREN * (index + 1) + 1]

    @property
    def team(self) -> Peers:
        """The group of this node's ranks, on the same channel."""
        return Peers(self._network, self._channel, self._network.team)

    def agree(self, value: T, combine: Callable[[list[T]], T]) -> T:
        """Return the combination of all ranks' values. ``combine`` also gets its own results, the lowest rank's first."""
        with self._network.in_time():
            value = combine([value, *map(self._receive, self.children)])
            if self.parent is not None:
                self._send(self.parent, value)
                value = self._receive(self.parent)
            for child in self.children:
                self._send(child, value)
        return value

    def ask(self, value: T, decide: Callable[[list[T]], Sequence[R]]) -> R:
        """Have the first rank alone turn all ranks' values into an answer for each, and return this rank's."""
        with self._network.in_time():
            below = {child: self._receive(child) for child in self.children}
            values = union([{self.rank: value}, *below.values()])
            if self.parent is None:
                decided = decide([values[rank] for rank in self.ranks])
                answers = dict(zip(self.ranks, decided, strict=True))
            else:
                self._send(self.parent, values)
                answers = self._receive(self.parent)
            for child, ranks in below.items():
                self._send(child, {rank: answers[rank] for rank in ranks})
        return answers[self.rank]

    def barrier(self) -> None:
        self.agree(True, all)

    def swap(self, values: Mapping[int, T], sources: Iterable[int]) -> dict[int, Any]:
        """Send a value to each of some ranks, and return the value of each of the ``sources``."""
        with self._sending({rank: _framed(value) for rank, value in values.items()}):
            return {rank: self._receive(rank) for rank in sources}

    def move(
        self,
        sends: Mapping[int, Sequence[memoryview]],
        receives: Mapping[int, Sequence[memoryview]],
    ) -> None:
        """Send buffers to some ranks, and fill others from some ranks."""
        with self._sending(sends):
            for rank, buffers in receives.items():
                self._network.links.receive(self._channel, rank, buffers)

    @contextmanager
    def _sending(self, sends: Mapping[int, Sequence[bytes | memoryview]]) -> Iterator[None]:
        """Send in other threads during the block. Ranks that first send and then receive could wait in a circle."""
        links = self._network.links

        def send(rank: int) -> None:
            with contextlib.suppress(CollectiveBroken):  # the check below raises it again
                links.send(self._channel, rank, sends[rank])

        threads = [
            threading.Thread(target=send, args=(rank,), name="distroml-sends", daemon=True)
            for rank, buffers in sends.items()
            if buffers
        ]
        with self._network.in_time():
            for thread in threads:
                thread.start()
            yield
            for thread in threads:
                thread.join()
        links.check()

    def _send(self, rank: int, value: object) -> None:
        self._network.links.send(self._channel, rank, _framed(value))

    def _receive(self, rank: int) -> Any:
        links = self._network.links
        links.receive(self._channel, rank, [size := bytearray(_SIZE_BYTES)])
        links.receive(self._channel, rank, [data := bytearray(int.from_bytes(size))])
        return pickle.loads(data)


def _framed(value: object) -> list[bytes]:
    data = pickle.dumps(value)
    return [len(data).to_bytes(_SIZE_BYTES), data]


def union(values: Sequence[Any]) -> Any:
    """Combine the sets or dicts of several ranks."""
    merged = values[0].copy()
    for value in values[1:]:
        merged |= value
    return merged


def _hosts(host: str, index: int) -> list[str]:
    """Return the address on the script's own network, if it names one, and ``host``.

    The ranks of a node take turns among several interfaces. ``index`` is this rank's number among them.
    """
    addresses = addresses_by_interface()
    named = [addresses[name] for name in named_interfaces(os.environ, [*addresses])]
    named = [address for address in named if is_loopback(host) or not is_loopback(address)]
    return [*dict.fromkeys([named[index % len(named)], host])] if named else [host]
