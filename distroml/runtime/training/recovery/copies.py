"""Copies, made now and then, of pieces whose updates a buddy cannot repeat. A recovery goes back to the newest complete set."""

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
    """Keep a copy of the state at ``step``. A generation begins so: its buddies have just been given their pieces."""
    kept[step] = {piece: copy_of(blob) for piece, blob in {COMMON: common, **pieces}.items()}


def copy_to_buddies(
    kept: Kept,
    step: int,
    common: StateBlob,
    owned: Mapping[int, StateBlob],
    group: RankGroup,
    layout: Layout,
) -> None:
    """Make ``step`` the version that all holders keep. All ranks call it together.

    Raises:
        CollectiveBroken: a rank is gone. Either this version or the one before is with all its holders.
    """
    keep(kept, step, common, owned)
    send_kept(kept, step, group, layout)


def send_kept(kept: Kept, step: int, group: RankGroup, layout: Layout) -> None:
    """Send the kept pieces of ``step`` to their buddies, and drop older versions. It reads nothing of the live state."""
    moves = [
        Move(piece, owner, buddy)
        for piece, (owner, *buddies) in enumerate(layout.holders)
        for buddy in buddies
    ]
    kept[step] |= send_pieces(group, moves, kept[step])
    group.barrier()  # whoever passes it knows that nobody needs an older version
    for older in [one for one in kept if one < step]:
        del kept[older]
