"""Saves a run's changed variables in checkpoints, and transfers them to new ranks."""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state.changes.observed.inventory import Address
from distroml.runtime.training.state.changes.observed.packing import Packed
from distroml.runtime.training.state.changes.observed.risks import named
from distroml.runtime.training.state.changes.observed.tracker import Tracker

MAX_SAVED_BYTES = 256 * 2**20
"""The maximum total size of the saved variables that are equal on all ranks."""


class Saved(msgspec.Struct, omit_defaults=True):
    """The serialized variables. After a comparison this is identical on all ranks, so each may write a part."""

    values: list[tuple[Address, bytes]] = []
    by_shard: list[tuple[Address, list[bytes]]] = []
    lost: list[Address] = []
    agreed: list[Address] = []
    differing: list[Address] = []
    unmerged: list[str] = []


@dataclass
class Variables:
    """The variables of one process, and what comparisons with the other ranks have shown."""

    tracker: Tracker = field(default_factory=Tracker)
    agreed: set[Address] = field(default_factory=set)
    """The variables that were equal on all ranks while each rank had one logical shard."""
    differing: set[Address] = field(default_factory=set)
    uncopied: dict[Address, Obstacle] = field(default_factory=dict)
    """The variables that some rank cannot copy, with the resulting risk."""
    mirrors: dict[Address, list[bytes]] = field(default_factory=dict)
    """The values of all logical shards, for small variables that differ."""
    unmerged: set[str] = field(default_factory=set)
    """The paths of attributes that turned out to differ between workers; see ``Places.differing``."""
    risk: Obstacle | None = None
    """The risk of losing variables that the job's protection status reports."""
    is_carried: bool = False
    arrived: bytes | None = None
    """Serialized variables from another rank or a checkpoint, pending until the step loop loads them."""
    peers_have_any: bool = True
    """Whether ``are_any`` held for some rank when the generation began."""

    @property
    def are_any(self) -> bool:
        """Whether this process has anything to compare with the other ranks."""
        return bool(self.arrived or (self.is_carried and (self.tracker.tracked or self.unmerged)))

    def dump(self) -> bytes:
        """Serialize the tracked variables as of the last step boundary. The result is empty for most jobs."""
        if self.arrived is not None or not self.is_carried:
            return self.arrived or b""
        saved = Saved(
            by_shard=sorted(self.mirrors.items()),
            agreed=sorted(self.agreed),
            differing=sorted(self.differing),
            unmerged=sorted(self.unmerged),
        )
        for address, entry in sorted(self.tracker.tracked.items()):
            if entry.is_common or address in self.mirrors:
                continue
            is_lost = entry.obstacle or address in self.differing or address in self.uncopied
            if not is_lost and (
                copy := entry.kept or self.tracker.copy_of(address, MAX_SAVED_BYTES)
            ):
                saved.values.append((address, copy.data))
            else:
                saved.lost.append(address)
        return b"" if saved == Saved() else msgspec.msgpack.encode(saved)

    def load(self, shard: int, shards: int) -> None:
        """Restore the pending values for a logical shard, or else the values of the last step boundary."""
        tracker, arrived, self.arrived = self.tracker, self.arrived, None
        if arrived is None:
            tracker.restore(tracker.tracked)  # set_up may have made them anew
            return
        saved = decode_msgpack(arrived, type=Saved) if arrived else Saved()
        self.agreed, self.differing = set(saved.agreed), set(saved.differing)
        self.unmerged.update(saved.unmerged)
        self.mirrors = {at: by_shard for at, by_shard in saved.by_shard if len(by_shard) == shards}
        values = dict(saved.values) | {at: by_shard[shard] for at, by_shard in self.mirrors.items()}
        lost = {*saved.lost, *saved.differing} - values.keys()
        # Restore a helper object completely or not at all: an index without its list could crash the job.
        partial = {at.owner for at in lost if tracker.inventory.is_in_helper(at)}
        lost |= {at for at in values if at.owner in partial}
        tracker.track([*values, *self.agreed, *self.differing])
        for address, entry in tracker.tracked.items():
            entry.is_common &= address not in self.differing
            if address in lost or (entry.is_common and address not in values):
                continue
            if address in values:
                tracker.load(address, values[address])
            elif isinstance(entry.first, Packed):
                # The run has gone back to before its first change.
                tracker.load(address, entry.first.data)
            else:
                lost.add(address)
        tracker.renew_copies(is_thorough=True)
        if lost:
            say(
                f"distroml: warning: this rank goes on without the run's values of {named(sorted(lost))}."
            )
        unsure = dict(saved.values).keys() - self.agreed - lost
        if unsure and shards > 1:
            say(
                f"distroml: warning: this rank takes another's values of {named(sorted(unsure))}, which may differ by rank."
            )
