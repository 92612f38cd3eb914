"""Decides from the looks of a script's ranks whether they train one model on different data. Pure.

Only ranks that torch was told have something in common are compared. Replicas that become equal again are those of local SGD.
"""

from __future__ import annotations

import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from distroml.model.jobs.evidence.replicas import FIRST_STEPS, Apart, Look, Route, SameBatches, Why
from distroml.model.jobs.evidence.series import Row, Team, rows_of, step_of

LASTING_STEPS: Final = 2
"""The looks in a row at which something must differ, if it is not known to be meant to."""
UNSUMMED_STEPS, UNSYNCED_STEPS = 8, 16
"""The same for replicas whose gradients differ, and for those under ``no_sync``, which is also how local SGD is written."""
SAME_STEPS, VARIED_STEPS = 4, 3
"""The looks in a row at which ranks must have the same batch, and how many of those must be new. A benchmark repeats one."""
MAX_NAMES_BYTES: Final = 200_000
_UNSUMMED: Final = (Why.BYPASS, Why.NOT_SUMMED)


def apart(team: Team, *, is_over: bool) -> Apart | None:
    """Return how the ranks of a team differ in their replicas or their optimizers, or None if there is nothing to warn of yet.

    Args:
        is_over: whether no further looks can be expected.
    """
    first = next(iter(team.values()))
    is_alike = all(
        (series.looks, series.optimizer_step) == (first.looks, first.optimizer_step)
        for series in team.values()
    )
    if is_alike or not first.looks or first.looks[0].batch is not None:
        return None
    rows = rows_of(team)
    if rows and all(look.replica for row in rows for look in row.values()):
        return _of_replicas(team, rows, is_over=is_over)
    return _of_optimizers(team, rows)


def _of_replicas(team: Team, rows: Sequence[Row], *, is_over: bool) -> Apart | None:
    differs = [_differs(row, _weights) for row in rows]
    if True not in differs or not all(differs[(begin := differs.index(True)) :]):
        return None
    before, after = rows[begin - 1] if begin else None, rows[begin:]
    why = _why(team, before, after)
    if why is Why.NO_SYNC:
        steps = [*map(step_of, after[:UNSYNCED_STEPS])]
        is_due = steps == [*range(steps[0], steps[0] + UNSYNCED_STEPS)]
    else:
        needed = UNSUMMED_STEPS if why in _UNSUMMED and not is_over else LASTING_STEPS
        is_due = len(after) >= needed or len(rows) > FIRST_STEPS
    # The marks are those of each rank's last look.
    has_marks = len({series.looks[-1].step for series in team.values()}) == 1
    if not (is_due and (has_marks or is_over or len(rows) > FIRST_STEPS + 1)):
        return None
    found = _found(team, why, after, before, _weights)
    return _with_parameters(found, team) if has_marks else found


def _why(team: Team, before: Row | None, after: Sequence[Row]) -> Why:
    """Return the likely cause of replicas that were equal ``before``, if at all, and have differed ever since."""
    rows = [*([before] if before else []), *after]
    if unsummed := [row for row in rows if _differs(row, _gradients)]:
        routes = {look.replica.route for row in unsummed for look in row.values() if look.replica}
        if Route.NO_SYNC in routes:
            return Why.NO_SYNC
        return Why.BYPASS if Route.BYPASS in routes else Why.NOT_SUMMED
    if before is None:
        return Why.AT_START
    if _has_other_steps(team):
        return Why.OPTIMIZER_STEP
    if any(_differs(row, _rate) for row in rows):
        return Why.RATES
    has_other_state = len({series.optimizer_state for series in team.values()}) > 1
    is_early = step_of(before) < next(iter(team.values())).looks[0].step + LASTING_STEPS
    return Why.OPTIMIZER_STATE if has_other_state and is_early else Why.OWN_CHANGE


