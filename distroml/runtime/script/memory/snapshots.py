"""Taking, replicating and recovering the memory snapshots of all ranks.

Invariant: a snapshot is dropped only once a newer one is complete on all nodes that should have it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

from torch import Tensor

from distroml.common.host.capacity import capacity
from distroml.common.host.usage import memory_in_use
from distroml.errors import DistroMLError
from distroml.runtime.script.memory import keeper, plans
from distroml.runtime.script.memory.arena import Arena
from distroml.runtime.script.memory.peers import Peers
from distroml.runtime.script.memory.plans import Digest, Label, Offer, Plan, Seat
from distroml.runtime.script.snapshots.digests import digests_of
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

RESERVE_SHARE: Final = 0.05
"""The share of a node's memory that snapshots leave free."""


class TooLittleMemory(DistroMLError):
    """Some node has no room for its snapshots. All ranks raise it."""

    def __init__(self, needed_bytes: int, room_bytes: int) -> None:
        super().__init__(
            f"its snapshots need {needed_bytes / 2**30:.1f} GiB more on a node that has "
            f"{max(0, room_bytes) / 2**30:.1f} GiB to spare"
        )


class Snapshots:
    """One rank's access to the job's distributed store of memory snapshots.

    All ranks make the same calls, which raise ``CollectiveBroken`` once a rank is lost.

    Args:
        directory: contains the sockets of the node's workers.
    """

    def __init__(self, directory: Path, seat: Seat) -> None:
        self._directory, self._seat = directory, seat
        self.peers = Peers(seat, "snapshots")
        self._thread = ThreadPoolExecutor(1, "distroml-snapshots")
        self._mirroring: Future[None] | None = None
        self._next: tuple[Label, Plan] | None = None
        self.mirror_s = 0.0
        """How long the last copy to other nodes took."""
        self._team = [rank for rank, node in enumerate(seat.nodes) if node == seat.nodes[seat.rank]]
        self._arena, self._beside = self._open_arenas()

    def recover(self) -> tuple[Label | None, bool]:
        """Find the newest complete snapshot, and fetch the blobs that are missing on this node.

        Return its label (or None), and whether there were any snapshots, even incomplete ones.
        """
        arena, verified = self._arena, set[Label]()
        while True:
            holdings = self.peers.gather(arena.snapshots)
            self._allow_for(
                sum(size for blobs in held.values() for size, _ in blobs.values())
                for held in holdings
            )
            label = plans.newest_whole(holdings)
            if label is None or label in verified:
                break
            self._drop_damaged(label)
            verified.add(label)
        arena.retain(label)
        if label is not None:
            plan = plans.plan_recovery(
                [snapshots.get(label, {}) for snapshots in holdings], self._seat
            )
            self._exchange(label, plan)
        return label, any(holdings)

    def blobs(self) -> Callable[[Digest], Tensor]:
        """Return a lookup function for this node's blobs, valid from ``recover`` until the next ``take``."""
        for arena in self._beside:
            arena.reload()
        homes = {digest: arena for arena in (*self._beside, self._arena) for digest in arena.held}
        return lambda digest: homes[digest].view(digest)

    def take(
        self, step: int, blobs: Mapping[Digest, Tensor] | None, frozen: Collection[Digest]
    ) -> bool:
        """Store this rank's blobs as the memory snapshot of ``step``, and return whether it was taken.

        Args:
            blobs: the state's tensors by digest, starting with the manifest. If any rank passes None, no snapshot is
                taken and the previous one stays.
            frozen: the blobs that are not expected to change.

        Raises:
            TooLittleMemory: a node has too little free memory. Nothing was copied.
        """
        self.wait()
        arena, held = self._arena, self._arena.held
        sizes = {digest: tensor.nbytes for digest, tensor in (blobs or {}).items()}
        own = Offer(sizes, held, _room_bytes(), arena.reusable_bytes, () if held else frozen)
        self._allow_for([sum(sizes.values())])
        offers = self.peers.gather(own)
        self._allow_for(sum(offer.sizes.values()) for offer in offers)
        if blobs is None or not all(offer.sizes for offer in offers):
            return False
        plan = plans.plan_snapshot(offers, self._seat)
        if short := plans.shortage(offers, plan, self._seat):
            raise TooLittleMemory(*short)
        outlines = tuple(next(iter(offer.sizes)) for offer in offers)
        label = Label(self._seat.generation, step, outlines, plan.blob_count)
        here = {
            digest: blob
            for digest, blob in plan.kept[self._seat.rank].items()
            if digest in held or digest in blobs
        }
        for digest in here.keys() - held:
            arena.allocate(digest, sizes[digest]).copy_(flat_bytes(blobs[digest]))
        arena.record(label, here)
        self._next = label, plan
        return True

    def mirror(self) -> None:
        """Send the snapshot that was just taken to other nodes, in the background."""
        assert self._next is not None
        self._mirroring = self._thread.submit(self._mirror, *self._next)

    def wait(self) -> None:
        """Wait until the last snapshot has been replicated to all nodes that should have it."""
        if (mirroring := self._mirroring) is not None:
            self._mirroring = None
            mirroring.result()

    def clear(self) -> None:
        """Drop all snapshots, and free their memory."""
        self.wait()
        self._arena.clear()

    def _allow_for(self, bytes_by_rank: Iterable[int]) -> None:
        """Extend the timeouts by the time in which a node handles that much for each of its ranks."""
        self.peers.busy_bytes = max(self.peers.busy_bytes, max(bytes_by_rank) * len(self._team))

    def _mirror(self, label: Label, plan: Plan) -> None:
        began_s = time.monotonic()
        self._exchange(label, plan)
        self._arena.retain(label)
        self.mirror_s = time.monotonic() - began_s

    def _exchange(self, label: Label, plan: Plan) -> None:
        """Run the plan's transfers, and wait until all ranks have committed their blobs."""
        arena, assigned = self._arena, plan.kept[self._seat.rank]
        self.peers.move(plan.moves, lambda digest: arena.allocate(digest, assigned[digest][0]))
        arena.record(label, assigned)
        self.peers.barrier()

    def _drop_damaged(self, label: Label) -> None:
        arena, blobs = self._arena, self._arena.snapshots.get(label, {})
        digests = digests_of([arena.view(digest) for digest in blobs])
        if damaged := {digest for digest, now in zip(blobs, digests, strict=True) if digest != now}:
            for stored_label, listed in list(arena.snapshots.items()):
                arena.record(
                    stored_label, {key: blob for key, blob in listed.items() if key not in damaged}
                )

    def _open_arenas(self) -> tuple[Arena, list[Arena]]:
        """Open this rank's in-memory snapshot file and those of the node's other ranks, creating missing ones."""
        index, count = self._team.index(self._seat.rank), len(self._team)
        if index == 0:
            _, files = keeper.ask(self._directory, self._seat.rank)
            arenas = [*map(Arena, files), *(Arena.create() for _ in range(count - len(files)))]
            for number, extra in enumerate(arenas[count:]):
                arenas[number % count].absorb(extra)
            keeper.hand_over(self._directory, [arena.descriptor for arena in arenas[:count]])
            for arena in arenas:
                arena.close()
        self.peers.barrier()
        arenas = [*map(Arena, keeper.ask(self._directory, self._seat.rank)[1])]
        return arenas.pop(index), arenas


def _room_bytes() -> int:
    limits = capacity()
    return int(limits.memory_bytes * (1 - RESERVE_SHARE)) - memory_in_use(limits)
