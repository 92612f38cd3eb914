"""Carries out the verdicts of a rollback, so that a death at any moment loses nothing and the next start finishes the rest.

First each file that is going to be replaced or removed gets a second name. Then the plan is written. From then on old versions
come back, links follow, and only then new files go.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from typing import NamedTuple

from . import versions
from .segments import Segment
from .versions import DIRECTORY, FILE, LINK, is_same, stamp_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from .aside import Aside
    from .segments import Entry
    from .versions import Stamp

_PLAN, _STAGED = "plan", "staged"


class Move(NamedTuple):
    """One path on its way from the version ``now`` to the version ``wanted``, which is the file ``source``."""

    path: str
    now: Stamp | None
    wanted: Stamp | None
    source: str
    kept: str
    """The second name of the version ``now``, or "" if it needs none."""

    @property
    def keeps_inode(self) -> bool:
        """Whether the script has written into the very file that is to come back. Others may have it open or locked."""
        now, wanted = self.now, self.wanted
        return bool(
            now and wanted and now.kind == wanted.kind == FILE and now.inode == wanted.inode
        )


def prepare(
    root: str,
    wanted: Mapping[str, Stamp | None],
    now: Mapping[str, Stamp | None],
    sources: Mapping[Stamp, str],
    aside: Aside,
    dropped: Collection[str],
) -> list[Move]:
    """Return the moves to the ``wanted`` versions, and give second names to the files that these displace.

    Args:
        sources: the file that has each version.
        dropped: the paths whose present version is not to be kept.

    Raises:
        OSError: one cannot be kept. Nothing has changed then.
    """
    changed = {path: old for path, old in wanted.items() if not is_same(old, now[path])}
    needed = {sources[old] for old in changed.values() if old and old.kind != DIRECTORY}
    staged = {
        path: versions.scratch_beside(os.path.join(root, _STAGED, ""))
        for path in needed & changed.keys()
    }
    moves, coming = [], set(changed.values())
    for path, old in changed.items():
        source = sources[old] if old and old.kind != DIRECTORY else ""
        move = Move(
            path, present := now[path], old, staged.get(source, source), staged.get(path, "")
        )
        is_elsewhere = present in coming
        if present and present.size and not (is_elsewhere or path in dropped):
            move = move._replace(kept=aside.reserve(path))
        if move.kept:
            try:
                versions.keep(path, move.kept, is_rewritten=move.keeps_inode)
            except OSError as error:
                if not versions.is_too_large(error):  # such a file is renamed when its turn comes
                    raise
        moves.append(move)
    return moves


def commit(root: str, moves: list[Move], undone: Iterable[Entry]) -> None:
    """Write the plan, which ``finish`` carries out."""
    offsets: dict[Segment, list[int]] = {}
    for entry in undone:
        offsets.setdefault(entry.segment, []).append(entry.offset)
    draft = os.path.join(root, f"{_PLAN}.next")
    with open(draft, "w") as file:
        json.dump([moves, list(offsets.items())], file)
    os.replace(draft, os.path.join(root, _PLAN))


def finish(root: str) -> list[str]:
    """Carry out the plan in ``root``, if there is one, and return a warning for each file that cannot go back."""
    plan = os.path.join(root, _PLAN)
    warnings: list[str] = []
    try:
        with open(plan) as file:
            rows, offsets = json.load(file)
    except (OSError, ValueError):
        return []
    moves = [
        Move(path, versions.decoded(now), versions.decoded(old), *rest)
        for path, now, old, *rest in rows
    ]
    for action, chosen in (
        (_move_away, [move for move in moves if move.kept]),
        (_bring_back, sorted((move for move in moves if move.wanted), key=_is_link)),
        (_remove, sorted((move for move in moves if not move.wanted), reverse=True, key=_depth)),
    ):
        for move in () if warnings else chosen:
            try:
                action(move)
            except OSError as error:
                warnings.append(f"{move.path} could not be put back ({error.strerror})")
    for move in moves:
        if move.wanted and (time_ns := move.wanted.time_to_restore_ns):
            with contextlib.suppress(OSError):
                os.utime(move.path, ns=(time_ns, time_ns))
    for segment, numbers in () if warnings else offsets:
        with contextlib.suppress(OSError):
            Segment(*segment).forget(numbers)
    with contextlib.suppress(OSError):
        os.unlink(plan)
    for move in () if warnings else moves:
        if move.source.startswith(root + os.sep):
            # With this second name, the script could not overwrite it without a copy.
            with contextlib.suppress(OSError):
                os.unlink(move.source)
    return warnings


def discard(root: str) -> None:
    """Remove what plans have left in ``root``."""
    shutil.rmtree(os.path.join(root, _STAGED), ignore_errors=True)
    with contextlib.suppress(OSError):
        os.unlink(os.path.join(root, f"{_PLAN}.next"))


def _move_away(move: Move) -> None:
    if not os.path.lexists(move.kept) and is_same(stamp_of(move.path), move.now):
        os.rename(move.path, move.kept)


def _bring_back(move: Move) -> None:
    assert move.wanted is not None
    found = stamp_of(move.path)
    if is_same(found, move.wanted):
        return
    is_begun = move.keeps_inode and versions.is_mix(move.path, move.source, move.kept)
    if not (found is None or is_begun or is_same(found, move.now)):
        raise OSError(0, "something else has written it meanwhile")
    if move.wanted.kind == DIRECTORY:
        os.makedirs(move.path, exist_ok=True)
    else:
        versions.put_back(move.source, move.path, keeps_inode=move.keeps_inode and bool(found))


def _remove(move: Move) -> None:
    if move.now and move.now.kind == DIRECTORY:
        with contextlib.suppress(OSError):  # it has files of others
            os.rmdir(move.path)
    elif is_same(stamp_of(move.path), move.now):
        os.unlink(move.path)


def _is_link(move: Move) -> bool:
    return move.wanted is not None and move.wanted.kind == LINK


def _depth(move: Move) -> tuple[bool, int]:
    """Links go before their targets, and files before their directories."""
    return move.now is not None and move.now.kind == LINK, len(move.path)