def _of_optimizers(team: Team, rows: Sequence[Row]) -> Apart | None:
    """Return how the optimizers of ranks differ whose weights cannot be compared, as with shards."""
    if rows and _has_other_steps(team):
        return replace(_found(team, Why.OPTIMIZER_STEP, rows, None, _rate), has_replicas=False)
    differs = [_differs(row, _rate) for row in rows]
    count = differs[::-1].index(False) if False in differs else len(differs)
    if count < (1 if len(rows) > FIRST_STEPS else LASTING_STEPS):
        return None
    before = rows[-count - 1] if count < len(rows) else None
    return replace(_found(team, Why.RATES, rows[-count:], before, _rate), has_replicas=False)


def _found(
    team: Team,
    why: Why,
    after: Sequence[Row],
    before: Row | None,
    value: Callable[[Look], Hashable],
) -> Apart:
    values: Mapping[int, Hashable] = {rank: value(look) for rank, look in after[0].items()}
    numbers: dict[int, float] = {}
    if why is Why.OPTIMIZER_STEP:
        values = numbers = {rank: series.optimizer_step or 0 for rank, series in team.items()}
    elif why is Why.RATES:
        row = next(row for row in (before, *after) if row and _differs(row, _rate))
        numbers = {rank: look.rate.first for rank, look in row.items() if look.rate}
    # Of each value, the lowest rank remains.
    examples = {number: rank for rank, number in reversed(numbers.items())}
    usual, count = Counter(values.values()).most_common(1)[0]
    odd = [rank for rank, own in values.items() if own != usual and 2 * count > len(team)]
    return Apart(
        why=why,
        ranks=tuple(team),
        odd=tuple(odd),
        step=step_of(after[0]),
        equal_step=step_of(before) if before else None,
        last_step=step_of(after[-1]),
        values=tuple(sorted((rank, number) for number, rank in examples.items())[:2])
        * (len(examples) > 1),
        line=next(iter(team.values())).line,
    )


def _with_parameters(found: Apart, team: Team) -> Apart:
    marks = list({series.marks for series in team.values()})
    differing = [at for at, own in enumerate(zip(*marks, strict=False)) if len({*own}) > 1]
    if not differing:
        return found
    try:
        packed = next(iter(team.values())).names
        names = zlib.decompressobj().decompress(packed, MAX_NAMES_BYTES).decode().split("\n")
    except (zlib.error, UnicodeError):
        names = []
    name = names[differing[0]] if differing[0] < len(names) else ""
    return replace(found, parameter=name[:200], parameters=(len(differing), len(marks[0])))


def same_batches(team: Team) -> SameBatches | None:
    """Return the ranks of a team that have had the same batches as another rank in their recent looks, if any have."""
    first = next(iter(team.values()))
    if not first.looks or first.looks[0].batch is None:
        return None
    recent = rows_of(team, last=SAME_STEPS)
    alike: defaultdict[tuple[int | None, ...], list[int]] = defaultdict(list)
    for rank in team if len(recent) == SAME_STEPS else ():
        alike[tuple(row[rank].batch for row in recent)].append(rank)
    twins = (ranks for batches, ranks in alike.items() if len({*batches}) >= VARIED_STEPS)
    if len(ranks := max(twins, key=len, default=[])) < 2:
        return None
    rows = rows_of({rank: team[rank] for rank in ranks})
    differing = [at for at, row in enumerate(rows) if _differs(row, lambda look: look.batch)]
    return SameBatches(
        ranks=tuple(ranks),
        size=len(team),
        step=step_of(rows[differing[-1] + 1 if differing else 0]),
        last_step=step_of(recent[-1]),
        line=first.line,
    )


def _has_other_steps(team: Team) -> bool:
    steps = {series.optimizer_step for series in team.values()}
    return len(steps) > 1 and None not in steps


def _differs(row: Row, value: Callable[[Look], Hashable]) -> bool:
    return len({*map(value, row.values())} - {None}) > 1


def _weights(look: Look) -> Hashable:
    return look.replica and look.replica.weights


def _gradients(look: Look) -> Hashable:
    return look.replica and look.replica.gradients


def _rate(look: Look) -> Hashable:
    return look.rate
