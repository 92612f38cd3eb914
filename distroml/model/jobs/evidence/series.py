"""Lines up the looks of the ranks that have something in common, and says what they were found to agree on. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping

from distroml.model.jobs.evidence.replicas import Checked, Comparisons, Look, Series

Team = dict[int, Series]
"""The series with one key, by rank."""
Row = dict[int, Look]
"""The looks of a team at one step, by rank."""


def teams_of(reports: Mapping[int, Comparisons]) -> list[Team]:
    """Return the teams of which every rank has reported."""
    teams: defaultdict[int, Team] = defaultdict(dict)
    for rank, report in sorted(reports.items()):
        for series in report.series:
            teams[series.key][rank] = series
    return [
        team for team in teams.values() if {series.size for series in team.values()} == {len(team)}
    ]


def rows_of(team: Team, last: int | None = None) -> list[Row]:
    """Return the steps at which all ranks of a team have looked, in order, or only the ``last`` few of them."""
    first, count = next(iter(team.values())), min(len(series.looks) for series in team.values())
    places = range(0 if last is None else max(0, count - last), count)
    rows = ({rank: series.looks[at] for rank, series in team.items()} for at in places)
    return [
        row
        for at, row in zip(places, rows, strict=True)
        if all(look.step == first.looks[at].step for look in row.values())
    ]


def step_of(row: Row) -> int:
    return next(iter(row.values())).step


def checked_of(reports: Mapping[int, Comparisons], offset: int) -> Checked | None:
    """Return what the newest looks of a script's ranks show to be in order, or None if they show nothing of the kind."""
    newest = [row for team in teams_of(reports) for row in rows_of(team, last=1)]

    def step_if(value: Callable[[Look], object], *, are_equal: bool) -> int | None:
        rows = [row for row in newest if None not in map(value, row.values())]
        counts = ((len({*map(value, row.values())}), len(row)) for row in rows)
        holds = rows and all(count == (1 if are_equal else size) for count, size in counts)
        return min(map(step_of, rows)) + offset if holds else None

    checked = Checked(
        replicas_step=step_if(lambda look: look.replica and look.replica.weights, are_equal=True),
        rates_step=step_if(lambda look: look.rate, are_equal=True),
        batches_step=step_if(lambda look: look.batch, are_equal=False),
    )
    return None if checked == Checked() else checked
