"""What the API shows of one metric over steps. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.http.services import Series
from distroml.http.views.jobs import not_finite


class SeriesView(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One metric over steps; ``steps`` and ``values`` have the same length."""

    name: str
    steps: list[int]
    values: list[float | None]
    not_finite: Annotated[
        dict[str, str],
        Meta(
            description="by step, what null stands for, since JSON has no such number: NaN, Infinity or -Infinity"
        ),
    ] = {}
    total: Annotated[int, Meta(description="points in the range before thinning")]
    whole_from_step: Annotated[
        int,
        Meta(
            description="the first step from which on all points are kept: a very long run keeps the lowest and the highest "
            "values of its older steps only; left out where all of the range is kept"
        ),
    ] = 0


def series_view(name: str, series: Series) -> SeriesView:
    """A series of history as a document."""
    at_step = dict(zip(map(str, series.steps), series.values, strict=True))
    return SeriesView(
        name=name,
        steps=list(series.steps),
        values=list(series.values),
        not_finite=not_finite(at_step),
        total=series.total,
        whole_from_step=series.whole_from_step,
    )
