"""The load of nodes is kept for a day, and no longer."""

from __future__ import annotations

import math

from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator.monitoring.load_history import (
    FINE_SAMPLES,
    MEANS,
    SAMPLE_S,
    LoadHistory,
)
from distroml.runtime.coordinator.monitoring.observations import ObservedNode


class Recorder:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.loads = LoadHistory(lambda: self.now_s)

    def hear(self, after_s: float, cpu_percent: float, *phases: WorkerPhase, of: str = "a") -> None:
        self.now_s += after_s
        workers = tuple(
            WorkerFact(job_id="j", run_id="r", generation=1, rank=0, phase=one) for one in phases
        )
        report = NodeReport(
            node=of,
            incarnation=1,
            sequence=1,
            at=0,
            slots=4,
            cpu_percent=cpu_percent,
            workers=workers,
        )
        self.loads.sample_if_due(lambda: {of: ObservedNode(report, 0.1, True)})


def test_an_hour_of_samples_and_a_day_of_means_are_kept() -> None:
    one = Recorder()
    for number in range(30 * FINE_SAMPLES):
        one.hear(SAMPLE_S, 20 + 40 * (number % 2))
    samples, means = (one.loads.of("a", means=wanted) for wanted in (False, True))
    assert (len(samples), {load.cpu_percent for load in samples}) == (FINE_SAMPLES, {20, 60})
    assert (len(means), {load.cpu_percent for load in means}) == (MEANS, {40})
    one.now_s += 3601
    assert one.loads.of("a", means=False) == []


def test_reports_between_samples_spares_and_impossible_values_are_left_out() -> None:
    one = Recorder()
    one.hear(0, 1e300, WorkerPhase.TRAINING, WorkerPhase.SPARE, WorkerPhase.EXITED)
    one.hear(1, 5)
    (load,) = one.loads.of("a", means=False)
    assert (load.cpu_percent, load.ranks, math.isnan(load.disk_percent)) == (100, 1, True)


def test_a_removed_node_is_forgotten() -> None:
    one = Recorder()
    one.hear(0, 5)
    one.hear(SAMPLE_S, 5, of="b")
    assert one.loads.of("a", means=True) == []
