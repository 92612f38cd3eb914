"""The API representation of a metric series."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.errors import InvalidRequest
from distroml.http.services import Series
from distroml.http.views.jobs import not_finite


class SeriesView(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The values of one metric over steps, as parallel arrays."""

    name: str
    rank: Annotated[
        int | None, Meta(description="reporting rank; omitted unless ranks were requested")
    ] = None
    steps: list[int]
    values: list[float | None]
    times: Annotated[
        list[float | None],
        Meta(
            description="when each value was reported, in Unix seconds by the clock of its rank's host; "
            "null where that is not known"
        ),
    ] = []
    means: Annotated[
        list[float | None],
        Meta(
            description="mean of the finite values since the previous point, for smoothing, since downsampling keeps the extremes; omitted if the series was not downsampled or the other values are unavailable"
        ),
    ] = []
    not_finite: Annotated[
        dict[str, str],
        Meta(
            description="values that are null because JSON cannot represent them, by step: NaN, Infinity or -Infinity"
        ),
    ] = {}
    total: Annotated[int, Meta(description="points in the range before downsampling")]
    whole_from_step: Annotated[
        int,
        Meta(
            description="first step stored at full resolution; a very long run retains only the minima and maxima of older steps; omitted if the whole range has full resolution"
        ),
    ] = 0


def check_steps(from_step: int, to_step: int | None) -> None:
    """Raise InvalidRequest if ``to_step`` is before ``from_step``."""
    if to_step is not None and to_step < from_step:
        raise InvalidRequest(
            f"to_step ({to_step}) is before from_step ({from_step}).", field="to_step"
        )


def series_view(name: str, series: Series, rank: int | None = None, *, times: bool) -> SeriesView:
    """Build the API representation of a metric series. ``times`` adds its timestamps and means."""
    at_step = dict(zip(map(str, series.steps), series.values, strict=True))
    return SeriesView(
        name=name,
        rank=rank,
        steps=list(series.steps),
        values=list(series.values),
        times=[at and round(at, 3) for at in series.times] if times else [],
        means=list(series.means) if times else [],
        not_finite=not_finite(at_step),
        total=series.total,
        whole_from_step=series.whole_from_step,
    )
