"""Each node's load over the last day, sampled from its reports. It is in memory only, so a restart clears it."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from distroml.model.nodes.gpus import MAX_GPUS, GpuSample
from distroml.model.reports import NodeReport, WorkerPhase

SAMPLE_S: Final = 10.0
FINE_SAMPLES: Final = 360
"""The number of raw samples retained, covering one hour."""
MEAN_S: Final = 300.0
MEANS: Final = 288
"""The number of averages retained, covering one day."""
MAX_REPORT_AGE_S: Final = 15.0
"""The age above which a report is not sampled. Relayed reports arrive up to 10 s late."""
MAX_NODES: Final = 2048

_GIB: Final = 2**30
_LARGEST_HALF: Final = 65_504
_AT_WORK: Final = frozenset(
    {WorkerPhase.CONNECTING, WorkerPhase.RESTORING, WorkerPhase.TRAINING, WorkerPhase.FINISHING}
)


class GpuLoad(NamedTuple):
    """One GPU's utilization and memory use, stored to about three significant digits."""

    utilization_percent: float = math.nan
    memory_gib: float = math.nan


class Load(NamedTuple):
    """A node's load, as one sample or an average. Unreported values are NaN."""

    at_s: float
    """The sample time on the monotonic clock."""
    cpu_percent: float
    memory_percent: float
    disk_percent: float
    ranks: float
    gpus: Mapping[str, GpuLoad] = {}
    """The load of each GPU, by UUID."""


class _Seen(Protocol):
    @property
    def report(self) -> NodeReport: ...
    @property
    def age_s(self) -> float: ...
    @property
    def connected(self) -> bool: ...


class _Layout:
    """The binary record format of a node's load. At four bytes per GPU, 4,000 GPUs take 10 MB in all."""

    __slots__ = ("record", "uuids")

    def __init__(self, uuids: Iterable[str] = ()) -> None:
        self.uuids = tuple(uuids)
        self.record = struct.Struct(f"<d4f{2 * len(self.uuids)}e")

    def pack(self, load: Load) -> bytes:
        gpus = (load.gpus.get(uuid) or GpuLoad() for uuid in self.uuids)
        return self.record.pack(*load[:-1], *(value for gpu in gpus for value in gpu))

    def unpack(self, packed: bytearray) -> list[Load]:
        loads = []
        for at_s, cpu, memory, disk, ranks, *rest in self.record.iter_unpack(packed):
            gpus = dict(zip(self.uuids, map(GpuLoad, rest[::2], rest[1::2]), strict=True))
            loads.append(Load(at_s, cpu, memory, disk, ranks, gpus))
        return loads


class _Track:
    """One node's load history, packed because each of up to a thousand nodes has 648 records."""

    __slots__ = ("fine", "layout", "means", "unaveraged")

    def __init__(self) -> None:
        self.fine, self.means = bytearray(), bytearray()
        self.layout = _Layout()
        self.unaveraged = 0

    def add(self, load: Load) -> None:
        if load.gpus.keys() - self.layout.uuids:
            self._make_room(load.gpus)
        size = self.layout.record.size
        if self.unaveraged and load.at_s - self._first_unaveraged_s() >= MEAN_S:
            self.means += self.open_mean()
            del self.means[: -MEANS * size]
            self.unaveraged = 0
        self.fine += self.layout.pack(load)
        del self.fine[: -FINE_SAMPLES * size]
        self.unaveraged += 1

    def open_mean(self) -> bytes:
        """Return a record with the means of the samples that are not in ``means`` yet."""
        record = self.layout.record
        columns = zip(*record.iter_unpack(self.fine[-self.unaveraged * record.size :]), strict=True)
        return record.pack(*map(_mean_of_known, columns))

    def _first_unaveraged_s(self) -> float:
        record = self.layout.record
        return float(record.unpack_from(self.fine, -self.unaveraged * record.size)[0])

    def _make_room(self, uuids: Iterable[str]) -> None:
        """Pack all records again with these GPUs, and as many of the former ones as fit."""
        old = self.layout
        self.layout = _Layout(list(dict.fromkeys([*uuids, *old.uuids]))[:MAX_GPUS])
        for packed in (self.fine, self.means):
            packed[:] = b"".join(map(self.layout.pack, old.unpack(packed)))


class LoadHistory:
    """Each node's load: raw samples for the last hour and five-minute averages for the last day."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.monotonic = monotonic
        self.began_s = monotonic()
        self._due_s = -math.inf
        self._tracks: dict[str, _Track] = {}

    def sample_if_due(self, observed: Callable[[], Mapping[str, _Seen]]) -> None:
        """Sample all nodes if ``SAMPLE_S`` has passed, and forget nodes that are no longer observed."""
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
        """Return a node's load, oldest first: the last hour's samples, or the last day's ``means``."""
        track = self._tracks.get(node)
        if track is None:
            return []
        loads = track.layout.unpack(track.means + track.open_mean() if means else track.fine)
        from_s = self.monotonic() - (MEANS * MEAN_S if means else FINE_SAMPLES * SAMPLE_S)
        return [load for load in loads if load.at_s >= from_s]


def _mean_of_known(values: Sequence[float]) -> float:
    known = list(filter(math.isfinite, values))
    return sum(known) / len(known) if known else math.nan


def _load_of(report: NodeReport, at_s: float) -> Load:
    disk, limit = report.fullest_disk, report.memory_limit_bytes
    samples = report.gpus.samples[:MAX_GPUS] if report.gpus else ()
    return Load(
        at_s,
        _percent(report.cpu_percent),
        _percent(100 * report.memory_bytes / limit) if limit else math.nan,
        _percent(100 - 100 * disk.free_bytes / disk.size_bytes) if disk else math.nan,
        sum(fact.phase in _AT_WORK for fact in report.workers),
        {sample.uuid: _gpu_load(sample) for sample in samples},
    )


def _gpu_load(sample: GpuSample) -> GpuLoad:
    busy, used = sample.utilization_percent, sample.memory_used_bytes
    return GpuLoad(
        math.nan if busy is None else _percent(busy),
        math.nan if used is None else min(max(used / _GIB, 0.0), _LARGEST_HALF),
    )


def _percent(value: float) -> float:
    """Clamp a reported percentage to the range 0 to 100, so that it fits in a record."""
    return min(max(value, 0.0), 100.0)
