"""Grouping of runs by the value of a field, with summary statistics for each group."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta, Struct

from distroml.errors import InvalidRequest
from distroml.http.experiments.fields import NUMBERS, TIMES, Field, Kind, Run
from distroml.http.experiments.filters import format_literal
from distroml.http.experiments.ordering import Order, sort_key_of
from distroml.http.experiments.params import Value, typed
from distroml.http.experiments.scanner import Scanner


class Aggregate(Struct, frozen=True, kw_only=True):
    """Summary statistics of one numeric field over the runs of a group."""

    runs: Annotated[
        int, Meta(description="number of runs with a finite value; only these are aggregated")
    ]
    not_finite: Annotated[int, Meta(description="number of runs whose value is NaN or infinite")]
    min: float | None
    mean: float | None
    max: float | None
    stdev: Annotated[
        float | None, Meta(description="sample standard deviation; null for fewer than two runs")
    ]


class RunGroup(Struct, frozen=True, kw_only=True):
    """A group of runs that share a value of the grouping field."""

    value: Annotated[
        Value | None, Meta(description="value shared by the group; null for runs without the field")
    ]
    filter: Annotated[str, Meta(description="filter that selects the group's runs")]
    runs: int
    statuses: Annotated[
        dict[str, int], Meta(description="run counts by outcome, or by status for active runs")
    ]
    aggregates: Annotated[
        list[Aggregate | None],
        Meta(description="statistics of each requested column; null if it has no numeric value"),
    ]


class RunGroupList(Struct, frozen=True, kw_only=True):
    """A page of run groups."""

    groups: list[RunGroup]
    total: Annotated[int, Meta(description="number of groups on all pages")]
    runs: Annotated[int, Meta(description="number of runs in all groups")]


def parse_group_field(text: str) -> Field:
    """Parse the field to group by. Raises InvalidRequest if it is malformed, a metric or a time."""
    scanner = Scanner(text, "by")
    field = scanner.field()
    if field.kind is Kind.METRIC or (
        field.kind is Kind.ATTRIBUTE and field.name in (*TIMES, "loss")
    ):
        raise InvalidRequest(
            "by: group by a parameter, a tag or a field such as group, not by a metric or a time.",
            field="by",
        )
    if not scanner.ended:
        scanner.expect(r"\Z", "the end; runs are grouped by one field")
    return field


class Groups:
    """Groups runs by the value of a field. Runs must be added newest first."""

    def __init__(self, by: Field) -> None:
        self._by = by
        self.members: dict[Value | None, list[Run]] = {}
        """The runs for each value, ordered by each group's newest run."""

    def add(self, run: Run) -> None:
        self.members.setdefault(run.get(self._by), []).append(run)

    def place(self, value: Value | None, orders: Sequence[Order]) -> list[tuple[int, float, bytes]]:
        """Return the sort key of the group with this ``value``.

        Sorting by the grouping field uses the value itself. Any other field uses the mean over the group's runs.
        """
        return [
            sort_key_of(
                value if order.field == self._by else _mean(self.members[value], order.field),
                order.descending,
            )
            for order in orders
        ]

    def without_aggregates(self, value: Value | None) -> RunGroup:
        runs = self.members[value]
        condition = "is null" if value is None else f"= {format_literal(value)}"
        return RunGroup(
            value=value,
            filter=f"{self._by.text} {condition}",
            runs=len(runs),
            statuses=Counter(run.job.outcome or run.job.status.value for run in runs),
            aggregates=[],
        )


def aggregate(runs: Sequence[Run], field: Field) -> Aggregate | None:
    """Return summary statistics of a field over the runs, or None if no run has a numeric value."""
    if field.kind is Kind.ATTRIBUTE and field.name not in NUMBERS:
        return None
    numbers = _numbers(runs, field)
    if not numbers:
        return None
    finite = list(filter(math.isfinite, numbers))
    mean, stdev = _mean_of(finite), None
    if mean is not None and len(finite) > 1:
        stdev = math.hypot(*(number - mean for number in finite)) / math.sqrt(len(finite) - 1)
    return Aggregate(
        runs=len(finite),
        not_finite=len(numbers) - len(finite),
        min=min(finite, default=None),
        mean=mean,
        max=max(finite, default=None),
        stdev=stdev,
    )


def _mean(runs: Sequence[Run], field: Field) -> float | None:
    return _mean_of(list(filter(math.isfinite, _numbers(runs, field))))


def _mean_of(numbers: Sequence[float]) -> float | None:
    if not numbers:
        return None
    # Divide first, since a sum of large numbers overflows. Clamping makes the mean of equal numbers exact.
    mean = sum(number / len(numbers) for number in numbers)
    return min(max(mean, min(numbers)), max(numbers))


def _numbers(runs: Sequence[Run], field: Field) -> list[float]:
    values = [run.get(field) for run in runs]
    if field.kind is Kind.TAG:
        values = [typed(value) if isinstance(value, str) else value for value in values]
    return [float(value) for value in values if type(value) is float or type(value) is int]
