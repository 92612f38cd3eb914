"""Looking at the head of the queue only never changes who starts."""

from __future__ import annotations

from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import JobStatus
from distroml.model.commands import AnyCommand, CancelJob, Entry
from distroml.runtime.coordinator.scheduling.placement import Request
from distroml.runtime.coordinator.scheduling.queue_window import (
    RelevantStateCache,
    contenders,
    queue_window,
    relevant_state,
)
from distroml.runtime.coordinator.scheduling.scheduler import Schedule, schedule
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import InitFrom
from tests.builders import Log, form, imports, members, node, submit

SLOTS = 4


def queue_of(jobs: list[tuple[int, int]]) -> ClusterState:
    """Two nodes of 2 slots and one QUEUED job per (workers, priority)."""
    log = Log()
    log.ok(node("a", slots=2))
    log.ok(node("b", slots=2))
    for number, (workers, priority) in enumerate(jobs):
        log.ok(submit(f"job-{number}", workers=workers, priority=priority))
    return log.state


def started(state: ClusterState) -> Schedule:
    requests = [
        Request(
            job_id=job.job_id,
            workers=job.spec.resources.workers,
            priority=job.spec.priority,
            submit_index=job.submit_index,
        )
        for job in state.active_jobs()
    ]
    hosts = [Host(node=name, incarnation=1, slots=2, free=2) for name in "ab"]
    return schedule(requests, hosts)


@given(
    st.lists(st.tuples(st.integers(1, 2 * SLOTS), st.integers(0, 2)), max_size=25),
    st.integers(SLOTS, 10),
)
def test_the_same_jobs_start_at_the_same_places(jobs: list[tuple[int, int]], window: int) -> None:
    state = queue_of(jobs)
    assert started(queue_window(state, window)).placements == started(state).placements


def test_a_short_queue_is_looked_at_as_it_is() -> None:
    state = queue_of([(1, 0)] * 3)
    assert queue_window(state, 3) is state


def test_only_queued_jobs_are_left_out() -> None:
    log = Log()
    log.state = queue_of([(1, 0)] * 6)
    log.sequence = 100
    log.ok(form("job-5", 1, members("a")))
    seen = queue_window(log.state, 2)
    assert list(seen.jobs) == ["job-0", "job-1", "job-5"]
    assert seen.jobs["job-5"].status is JobStatus.STARTING
    assert (seen.index, seen.nodes) == (log.state.index, log.state.nodes)


def test_jobs_that_ended_are_seen_until_all_nodes_know_of_it() -> None:
    log = Log()
    log.state = queue_of([(1, 0)] * 3)
    log.sequence = 100
    log.ok(CancelJob(job_id="job-1", reason="r"))
    assert relevant_state(log.state, log.state.index - 1) is log.state
    assert list(relevant_state(log.state, log.state.index).jobs) == ["job-0", "job-2"]


def test_jobs_that_never_fit_hide_nobody() -> None:
    state = queue_of([(99, 5)] * 10 + [(1, 0)])
    assert "job-10" in queue_window(state, 2).jobs


def test_jobs_with_an_unmatched_selector_hide_no_other_job() -> None:
    log = Log()
    log.ok(node("a", slots=2))
    for number in range(10):
        log.ok(submit(f"job-{number}", workers=1, node_selector="kind=gpu"))
    log.ok(submit("plain", workers=1))
    assert list(queue_window(log.state, 2).jobs) == ["job-0", "job-1", "plain"]
    assert "plain" in contenders(log.state).jobs


def test_of_a_sweep_that_begins_with_one_checkpoint_one_job_keeps_it() -> None:
    log = Log()
    log.ok(node("a", slots=2))
    log.ok(imports("base", 1))
    log.ok(submit("job-a"))
    log.ok(submit("job-b"))
    for number in range(10):
        log.ok(submit(f"job-{number}", init_from=InitFrom(job="base")))
    assert list(queue_window(log.state, 2).jobs) == ["base", "job-a", "job-b", "job-0"]


_JOB_IDS = st.integers(0, 11).map("job-{}".format)
_SUBMITS = st.builds(submit, _JOB_IDS, workers=st.sampled_from([1, 3]), priority=st.integers(0, 1))
_OTHERS = st.builds(CancelJob, job_id=_JOB_IDS, reason=st.just("r")) | st.just(node("b", slots=2))


@pytest.mark.integration
@pytest.mark.parametrize("most_jobs", [100, 6], ids=["with room", "with evictions"])
@given(
    steps=st.lists(
        st.tuples(st.one_of(_SUBMITS, _SUBMITS, _OTHERS), st.integers(0, 3)), max_size=25
    )
)
def test_a_present_part_that_is_kept_equals_one_that_is_found_anew(
    most_jobs: int, steps: list[tuple[AnyCommand, int]]
) -> None:
    log, kept = Log(), RelevantStateCache(window=2)
    log.ok(node("a", slots=2))
    for command, lag in steps:
        with mock.patch("distroml.consensus.handlers.jobs.MAX_JOBS", most_jobs):
            applied = log(command)
        kept.applied(applied.state, Entry("a", 1, 1, 1, 1.0, command), applied.events)
        for by_all in (log.state.index - lag, log.state.index - 1):
            part = relevant_state(log.state, by_all, 2)
            assert kept.of(log.state, by_all) == part


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from([1, 3, 9]), st.integers(0, 1)), min_size=12, max_size=30))
def test_the_contenders_alone_give_the_same_starts_and_hold_up_the_same(
    jobs: list[tuple[int, int]],
) -> None:
    state = queue_of(jobs)
    few, whole = started(contenders(state)), started(state)
    assert replace(few, waiting={}, obstacles={}) == replace(whole, waiting={}, obstacles={})
    assert few.obstacles.items() <= whole.obstacles.items()
    assert len(contenders(state).jobs) <= 3 * (SLOTS + 1)


def test_a_job_that_is_submitted_behind_the_window_needs_no_look_at_the_others() -> None:
    log, kept = Log(), RelevantStateCache(window=2)
    log.state = queue_of([(1, 0)] * 3)
    log.sequence = log.state.index
    before = kept.of(log.state, 0).jobs
    for job_id, priority, is_behind in (("late", 0, True), ("urgent", 1, False)):
        command = submit(job_id, workers=1, priority=priority)
        applied = log(command)
        kept.applied(log.state, Entry("a", 1, 1, 1, 1.0, command), applied.events)
        assert kept.leaves_out(log.state, job_id) is is_behind
        assert (kept.of(log.state, 0).jobs is before) is is_behind
