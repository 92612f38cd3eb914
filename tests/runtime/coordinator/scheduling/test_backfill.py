"""Small jobs fill gaps, and the job that waits starts when it would have without them."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from distroml.errors import InvalidSpec
from distroml.model import JobStatus
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.runtime.coordinator.monitoring.facts import ReconcilerSettings
from distroml.runtime.coordinator.scheduling.backfill import ending_s
from distroml.spec import Resources, Topology, convert_spec
from tests.runtime.coordinator.gpu_scenes import GpuScene
from tests.runtime.coordinator.racks import Racks
from tests.runtime.coordinator.scenes import why_waiting
from tests.runtime.coordinator.scheduling.test_sharing import PREEMPTS

HOUR = 3600
LARGE, SMALL = "vision-large", "vision-small"


def gap(
    nodes: str = "x1 y1", limit_s: int | None = 4 * HOUR, owner: str = "vision", **policy: Any
) -> Racks:
    """Two of four slots are free, and a large job waits for all."""
    scene = Racks(nodes, vision=policy, speech={}, robots={})
    scene.queue(f"{owner}-running", 2, time_limit_s=limit_s).settle()
    return scene.queue(LARGE, 4, priority=1)


def test_a_short_job_passes_and_says_why() -> None:
    scene = gap().queue("vision-long", time_limit_s=4 * HOUR).queue("vision-endless")
    assert not scene.queue(SMALL, time_limit_s=HOUR).waits(SMALL)
    assert "out of turn, since its time limit ends it before" in scene.job(SMALL).generation.reason
    assert why_waiting(scene).keys() == {LARGE, "vision-long", "vision-endless"}


def test_the_time_that_a_job_may_take_to_end_counts() -> None:
    margin_s = int(ending_s(ReconcilerSettings()))
    assert gap().queue(SMALL, time_limit_s=4 * HOUR - margin_s).waits(SMALL)
    assert not gap().queue(SMALL, time_limit_s=4 * HOUR - margin_s - 60).waits(SMALL)


def test_the_gap_shrinks_as_time_passes() -> None:
    scene = gap()
    scene.passes(3 * HOUR)
    assert scene.queue(SMALL, time_limit_s=HOUR).waits(SMALL)


def test_nothing_passes_if_no_limit_tells_when_the_large_job_starts() -> None:
    assert gap(limit_s=None).queue(SMALL, time_limit_s=1).waits(SMALL)


@pytest.mark.parametrize(
    ("nodes", "asked", "waits"),
    [("n1 n2", None, True), ("n1 n2", True, False), ("x1 y1", False, True)],
)
def test_without_labels_only_a_job_that_asks_passes(
    nodes: str, asked: bool | None, waits: bool
) -> None:
    assert gap(nodes).queue(SMALL, time_limit_s=HOUR, backfill=asked).waits(SMALL) is waits


def test_backfill_requires_a_time_limit() -> None:
    with pytest.raises(InvalidSpec, match="backfill needs time_limit_s"):
        convert_spec({"backfill": True})


def test_a_job_that_was_paused_counts_with_what_is_left_of_its_limit() -> None:
    scene = Racks("x1 y1", vision={})
    scene.queue(SMALL, time_limit_s=10 * HOUR).settle()
    scene.log.ok(PauseJob(job_id=SMALL))
    scene.log.ok(ReleaseSlots(job_id=SMALL, generation=1, step=1, ran_s=9 * HOUR, kept="saved"))
    scene.queue("vision-running", 2, time_limit_s=4 * HOUR).settle()
    scene.queue(LARGE, 4, priority=1).log.ok(ResumeJob(job_id=SMALL))
    assert scene.settle().keys() == {"vision-running", SMALL}


def test_nothing_passes_a_job_that_may_preempt_before_the_limit() -> None:
    scene = gap(preemption=PREEMPTS | {"min_run_s": 600})
    assert scene.queue(SMALL, time_limit_s=HOUR).waits(SMALL)


def test_nothing_passes_while_a_lost_node_may_come_back_and_let_the_large_job_start() -> None:
    scene = Racks("x1 y1 z1", vision={})
    scene.queue("vision-running", 2, time_limit_s=4 * HOUR, node_selector="node=x1").settle()
    scene.goes("z1")
    assert scene.queue(LARGE, 4).queue(SMALL, time_limit_s=HOUR).waits(SMALL)
    scene.passes(scene.settings.return_wait_s)
    assert not scene.waits(SMALL)


def test_a_small_job_leaves_the_large_one_its_quota() -> None:
    assert gap(owner="speech", quota={"slots": 4}).queue(SMALL, time_limit_s=HOUR).waits(SMALL)


def test_passing_costs_the_large_job_neither_its_turn_nor_its_slots() -> None:
    scene = gap(owner="speech")
    assert not scene.queue(SMALL, time_limit_s=HOUR).waits(SMALL)
    assert scene.queue("robots-endless").waits("robots-endless")
    scene.end(SMALL).end("speech-running")
    assert scene.settle().keys() == {LARGE}


def test_a_job_that_comes_while_the_gap_is_full_does_not_get_the_turn() -> None:
    scene = gap(owner="speech")
    assert not scene.queue(SMALL, 2, time_limit_s=HOUR).waits(SMALL)
    assert "vision" not in scene.log.state.start_debts
    scene.queue("robots-endless").settle()
    assert scene.log.state.claims == {"vision": LARGE}


def test_an_elastic_job_takes_the_gap_that_there_is() -> None:
    resources = Resources(workers=4, min_workers=1)
    assert gap().queue(SMALL, resources=resources, time_limit_s=HOUR).settle()[SMALL] == 2


def test_a_job_that_waits_for_gpus_goes_by_the_limits_of_those_that_have_them() -> None:
    scene = GpuScene(a=4)
    scene.queue("brief", gpus=0, time_limit_s=HOUR).queue("running", 2, time_limit_s=4 * HOUR)
    scene.settle().queue("large", 4)
    for job_id, hours in {"long": 5, "short": 2}.items():
        scene.queue(job_id, time_limit_s=hours * HOUR, backfill=True)
    scene.settle()
    assert [len(scene.gpus(one)) for one in ("large", "long", "short")] == [0, 0, 1]


class Planned(NamedTuple):
    project: str
    workers: int
    hours: int | None
    """Its time limit, to which it runs. One without ends when nothing else does."""
    fields: dict[str, Any]


def _jobs(projects: list[str], shapes: list[dict[str, Any]]) -> st.SearchStrategy[list[Planned]]:
    hours = st.sampled_from([1, 1, 2, 3, 5, 8, None])
    job = st.builds(
        Planned, st.sampled_from(projects), st.integers(1, 4), hours, st.sampled_from(shapes)
    )
    return st.lists(job, min_size=2, max_size=6)


def _starts(
    running: list[Planned], large: Planned, later: list[Planned], *, backfill: bool
) -> dict[str, float]:
    """In which hour the large job and each later one starts."""
    scene = Racks("x1 x2 y1 y2", vision={}, speech={})
    limits: dict[str, float] = {}
    starts: dict[str, float] = {}

    def queue(name: str, job: Planned, may_pass: bool) -> None:
        job_id, limit_s = f"{job.project}-{name}", job.hours and job.hours * HOUR
        limits[job_id] = job.hours or 100
        scene.queue(
            job_id,
            job.workers,
            time_limit_s=limit_s,
            backfill=may_pass and bool(limit_s),
            **job.fields,
        )

    for number, job in enumerate(running):
        queue(f"running{number}", job, False)
    for job_id in limits.keys() - scene.settle().keys():
        scene.end(job_id)
    queue("large", large, False)
    scene.settle()
    for number, job in enumerate(later):
        queue(str(number), job, backfill)
    hour = 0.0
    while at_work := scene.settle():
        ends = {job_id: starts.setdefault(job_id, hour) + limits[job_id] for job_id in at_work}
        scene.passes((min(ends.values()) - hour) * HOUR)
        hour = min(ends.values())
        for job_id in (one for one, end in ends.items() if end == hour):
            scene.end(job_id)
    assert all(job.status is JobStatus.CANCELLED for job in scene.log.state.jobs.values())
    return starts


_SHAPES = [{}, {}, {"topology": Topology(pack="rack", required=True)}, {"node_selector": "rack=x"}]


@pytest.mark.integration
@settings(deadline=None, derandomize=True, max_examples=40)
@given(_jobs(["vision"], [{}]), st.integers(5, 8), _jobs(["vision"], [{}]))
def test_no_job_of_a_line_starts_later_than_without_backfill(
    running: list[Planned], workers: int, later: list[Planned]
) -> None:
    large = Planned("vision", workers, 2, {})
    strict, filled = (_starts(running, large, later, backfill=one) for one in (False, True))
    assert not {job_id for job_id, hour in filled.items() if hour > strict[job_id]}


@pytest.mark.integration
@settings(deadline=None, derandomize=True, max_examples=40)
@given(
    _jobs(["vision", "speech"], _SHAPES),
    st.sampled_from(
        [
            (8, {}),
            (6, {}),
            (4, _SHAPES[2]),
            (4, _SHAPES[3]),
            (6, {"topology": Topology(spread="rack", required=True)}),
        ]
    ),
    _jobs(["vision", "speech"], _SHAPES),
)
@example(
    [Planned("vision", 1, 2, {}), Planned("speech", 3, 2, {})],
    (8, {}),
    [Planned("vision", 1, 1, {}), Planned("speech", 3, 1, _SHAPES[2])],
)
def test_the_large_job_starts_no_later_whatever_passes_it(
    running: list[Planned], shape: tuple[int, dict[str, Any]], later: list[Planned]
) -> None:
    large = Planned("vision", shape[0], 2, shape[1])
    strict, filled = (_starts(running, large, later, backfill=one) for one in (False, True))
    assert filled.get(LARGE, math.inf) <= strict[LARGE]
