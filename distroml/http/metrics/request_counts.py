"""HTTP response counts and latencies for ``/metrics``.

Plain dictionaries suffice, because all updates happen in the event loop. The locks and label checks of
prometheus_client would cost more than a small handler.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_BOUNDS = (*map(str, _BUCKETS_S), "+Inf")


class _Durations:
    def __init__(self) -> None:
        self.counts = [0] * len(_BOUNDS)
        self.sum_s = 0.0


class RequestCounts(Collector):
    """Response counts and latencies of one HTTP server."""

    def __init__(self) -> None:
        self._requests: defaultdict[tuple[str, str, int], int] = defaultdict(int)
        self._durations: defaultdict[tuple[str, str], _Durations] = defaultdict(_Durations)

    def count(self, method: str, route: str, code: int, duration_s: float | None) -> None:
        """Count one response; ``duration_s`` is None for streams."""
        self._requests[method, route, code] += 1
        if duration_s is not None:
            durations = self._durations[method, route]
            durations.counts[bisect_left(_BUCKETS_S, duration_s)] += 1
            durations.sum_s += duration_s

    def collect(self) -> Iterator[Metric]:
        requests = CounterMetricFamily(
            "distroml_http_requests_total",
            "HTTP requests served.",
            labels=("method", "route", "code"),
        )
        for (method, route, code), count in self._requests.items():
            requests.add_metric((method, route, str(code)), count)
        histogram = HistogramMetricFamily(
            "distroml_http_request_duration_seconds",
            "Time to serve an HTTP request, excluding streams.",
            labels=("method", "route"),
        )
        for labels, durations in self._durations.items():
            buckets = list(zip(_BOUNDS, accumulate(durations.counts), strict=True))
            histogram.add_metric(labels, buckets, durations.sum_s)
        yield from (requests, histogram)
