"""What the terminal says about the differences between two starts. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from distroml.common.text.quantities import counted, first_of
from distroml.runtime.script.inside.state.edits.settings import Path
from distroml.runtime.training.state.values.variables.search import spelled
from distroml.security.secret_values import Secrets, is_secret_name

MAX_NAMED, MAX_SHOWN_CHARACTERS = 8, 40
AFRESH: Final = "To start afresh, name another --state-dir."


def change_in(key: Path, old: object, new: object) -> str:
    """Name a value, with what it was and is if that is short and no secret."""
    name, texts = spelled(key), [repr(old), repr(new)]
    is_secret = str in (type(old), type(new)) and is_secret_name(name.rpartition(".")[2])
    is_long = bytes in (type(old), type(new)) or max(map(len, texts)) > MAX_SHOWN_CHARACTERS
    if is_secret or is_long:
        return f"'{name}'"
    return "'{}' ({}, now {})".format(name, *Secrets(()).within(texts))


def listed(phrases: Collection[str]) -> str:
    return first_of(sorted(phrases), MAX_NAMED)


def unconfirmed(causes: Collection[str], state: str, changes: Collection[str]) -> str:
    """Return the refusal of changes that the user has yet to confirm."""
    values = f", which would override the new values: {listed(changes)}" * bool(changes)
    return (
        f"{_changed(causes) or 'The data has changed'} since {state}{values}. "
        f"To continue with the changes, add --accept-changes. To continue as before, undo them. {AFRESH}"
    )


def unusable(causes: Collection[str], state: str, problem: str, *, is_confirmed: bool) -> str:
    """Return the refusal of a state from which the script cannot continue."""
    if causes:
        return (
            f"{_changed(causes)}, and the script cannot continue from {state}: {problem}. "
            f"To continue, undo the part of the change that causes this. {AFRESH}"
        )
    confirm = "If other data is intended, add --accept-changes. " * (not is_confirmed)
    return (
        f"the script cannot continue from {state}: {problem}. "
        f"To continue, give it the data, variables and libraries that it had. {confirm}{AFRESH}"
    )


def overridden(changes: Collection[str], *, is_within_run: bool) -> str:
    if is_within_run:
        return f"the state overrides these new values, since the run began with others: {listed(changes)}"
    return f"training had changed these, so they come from the state until the script sets them again: {listed(changes)}"


def drawn(names: Collection[str]) -> str:
    return (
        f"these values differ in every start, so they come from the state, and lack any change in the data: {listed(names)}. "
        "If they are copies of that data, seed what draws them"
    )


def none_usable(place: str) -> str:
    return (
        f"no state in {place} can be used, and the script would train from its beginning over its earlier outputs. "
        f"If the directory is a copy, complete that. 'distroml checkpoint verify' checks it. {AFRESH}"
    )


def other_ranks(state: str, before: int, now: int, problem: str) -> str:
    ranks = counted(before, "rank") if before else "as many ranks as before"
    return f"{state} cannot continue on {counted(now, 'rank')}: {problem}. To continue, run it on {ranks}. {AFRESH}"


def rates(owner: str, preview: Sequence[tuple[int, float]], old: float | None) -> str:
    """Describe the learning rates that will hold. ``old`` is the state's, if a new schedule has replaced it."""
    (step, rate), *later = preview
    was = "" if old is None or old == rate else f", not {old:.3g},"
    ahead = "".join(f", {rate:.3g} at {step:,}" for step, rate in later)
    schedule = "the state's" if old is None else "the new"
    return f"with {schedule} schedule, the rate of {owner} is {rate:.3g}{was} at the scheduler's step {step:,}{ahead}"


def _changed(causes: Collection[str]) -> str:
    return f"{listed(causes)} changed" if causes else ""
