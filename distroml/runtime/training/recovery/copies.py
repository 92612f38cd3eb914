"""Periodic backups of sharded state whose updates its redundant holders ("buddies") cannot recompute.

A recovery rolls back to the newest complete set of copies.
"""

from __future__ import annotations

from collections.abc import Mapping

from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.versions import Move
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.transfer import send_pieces
from distroml.runtime.training.recovery.vote import copy_of
from distroml.runtime.training.state.train_state import StateBlob

Kept = dict[int, dict[int, StateBlob]]
"""``Strategy.kept``: blobs by step and piece."""


def keep(kept: Kept, step: int, common: StateBlob, pieces: Mapping[int, StateBlob]) -> None:
    """Store a host copy of this rank's state at ``step`` in ``kept``.

    At the start of a generation nothing needs to be sent, because the buddies have just received their pieces.
    """
    kept[step] = {piece: copy_of(blob) for piece, blob in {COMMON: common, **pieces}.items()}


def copy_to_buddies(
    kept: Kept,
    step: int,
    common: StateBlob,
    owned: Mapping[int, StateBlob],
    group: RankGroup,
    layout: Layout,
) -> None:
    """Copy the state at ``step``, and send the owned pieces to their buddies. All ranks must call this together.

    Raises:
        CollectiveBroken: a rank was lost. All holders still have either this version or the previous one.
    """
    keep(kept, step, common, owned)
    send_kept(kept, step, group, layout)


def send_kept(kept: Kept, step: int, group: RankGroup, layout: Layout) -> None:
    """Send the stored copies of ``step`` to their redundant holders, and drop older versions.

    All ranks must call this together. The live state is not read.
    """
    moves = [
        Move(piece, owner, buddy)
        for piece, (owner, *buddies) in enumerate(layout.holders)
        for buddy in buddies
    ]
    kept[step] |= send_pieces(group, moves, kept[step])
    group.barrier()  # after this, no rank needs an older version
    for older in [version for version in kept if version < step]:
        del kept[older]
