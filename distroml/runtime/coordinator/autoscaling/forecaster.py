"""Computes forecasts in a thread, and only as often as they change and the node can afford."""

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
from distroml.runtime.coordinator.autoscaling.supply import ExternalPool, Heard, heard_in

FREE_S: Final = 0.01
"""A forecast that takes less CPU time is made again after every change."""
KEPT_PER_COST: Final = 30.0
"""Otherwise it is used for this multiple of its CPU time."""
MAX_KEPT: Final = 4


class Made(NamedTuple):
    """A forecast with what it was made of."""

    forecast: Forecast
    state: ClusterState
    heard: dict[str, Heard]
    good_until_s: float


class Forecaster:
    """Shared by the API, the metrics and the leader's autoscaler."""

    def __init__(
        self, state: Callable[[], ClusterState], report: Callable[[str], NodeReport | None]
    ) -> None:
        self._state, self._report = state, report
        self._lock = asyncio.Lock()
        self._gangs = Gangs()
        self._kept: dict[ExternalPool | None, Made] = {}

    async def get(self, external: ExternalPool | None = None, *, fresh: bool = False) -> Made:
        """The forecast. Unless it is to be ``fresh``, it may be some seconds old in a large cluster."""
        async with self._lock:
            kept = self._kept.get(external)
            if kept and not fresh and time.monotonic() < kept.good_until_s:
                return kept
            state = self._state()
            reports = ((name, self._report(name)) for name in state.nodes)
            heard = {name: heard_in(report) for name, report in reports if report}
            if kept and kept.state is state and kept.heard == heard:
                return kept
            made = await asyncio.to_thread(self._make, state, heard, external)
            put_newest(self._kept, external, made, MAX_KEPT)
            return made

    def _make(
        self, state: ClusterState, heard: dict[str, Heard], external: ExternalPool | None
    ) -> Made:
        began_s = time.thread_time()
        found = forecast(state, heard, external, self._gangs, paced)
        cost_s = time.thread_time() - began_s
        kept_s = KEPT_PER_COST * cost_s if cost_s > FREE_S else 0.0
        return Made(found, state, heard, time.monotonic() + kept_s)
