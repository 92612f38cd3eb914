"""The load of each node over the last day, sampled from its reports. It is kept in memory, and begins with this process."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, Protocol

from distroml.model.reports import NodeReport, WorkerPhase

SAMPLE_S: Final = 10.0
FINE_SAMPLES: Final = 360
"""An hour."""
MEAN_S: Final = 300.0
MEANS: Final = 288
"""A day."""
MAX_REPORT_AGE_S: Final = 15.0
"""An older report leaves a gap. Learners hear of each other up to 10 s late."""
MAX_NODES: Final = 1024

_RECORD: Final = struct.Struct("<d4f")
_AT_WORK: Final = frozenset(
    {WorkerPhase.CONNECTING, WorkerPhase.RESTORING, WorkerPhase.TRAINING, WorkerPhase.FINISHING}
)


class Load(NamedTuple):
    """A sample, or a mean of samples. NaN is what the node has not reported."""

    at_s: float
    """By the monotonic clock."""
    cpu_percent: float
    memory_percent: float
    disk_percent: float
    ranks: float


class _Seen(Protocol):
    @property
    def report(self) -> NodeReport: ...
    @property
    def age_s(self) -> float: ...
    @property
    def connected(self) -> bool: ...


class _Track:
    """Packed, since there are 648 records for each of up to a thousand nodes."""

    __slots__ = ("fine", "means", "unaveraged")

    def __init__(self) -> None:
        self.fine, self.means = bytearray(), bytearray()
        self.unaveraged = 0

    def add(self, load: Load) -> None:
        if self.unaveraged and load.at_s - self._first_unaveraged_s() >= MEAN_S:
            self.means += _RECORD.pack(*self.open_mean())
            del self.means[: -MEANS * _RECORD.size]
            self.unaveraged = 0
        self.fine += _RECORD.pack(*load)
        del self.fine[: -FINE_SAMPLES * _RECORD.size]
        self.unaveraged += 1

    def open_mean(self) -> Load:
        columns = zip(*_loads(self.fine[-self.unaveraged * _RECORD.size :]), strict=True)
        return Load(*(sum(column) / self.unaveraged for column in columns))

    def _first_unaveraged_s(self) -> float:
        return float(_RECORD.unpack_from(self.fine, -self.unaveraged * _RECORD.size)[0])


class LoadHistory:
    """Samples of the last hour, and means of five minutes for the last day."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.monotonic = monotonic
        self.began_s = monotonic()
        self._due_s = -math.inf
        self._tracks: dict[str, _Track] = {}

    def sample_if_due(self, observed: Callable[[], Mapping[str, _Seen]]) -> None:
        """Call it often. Nodes that are no longer observed are forgotten."""
        now_s = self.monotonic()
        if now_s < self._due_s:
            return
        self._due_s = now_s + SAMPLE_S
        nodes = observed()
        for name in self._tracks.keys() - nodes.keys():
            del self._tracks[name]
        for name, seen in nodes.items():
            if not seen.connected or seen.age_s > MAX_REPORT_AGE_S:
                continue
            if name not in self._tracks and len(self._tracks) < MAX_NODES:
                self._tracks[name] = _Track()
            if track := self._tracks.get(name):
                track.add(_load_of(seen.report, now_s))

    def of(self, node: str, *, means: bool) -> list[Load]:
        """The oldest first: the samples of the last hour, or the means of the last day."""
        track = self._tracks.get(node)
        if track is None:
            return []
        loads = [*_loads(track.means), track.open_mean()] if means else _loads(track.fine)
        from_s = self.monotonic() - (MEANS * MEAN_S if means else FINE_SAMPLES * SAMPLE_S)
        return [one for one in loads if one.at_s >= from_s]


def _loads(packed: bytearray) -> list[Load]:
    return [Load(*fields) for fields in _RECORD.iter_unpack(packed)]


def _load_of(report: NodeReport, at_s: float) -> Load:
    disk, limit = report.fullest_disk, report.memory_limit_bytes
    return Load(
        at_s,
        _percent(report.cpu_percent),
        _percent(100 * report.memory_bytes / limit) if limit else math.nan,
        _percent(100 - 100 * disk.free_bytes / disk.size_bytes) if disk else math.nan,
        sum(fact.phase in _AT_WORK for fact in report.workers),
    )


def _percent(value: float) -> float:
    """Whatever a peer reports has to fit into a record."""
    return min(max(value, 0.0), 100.0)
