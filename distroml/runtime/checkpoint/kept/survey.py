"""Finding the newest state that can be used, from headers and sizes alone."""

from __future__ import annotations

from typing import Final, NamedTuple

from distroml.common.text.quantities import numbered
from distroml.runtime.checkpoint.kept import format, lease
from distroml.runtime.checkpoint.kept.folder import DAMAGE, RankFile, StateFolder, in_parallel
from distroml.runtime.checkpoint.kept.format import State, StateName
from distroml.runtime.checkpoint.kept.ledger import UNKNOWN
from distroml.runtime.storage.stores.interface import MissingFile

MAX_RANKS: Final = 64
"""The number of a state's rank files that are looked at, since a run waits for that. The ranks check all as they load."""
MAX_TRIES: Final = 3
"""How often a directory is surveyed while a run keeps replacing its states."""


class Survey(NamedTuple):
    """What a state directory offers to a new run."""

    states: list[State]
    usable: State | None
    lost: dict[StateName, str]
    """The newer states that have been whole and are so no more, each with what it lacks."""


def survey(folder: StateFolder) -> Survey:
    """Look at the states from the newest to the first that can be used, or raise ``StoreError``."""
    for _ in range(MAX_TRIES):
        found = _survey(folder)
        if not found.lost or folder.states() == found.states:
            break
    return found


def flaw_of(folder: StateFolder, state: State) -> str:
    """Say which of a state's files is missing, too short or unreadable, or return an empty string."""
    if state.missing:
        return f"it lacks the file of {numbered('rank', state.missing)}"
    ranks = range(0, state.rank_count, -(-state.rank_count // MAX_RANKS))
    try:
        sizes = sizes_of(in_parallel(lambda rank: folder.open(state, rank), ranks))
    except DAMAGE as error:
        return error.detail.rstrip(".")

    def flaw(path: str) -> str:
        try:
            found_bytes = folder.store.size(path)
        except MissingFile:
            return f"{path} is missing"
        is_short = found_bytes < sizes[path]
        return f"{path} has {found_bytes:,} of {sizes[path]:,} bytes" if is_short else ""

    return next(filter(None, in_parallel(flaw, list(sizes))), "")


def sizes_of(files: list[RankFile]) -> dict[str, int]:
    """Return the size that each pack of some rank files should have, and then each of these."""
    sizes = {pack.path: pack.size_bytes for file in files for pack in file.header.packs}
    for file in files:
        small = (blob.size_bytes for blob in file.header.blobs if blob.pack is None)
        sizes[file.path] = file.blobs_at + sum(small)
    return sizes


def _survey(folder: StateFolder) -> Survey:
    saved = folder.ledger.saved()  # first, since a state precedes its note
    states, usable, lost = folder.states(), None, {}
    for state in states:
        if state.missing and state.name != saved:
            continue
        if not (flaw := flaw_of(folder, state)):
            usable = state
            break
        lost[state.name] = flaw
    if saved is not None and (usable is None or saved > usable.name):
        if saved != UNKNOWN or not lost:
            lost.setdefault(saved, f"its files in {format.STATES}/ are missing")
    elif usable is None and not lost:
        lost = _without_run(folder, states)
    return Survey(states, usable, dict(sorted(lost.items(), reverse=True)))


def _without_run(folder: StateFolder, states: list[State]) -> dict[StateName, str]:
    """Return the newest state whose run is unknown here. A killed write leaves none such, but half a copy does."""
    names = [*filter(None, map(format.first_user_of, folder.store.list(format.PACKS)))]
    newest = max([*names, *(state.name for state in states)], default=None)
    if newest is None or newest.run <= lease.last_number(folder.store):
        return {}
    return {newest: f"some of its files are missing, and so are those in {format.RUNS}/"}
