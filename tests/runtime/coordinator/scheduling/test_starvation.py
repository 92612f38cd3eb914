"""A large job starts although small ones never stop coming, and no slot is kept free for a job that cannot use it."""

from __future__ import annotations

from collections import Counter
from itertools import count
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model import commands as c
from distroml.spec import Resources
from tests.consensus.handlers.test_projects import change
from tests.runtime.coordinator.scenes import why_waiting
from tests.runtime.coordinator.scheduling.test_sharing import PREEMPTS, Shared

LARGE = "vision-large"
LONGEST = 3
"""Rounds that a small job runs at most."""
PATIENCE = 40


class Stream(NamedTuple):
    """A project that always has ``waiting`` small jobs in its queue."""

    project: str
    workers: int = 1
    rounds: tuple[int, ...] = (1,)
    """How long its jobs run, in turn."""
    waiting: int = 2
    selector: str = ""


class Busy:
    """Plays streams in rounds."""

    def __init__(self, scene: Shared, *streams: Stream) -> None:
        self.scene, self._streams = scene, streams
        self._numbers = count()
        self._left: dict[str, int] = {}

    def round(self) -> None:
        for job in self.scene.assigned:
            if job.job_id in self._left:
                self._left[job.job_id] -= 1
                if not self._left[job.job_id]:
                    self.scene.end(job.job_id).log.ok(c.RemoveJob(job_id=job.job_id))
        queued = (job for job in self.scene.log.state.jobs.values() if job.generation is None)
        waiting = Counter(job.job_id.rpartition(".")[0] for job in queued)
        for place, one in enumerate(self._streams):
            name = f"{one.project}-{place}"
            for _ in range(one.waiting - waiting[name]):
                number = next(self._numbers)
                self._left[f"{name}.{number}"] = one.rounds[number % len(one.rounds)]
                self.scene.queue(f"{name}.{number}", one.workers, node_selector=one.selector)
        self.scene.settle()

    def starts(self, within: int = PATIENCE) -> bool:
        """Whether the large job does within so many rounds."""
        for _ in range(within):
            self.round()
            if self.scene.job(LARGE).status is not JobStatus.QUEUED:
                return True
        return False


_NAMES = ("vision", "speech", "robots")
_PROJECTS = st.fixed_dictionaries(
    dict.fromkeys(_NAMES, st.fixed_dictionaries({"weight": st.integers(1, 3)}))
)
_ROUNDS = st.lists(st.integers(1, LONGEST), min_size=1, max_size=3).map(tuple)
_SELECTORS = st.sampled_from(["", "node=a", "node=b"])


@pytest.mark.integration
@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    _PROJECTS,
    st.lists(
        st.builds(
            Stream,
            st.sampled_from(_NAMES),
            st.integers(1, 2),
            _ROUNDS,
            st.integers(1, 3),
            _SELECTORS,
        ),
        min_size=1,
        max_size=4,
    ),
    st.sampled_from(
        [(6, "", False), (5, "", False), (4, "", True), (4, "node=a", False), (2, "node=b", False)]
    ),
    st.integers(0, 3),
)
def test_a_large_job_starts_whatever_small_ones_keep_coming(
    projects: dict[str, Any], streams: list[Stream], large: tuple[int, str, bool], before: int
) -> None:
    busy = Busy(Shared(4, **projects).with_node("b", 2), *streams)
    for _ in range(before):
        busy.round()
    workers, selector, one_node = large
    resources = Resources(workers=workers, one_node=one_node)
    busy.scene.queue(LARGE, resources=resources, node_selector=selector)
    assert busy.starts()


@pytest.mark.integration
@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    _PROJECTS,
    st.lists(
        st.builds(
            Stream, st.sampled_from(_NAMES[1:]), st.just(1), _ROUNDS, st.just(6), st.just("")
        ),
        min_size=1,
        max_size=2,
    ),
    st.integers(1, 3),
    st.integers(2, 3),
)
def test_slots_reserved_for_a_large_job_are_not_given_away(
    projects: dict[str, Any], streams: list[Stream], endless: int, workers: int
) -> None:
    """Its project has a job that never ends, so it may be the others' turn for good. Then they get all slots."""
    busy = Busy(Shared(6, **projects).queue("vision-endless", endless), *streams)
    busy.round()
    busy.scene.queue(LARGE, workers)
    for _ in range(4 * LONGEST):
        if busy.starts(within=1):
            return
        if sum(busy.scene.log.state.slots_used().values()) < 6:
            assert busy.starts(within=LONGEST)
            return


