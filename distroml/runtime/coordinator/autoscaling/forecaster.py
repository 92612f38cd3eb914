"""Cached forecasts, computed in a thread and rate-limited by their CPU cost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from distroml.common.lru import put_newest
from distroml.common.pacing import paced
from distroml.consensus.state import ClusterState
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.autoscaling.forecast import Forecast, Gangs, forecast
from distroml.runtime.coordinator.autoscaling.supply import (
    ExternalPool,
    ReportSummary,
    summarize_report,
)

FREE_S: Final = 0.01
"""The CPU time below which a forecast is recomputed after every change."""
KEPT_PER_COST: Final = 30.0
"""The cache lifetime of a costlier forecast, as a multiple of its CPU time."""
MAX_KEPT: Final = 4


class CachedForecast(NamedTuple):
    """A cached forecast with its inputs and expiry time."""

    forecast: Forecast
    state: ClusterState
    heard: dict[str, ReportSummary]
    good_until_s: float


class Forecaster:
    """The forecast cache shared by the API, the metrics and the leader's autoscaler."""

    def __init__(
        self, state: Callable[[], ClusterState], report: Callable[[str], NodeReport | None]
    ) -> None:
        self._state, self._report = state, report
        self._lock = asyncio.Lock()
        self._gangs = Gangs()
        self._kept: dict[ExternalPool | None, CachedForecast] = {}

    async def get(
        self, external: ExternalPool | None = None, *, fresh: bool = False
    ) -> CachedForecast:
        """Return a forecast, which in a large cluster may be seconds old unless ``fresh`` is set."""
        async with self._lock:
            cached = self._kept.get(external)
            if cached and not fresh and time.monotonic() < cached.good_until_s:
                return cached
            state = self._state()
            reports = ((name, self._report(name)) for name in state.nodes)
            heard = {name: summarize_report(report) for name, report in reports if report}
            if cached and cached.state is state and cached.heard == heard:
                return cached
            entry = await asyncio.to_thread(self._make, state, heard, external)
            put_newest(self._kept, external, entry, MAX_KEPT)
            return entry

    def _make(
        self, state: ClusterState, heard: dict[str, ReportSummary], external: ExternalPool | None
    ) -> CachedForecast:
        began_s = time.thread_time()
        result = forecast(state, heard, external, self._gangs, paced)
        cost_s = time.thread_time() - began_s
        kept_s = KEPT_PER_COST * cost_s if cost_s > FREE_S else 0.0
        return CachedForecast(result, state, heard, time.monotonic() + kept_s)
