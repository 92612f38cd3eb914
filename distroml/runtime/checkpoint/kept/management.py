"""What the ``distroml checkpoint`` commands do with a state directory, also while a run writes to it.

Results are JSON documents. Each function raises ``NotFound`` if there is no such state, and ``StoreError`` if the store
fails.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from distroml.errors import Conflict, NotFound, StoreError
from distroml.runtime.checkpoint.kept import lease, survey, verifying
from distroml.runtime.checkpoint.kept.folder import DAMAGE, StateFolder, folder_at, in_parallel
from distroml.runtime.checkpoint.kept.format import STATES, State, StateName
from distroml.runtime.checkpoint.kept.ledger import UNKNOWN

Json = dict[str, Any]


def describe(place: str, step: int | None = None) -> Json:
    """Return the states, newest first, with what their headers and the sizes of their files show."""
    folder = _opened(place)
    found, pins, branch = survey.survey(folder), folder.ledger.pins(), folder.ledger.branch()
    states = _all(found, pins)
    rows = [
        _row(folder, state, found, pins)
        for state in (states if step is None else _of_step(place, states, step))
    ]
    return {
        "state_dir": place,
        "states": rows,
        "continues_from": found.usable.name.step if found.usable else None,
        "has_finished": lease.finish_of(folder.store) is not None,
        "branched_from": branch and {"state_dir": branch.source, "step": branch.state.step},
    }


def verify(place: str, step: int | None) -> list[Json]:
    """Read every state that is or has been whole, and return the problem of each, which is empty if it is sound."""
    folder, rows = _opened(place), []
    found, pins = survey.survey(folder), folder.ledger.pins()
    states = [
        state
        for state in _all(found, pins)
        if not state.missing or state.name in found.lost or state.name in pins
    ]
    for state in _of_step(place, states, step):
        problem = found.lost.get(state.name) or verifying.damage_of(folder, state)
        if problem and not state.missing and state not in folder.states():
            continue  # a run has deleted it meanwhile
        rows.append({"step": state.name.step, "name": str(state.name), "ok": not problem, "problem": problem})  # fmt: skip
    if not rows:
        raise NotFound(f"A run has replaced the states of {place} while they were read; pin one, and verify that.")  # fmt: skip
    return rows


def pin(place: str, step: int) -> None:
    """Keep the newest whole state of a step from being deleted."""
    folder = _opened(place)
    state = _of_step(place, folder.whole_states(), step)[0]
    if not (folder.ledger.pin(state.name) and state in folder.states()):
        folder.ledger.unpin(state.name)
        raise NotFound(f"A run has just deleted the state of step {step} in {place}; pin a newer one.")  # fmt: skip


def unpin(place: str, step: int) -> None:
    """Let a run delete the states of a step again."""
    folder = _opened(place)
    pins = sorted(folder.ledger.pins(), reverse=True)
    if all(name.step != step for name in pins):
        steps = ", ".join(str(name.step) for name in pins) or "none"
        raise NotFound(f"{place} has no pinned state of step {step}; these are pinned: {steps}.")
    for name in (name for name in pins if name.step == step):
        folder.ledger.unpin(name)


def remove(place: str, step: int) -> None:
    """Delete the oldest state of a step, or raise ``Conflict`` if it is pinned or a run may need it."""
    folder = _opened(place)
    found = survey.survey(folder)
    state = _of_step(place, found.states, step)[-1]
    if state.name in folder.ledger.pins():
        raise Conflict(f"The state of step {step} is pinned; unpin it first.")
    if found.usable is None or state.name >= found.usable.name:
        raise Conflict(
            f"The state of step {step} is not older than the one from which the run continues. To go back, give "
            f"distroml-run a new --state-dir and --state-from {place}@STEP."
        )
    folder.remove(state)


def _opened(place: str) -> StateFolder:
    folder = folder_at(place)
    root = folder.root
    for path in (root, root / STATES) if root else ():
        if os.path.isdir(path) and not os.access(path, os.R_OK | os.X_OK):
            raise StoreError(f"{path} cannot be read; ask its owner to share it.")
    if not (lease.last_number(folder.store) or folder.states() or survey.survey(folder).lost):
        raise NotFound(f"{place} is no state directory; name the --state-dir of a run.")
    return folder


def _all(found: survey.Survey, pins: Collection[StateName]) -> list[State]:
    """Return the states that have a rank file or should have one, newest first."""
    absent = {*found.lost, *pins} - {state.name for state in found.states}
    return sorted([*found.states, *(State(name, 0, [0]) for name in absent)], reverse=True)


def _of_step(place: str, states: Sequence[State], step: int | None) -> list[State]:
    if fitting := [state for state in states if step in (None, state.name.step)]:
        return fitting
    if steps := ", ".join(str(state.name.step) for state in states if state.name != UNKNOWN):
        raise NotFound(f"{place} has no whole state of step {step}; it has these steps: {steps}.")
    raise NotFound(f"{place} has no whole state.")


def _row(
    folder: StateFolder, state: State, found: survey.Survey, pins: Collection[StateName]
) -> Json:
    name, size_bytes, version = state.name, None, None
    problem = found.lost.get(name) or survey.flaw_of(folder, state)
    if not state.missing:
        with suppress(*DAMAGE):
            files = in_parallel(lambda rank: folder.open(state, rank), range(state.rank_count))
            size_bytes = sum(survey.sizes_of(files).values())
            version = files[0].header.origin.version
    was_whole = not state.missing or name in found.lost or name in pins
    return {
        "step": name.step,
        "name": str(name),
        "run": name.run,
        "ranks": state.rank_count or None,
        "size_bytes": size_bytes,
        "version": version,
        "is_pinned": name in pins,
        "status": ("damaged" if problem else "whole") if was_whole else "unfinished",
        "problem": problem,
    }