def kept_free(level: int | None = None) -> Shared:
    """Two slots are free for a job of three, and the project that waits beside them is about to have none."""
    scene = Shared(4, vision={}, speech={})
    scene.log.state = replace(scene.log.state, level=level or scene.log.state.level)
    scene.queue("vision-1").queue("speech-1").settle()
    scene.queue(LARGE, 3).queue("speech-2").queue("speech-3").settle()
    return scene


def test_the_turn_is_kept_while_the_others_drain() -> None:
    scene = kept_free()
    assert scene.end("speech-1").settle() == {"vision-1": 1, LARGE: 3}
    assert not scene.log.state.claims


def test_nothing_is_claimed_while_the_cluster_is_being_upgraded() -> None:
    assert not kept_free(level=9).log.state.claims


def test_a_job_that_can_never_run_does_not_cost_its_project_the_turn() -> None:
    scene = kept_free().queue("vision-huge", 99, priority=1)
    assert LARGE in scene.end("speech-1").settle()


def test_urgent_job_keeps_its_projects_turn_within_the_fair_share() -> None:
    scene = kept_free().queue("vision-urgent", priority=1).end("speech-1")
    assert scene.settle().keys() >= {"vision-1", "vision-urgent"}
    scene = kept_free().end("speech-1")
    for number in range(3):
        scene.queue(f"vision-urgent{number}", priority=1)
    assert Counter(one[:6] for one in scene.settle()) == {"vision": 2, "speech": 2}


def test_a_claim_keeps_nothing_free_once_its_job_cannot_run() -> None:
    for command in (c.CancelJob(job_id=LARGE, reason="r"), change(quota={"slots": 2})):
        scene = kept_free()
        scene.log.ok(command)
        assert scene.settle().keys() >= {"speech-2", "speech-3"}


class TestNodesThatAJobCannotUse:
    @staticmethod
    def scene(**vision: Any) -> Shared:
        return Shared(2, vision=vision).with_node("b", 2)

    def test_a_job_that_no_node_suits_holds_up_nobody(self) -> None:
        scene = self.scene().queue(LARGE, 3, node_selector="node=a")
        assert scene.queue("vision-1", 2).queue("default-1", 2).settle().keys() == {
            "vision-1",
            "default-1",
        }
        assert "start more nodes" not in why_waiting(scene)[LARGE]

    def test_others_go_on_there_also_those_behind_it(self) -> None:
        scene = self.scene()
        scene.queue("default-1", node_selector="node=a").settle()
        scene.queue(LARGE, 2, node_selector="node=a").queue("vision-1").queue("default-2")
        assert scene.settle().keys() == {"default-1", "vision-1", "default-2"}
        scene.queue("vision-2").settle()
        assert scene.log.state.slots_used() == {"a": 1, "b": 2}
        assert why_waiting(scene)["vision-2"].endswith(f"ahead of it: {LARGE}")

    def test_later_jobs_leave_a_waiting_job_its_part_of_the_quota(self) -> None:
        scene = self.scene(quota={"slots": 3})
        scene.queue("default-1", node_selector="node=a").settle()
        scene.queue(LARGE, 2, node_selector="node=a").queue("vision-1").queue("vision-2")
        assert scene.settle().keys() == {"default-1", "vision-1"}

    def test_a_running_job_grows_there_and_not_beside_it(self) -> None:
        scene = self.scene()
        scene.queue("default-1", node_selector="node=a").queue("default-2", node_selector="node=a")
        scene.queue("default-3", node_selector="node=b")
        scene.queue("default-4", resources=Resources(workers=3, min_workers=1)).settle()
        scene.queue(LARGE, 2, node_selector="node=a").end("default-1").end("default-3").settle()
        assert scene.log.state.slots_used() == {"a": 1, "b": 2}

    def test_nobody_is_preempted_there(self) -> None:
        scene = self.scene(preemption=PREEMPTS)
        scene.queue("vision-1", 2, node_selector="node=a", priority=1)
        scene.queue("vision-2", 2, node_selector="node=b").settle()
        assert scene.queue(LARGE, 2, node_selector="node=a", priority=2).victims() == ["vision-1"]

    def test_job_gets_no_spare_outside_its_node_selector(self) -> None:
        scene = self.scene()
        scene.queue("vision-1", resources=Resources(workers=2, spares=1), node_selector="node=a")
        scene.settle()
        assert scene.job("vision-1").generation.spares == ()
