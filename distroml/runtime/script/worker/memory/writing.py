"""Writing a node's part of a memory snapshot to a state directory, straight from the arenas."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.kept import format
from distroml.runtime.checkpoint.kept.folder import DAMAGE, StateFolder
from distroml.runtime.checkpoint.kept.format import Header, Origin, State, StateName
from distroml.runtime.checkpoint.kept.sharing import SharedPacks, Sharing
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.plans import Label
from distroml.runtime.storage.stores.interface import Buffer


class Dropped(DistroMLError):
    """The ranks have dropped a snapshot while it was being written, as they do when they restart."""


class Destination(NamedTuple):
    """Where and as what a run writes its states."""

    folder: StateFolder
    run: int
    origin: Origin
    check: Callable[[], None] = lambda: None
    """Raises if this run may no longer write there."""
    earlier: State | None = None
    """A sound state whose packs may be used again."""
    sharing: Sharing | None = None
    """Is None if no other host writes the same packs there."""

    def name_of(self, label: Label) -> StateName:
        return StateName(self.run, label.generation, label.serial, label.step)


def labels_in(arenas: Sequence[Arena]) -> list[Label]:
    """Return the snapshots of which a node has anything, newest first."""
    for arena in arenas:
        arena.reload()
    return sorted({label for arena in arenas for label in arena.snapshots}, reverse=True)


def ranks_in(arenas: Sequence[Arena], label: Label) -> set[int]:
    """Return the ranks of a snapshot whose outlines a node has: its own, and those of which it has copies."""
    holdings = (arena.snapshots.get(label) for arena in arenas)
    pieces = (piece for holding in filter(None, holdings) for piece in holding.pieces.values())
    return {rank for piece in pieces for rank in piece.outlines}


def write(to: Destination, arenas: Sequence[Arena], label: Label, ranks: Collection[int]) -> int:
    """Write those of ``ranks`` whose blobs are all in the arenas, and return the size of these blobs.

    Raises:
        Dropped: the snapshot has gone.
        DistroMLError: the store has failed, or ``to.check`` has raised.
    """
    labels_in(arenas)
    holders = [arena for arena in arenas if label in arena.snapshots]
    buffers = {key: arena.buffer(key) for arena in holders for key in arena.snapshots[label].blobs}
    contents = plans.whole_ranks([arena.snapshots[label] for arena in holders], ranks)
    name = to.name_of(label)
    packs, rank_files = dict[str, list[Buffer]](), dict[str, list[Buffer]]()
    for rank, (outline, sizes) in contents.items():
        layout = format.lay_out(name, to.origin, outline, sizes, _header(to, rank))
        packs |= {path: [buffers[key] for key in keys] for path, keys in layout.new_packs.items()}
        path = format.rank_path(name, rank, label.rank_count)
        rank_files[path] = [format.encode(layout.header), *(buffers[key] for key in layout.small)]

    def check_arenas() -> None:
        # An arena frees a snapshot's extents only after its index has lost the snapshot.
        if not all(arena.still_has(label) for arena in holders):
            raise Dropped(f"The snapshot of step {label.step} is gone.")

    def check() -> None:
        check_arenas()
        to.check()

    if to.sharing is None:
        to.folder.create(packs, check)
        to.folder.create(rank_files, check)
    elif contents:
        # Nodes with the same packs begin at different ones. All ask the same files in ``to.check``, so they do it rarely.
        paths = sorted(packs)
        first = len(paths) * min(contents) // label.rank_count
        packs = {path: packs[path] for path in paths[first:] + paths[:first]}
        check()
        SharedPacks(to.folder, name, packs, to.sharing, check_arenas).create()
        check()
        to.folder.create(rank_files, check_arenas)
    return size_of(contents)


def size_of(contents: Mapping[int, tuple[bytes, Mapping[bytes, int]]]) -> int:
    """Return the size of the distinct blobs in a result of ``plans.whole_ranks``."""
    return sum(
        {key: size for _, sizes in contents.values() for key, size in sizes.items()}.values()
    )


def _header(to: Destination, rank: int) -> Header | None:
    """Return the rank's header in the earlier state, if it has one that can be read."""
    if to.earlier is not None and rank < to.earlier.rank_count:
        with suppress(*DAMAGE):
            return to.folder.open(to.earlier, rank).header
    return None
