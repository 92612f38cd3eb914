"""Quotas, fair shares and preemption, played through the reconciler and the state machine with ranks that obey at once."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.consensus.accounting.usage import Usage, exceeded, spares_of, usage_of
from distroml.model import ASSIGNED, Job, JobStatus
from distroml.model import commands as c
from distroml.model.commands.pausing import PreemptRun, ReleaseSlots
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.runtime.coordinator.checkpoints.storage_quota import MAX_AGE_S, StorageMeter
from distroml.runtime.coordinator.scheduling.queue_window import queue_window
from distroml.spec import Checkpointing, Distributed, Resources
from tests.builders import checkpoint, drain, fail, node, submit
from tests.consensus.handlers.test_projects import change, create
from tests.runtime.coordinator.scenes import Scene, names, why_waiting

MAX_TURNS = 60
PREEMPTS = {"by_priority": True, "over_share": True, "min_run_s": 0}
NCCL = Distributed(backend="nccl")


class Shared(Scene):
    """A node, or more, and some projects. The id of a job begins with the name of its project."""

    def __init__(self, slots: int, **projects: dict[str, Any]) -> None:
        super().__init__("a", slots=slots)
        self.preempted: list[PreemptRun] = []
        for name, fields in projects.items():
            self.log.ok(create(name, **fields))

    def with_node(self, name: str, slots: int) -> Shared:
        self.log.ok(node(name, slots=slots), at=self.wall_s)
        self.hears(name)
        return self

    def queue(self, job_id: str, workers: int = 1, **fields: Any) -> Shared:
        self.submitted(job_id, workers=workers, project=job_id.partition("-")[0], **fields)
        return self

    def end(self, job_id: str) -> Shared:
        self.log.ok(c.CancelJob(job_id=job_id, reason="done"))
        return self

    @property
    def assigned(self) -> list[Job]:
        return [job for job in self.log.state.active_jobs() if job.status in ASSIGNED]

    def settle(self) -> dict[str, int]:
        """Take turns until nothing changes any more. Returns the ranks of each running job."""
        for _ in range(MAX_TURNS):
            for name in self.reports:
                ranks = (fact for job in self.assigned for fact in self._ranks(job, name))
                self.hears(name, *ranks)
            decisions = self.step(after_s=5.0)
            self.preempted += [
                one.action for one in decisions if isinstance(one.action, PreemptRun)
            ]
            leaving = [job for job in self.assigned if job.should_release_slots]
            if not decisions and not leaving:
                return {job.job_id: usage_of(job).slots for job in self.assigned}
            for job in leaving[:1]:  # one by one, so that others could take their slots in between
                self.log.ok(
                    ReleaseSlots(
                        job_id=job.job_id,
                        generation=job.generation_number,
                        step=0,
                        ran_s=0.0,
                        kept="saved",
                    )
                )
        raise AssertionError(f"it goes back and forth: {decisions}")

    def _ranks(self, job: Job, name: str) -> list[WorkerFact]:
        named = {"job_id": job.job_id, "run_id": job.run_id, "generation": job.generation_number}
        return [
            WorkerFact(
                **named,
                rank=one.rank,
                worker=one.rank,
                phase=WorkerPhase.TRAINING,
                step=int(self.monotonic_s),
                started_at=0.0,
            )
            for one in job.generation.members
            if one.node == name
        ]

    def victims(self) -> list[str]:
        self.settle()
        return sorted(one.job_id for one in self.preempted)


class TestQuotas:
    def test_a_job_at_its_quota_blocks_its_own_line_and_no_other(self) -> None:
        scene = Shared(8, vision={"quota": {"slots": 3}})
        scene.queue("vision-1", 2).queue("vision-2", 2).queue("vision-3").queue(
            "default-1", 3
        ).queue("default-2", 3)
        assert scene.settle().keys() == {"vision-1", "default-1", "default-2"}
        assert "a quota of 3 slots" in why_waiting(scene)["vision-2"]
        assert why_waiting(scene)["vision-3"].endswith("ahead of it: vision-2")

    def test_growth_and_spares_stay_within_it(self) -> None:
        scene = Shared(8, vision={"quota": {"slots": 2}})
        scene.queue("vision-1", resources=Resources(workers=4, min_workers=1, spares=2))
        for slots, ranks, spares in [(2, 2, 0), (3, 3, 0), (5, 4, 1), (1, 4, 0)]:
            scene.log.ok(change(quota={"slots": slots}))
            assert scene.settle() == {"vision-1": ranks}
            assert spares_of(scene.job("vision-1")).slots == spares

    def test_a_job_that_is_too_large_for_a_lowered_quota_is_passed_over(self) -> None:
        scene = Shared(8, vision={}).queue("vision-1", 4).queue("vision-2")
        scene.log.ok(change(quota={"slots": 2}))
        assert scene.settle() == {"vision-2": 1}
        assert why_waiting(scene)["vision-1"].endswith("which is 2 slots now")

    def test_a_job_recovers_although_a_higher_one_waits_for_its_quota(self) -> None:
        scene = Shared(8, vision={"quota": {"running_jobs": 1}})
        scene.queue("vision-1").settle()
        scene.queue("vision-2", priority=1).log.ok(fail("vision-1", 1, backoff_s=0.0))
        assert scene.settle() == {"vision-1": 1}

    def test_full_storage_sends_jobs_back_to_the_queue_until_there_is_room(self) -> None:
        scene = Shared(8, vision={"quota": {"stored_bytes": 150}})
        scene.queue("vision-1").queue(
            "vision-2", checkpointing=Checkpointing(enabled=False)
        ).settle()
        for step in (1, 2):
            scene.log.ok(
                c.CommitCheckpoint(job_id="vision-1", generation=1, checkpoint=checkpoint(step))
            )
        assert scene.queue("default-1").settle().keys() == {"vision-2", "default-1"}
        assert "stores all that its quota allows" in why_waiting(scene)["vision-1"]
        scene.log.ok(c.RemoveCheckpoint(job_id="vision-1", step=1))
        assert "vision-1" in scene.settle()

    def test_a_checkpoint_that_is_about_to_be_retired_fills_nothing(self) -> None:
        scene = Shared(8, vision={"quota": {"stored_bytes": 150}})
        scene.queue("vision-1", checkpointing=Checkpointing(keep_last=1)).settle()
        for step in (1, 2):
            scene.log.ok(
                c.CommitCheckpoint(job_id="vision-1", generation=1, checkpoint=checkpoint(step))
            )
        assert scene.victims() == []

    def test_a_job_in_the_queue_lets_go_of_the_checkpoint_that_it_had_resumed_from(self) -> None:
        scene = Shared(8, vision={"quota": {"stored_bytes": 150}})
        scene.queue("vision-1").settle()
        scene.log.ok(c.CommitCheckpoint(job_id="vision-1", generation=1, checkpoint=checkpoint(1)))
        scene.log.ok(fail("vision-1", 1, backoff_s=0.0))
        scene.settle()
        scene.log.ok(c.CommitCheckpoint(job_id="vision-1", generation=2, checkpoint=checkpoint(2)))
        assert scene.settle() == {}
        assert scene.log(c.RemoveCheckpoint(job_id="vision-1", step=2)).outcome.error == "conflict"
        scene.log.ok(c.RemoveCheckpoint(job_id="vision-1", step=1))
        assert scene.settle() == {"vision-1": 1}

    def test_storage_is_measured_again_after_a_while_for_a_new_quota_and_after_a_run(self) -> None:
        scene, meter = Shared(8, vision={"quota": {"stored_bytes": 50}}), StorageMeter()

        def is_full(now_s: float) -> bool:
            return "vision" in meter.full(scene.log.state, scene.log.state, now_s)

        scene.queue("vision-1").settle()
        assert not is_full(0.0)
        scene.log.ok(c.CommitCheckpoint(job_id="vision-1", generation=1, checkpoint=checkpoint(1)))
        assert (is_full(0.0), is_full(MAX_AGE_S)) == (False, True)
        scene.log.ok(change(quota={"stored_bytes": 500}))
        assert not is_full(MAX_AGE_S)
        large = replace(checkpoint(2), size_bytes=500)
        scene.log.ok(c.CommitCheckpoint(job_id="vision-1", generation=1, checkpoint=large))
        meter.note(scene.end("vision-1").log.applied[-1].events)
        assert is_full(MAX_AGE_S)


class TestFairShares:
    @staticmethod
    def busy(slots: int) -> Shared:
        scene = Shared(slots, vision={"weight": 2}, speech={})
        for project, priority in (("speech", 1000), ("vision", 0)):
            for number in range(12):
                scene.queue(f"{project}-{number}", priority=priority)
        return scene

    def test_slots_go_by_weight_whatever_the_priorities(self) -> None:
        assert Counter(one[:6] for one in self.busy(12).settle()) == {"vision": 8, "speech": 4}

    def test_projects_take_turns_by_weight_where_only_one_job_fits(self) -> None:
        scene, turns = self.busy(1), []
        for _ in range(9):
            turns += scene.settle()
            scene.end(turns[-1])
        assert Counter(one[:6] for one in turns) == {"vision": 6, "speech": 3}

    def test_a_long_line_hides_no_other_project(self) -> None:
        assert "vision-0" in queue_window(self.busy(1).log.state, 4).jobs

    def test_small_jobs_do_not_starve_a_large_one(self) -> None:
        scene = self.busy(4)
        scene.settle()
        scene.queue("default-1", 4)
        for _ in range(8):
            running = scene.settle()
            if "default-1" not in running:
                scene.end(next(iter(running)))
        assert scene.settle() == {"default-1": 4}

    def test_a_job_that_waits_for_its_own_project_blocks_no_other(self) -> None:
        scene = Shared(6, vision={"weight": 100}).queue("vision-1", 4).queue("vision-2", 4)
        assert scene.queue("default-1").queue("default-2").settle().keys() == {
            "vision-1",
            "default-1",
            "default-2",
        }

    def test_a_failure_gives_no_slots_to_another_project(self) -> None:
        scene = Shared(2, vision={})
        scene.queue("vision-1", 2).settle()
        scene.queue("default-1").log.ok(fail("vision-1", 1, backoff_s=0.0))
        assert scene.settle() == {"vision-1": 2}

    def test_recovering_job_keeps_its_slots_while_a_higher_job_of_its_project_waits(self) -> None:
        scene = Shared(4, vision={})
        scene.queue("vision-1", 2).queue("default-1", 2).settle()
        scene.queue("vision-2", 3, priority=1).queue("default-2", 2)
        scene.log.ok(fail("vision-1", 1, backoff_s=0.0))
        assert scene.settle() == {"vision-1": 2, "default-1": 2}


class TestPreemption:
    @staticmethod
    def filled(**policy: Any) -> Shared:
        scene = Shared(6, vision={"preemption": PREEMPTS | policy})
        scene.queue("vision-1", 1).queue("vision-2", 2).queue("vision-3", 3, priority=1).settle()
        return scene

    def test_preemption_is_off_by_default(self) -> None:
        scene = Shared(2, vision={})
        scene.queue("vision-1", 2).settle()
        assert scene.queue("vision-2", priority=9).queue("default-1").victims() == []

    def test_the_fewest_of_the_lowest_priorities_go(self) -> None:
        for workers, victims in [(1, "1"), (2, "2"), (3, "12"), (4, "13"), (6, "123")]:
            scene = self.filled().queue("vision-urgent", workers, priority=2)
            assert scene.victims() == [f"vision-{one}" for one in victims]

    def test_nobody_goes_in_vain(self) -> None:
        assert self.filled().queue("vision-urgent", 4, priority=1).victims() == []

    def test_no_preemption_for_slots_that_another_job_is_growing_into(self) -> None:
        scene = Shared(8, vision={"preemption": PREEMPTS, "quota": {"running_jobs": 1}})
        scene.queue("default-1", 4).queue("vision-1").settle()
        scene.queue("default-2", resources=Resources(workers=6, min_workers=1)).settle()
        scene.queue("vision-2", 4, priority=1).settle()
        _check_at_rest(scene.end("default-1"))

    @pytest.mark.parametrize("limit", ["slots", "gpus"])
    def test_no_preemption_for_quota_that_another_job_is_growing_into(self, limit: str) -> None:
        scene = Shared(8, vision={"preemption": PREEMPTS, "quota": {"running_jobs": 2, limit: 4}})
        elastic = Resources(workers=3, min_workers=1)
        scene.queue("default-1", 5).queue("vision-1", distributed=NCCL).settle()
        scene.queue("vision-2", resources=elastic, priority=2, distributed=NCCL).settle()
        scene.queue("vision-3", 2, priority=1, distributed=NCCL).settle()
        _check_at_rest(scene.end("default-1"))

    def test_no_job_grows_into_the_quota_while_the_victim_leaves(self) -> None:
        quota = {"running_jobs": 2, "slots": 3}
        scene = Shared(2, vision={"preemption": PREEMPTS, "quota": quota}).with_node("b", 2)
        on_a, on_b = {"node_selector": "node=a"}, {"node_selector": "node=b"}
        scene.queue("default-1", **on_b).queue("vision-1", **on_a).settle()
        elastic = Resources(workers=2, min_workers=1)
        scene.queue("vision-2", resources=elastic, priority=2, **on_b).settle()
        assert names(scene.queue("vision-3", 2, priority=1, **on_a).step()) == ["PreemptRun"]
        assert scene.end("default-1").settle() == {"vision-2": 1, "vision-3": 2}

    def test_nobody_goes_for_slots_that_are_kept_for_a_job_that_backs_off(self) -> None:
        scene = Shared(4, vision={"preemption": PREEMPTS})
        scene.queue("default-1", 3).queue("vision-1").settle()
        scene.queue("vision-2", 4, priority=1).settle()
        scene.log.ok(fail("default-1", 1, backoff_s=30.0), at=scene.wall_s)
        assert scene.victims() == []

    @pytest.mark.parametrize(("workers", "victims"), [(1, ["vision-1"]), (2, [])])
    def test_no_preemption_for_slots_that_a_recovering_job_would_take(
        self, workers: int, victims: list[str]
    ) -> None:
        scene = Shared(3, vision={"preemption": PREEMPTS})
        scene.queue("vision-1", 3).settle()
        scene.with_node("b", 2).queue("default-1", 2).settle()
        scene.log.ok(drain("b"))
        scene.log.ok(fail("default-1", 1, backoff_s=0.0))
        assert scene.queue("vision-2", workers, priority=1).victims() == victims
        assert ("vision-2" in scene.settle()) == bool(victims)

    def test_a_project_reclaims_its_share_and_no_more(self) -> None:
        assert self.filled().queue("default-1", 4).victims() == []
        scene = self.filled().queue("default-1", 3).queue("default-2")
        assert scene.settle() == {"vision-3": 3, "default-1": 3}

    def test_a_job_is_left_alone_for_a_while(self) -> None:
        scene = self.filled(min_run_s=60).queue("default-1")
        assert scene.victims() == []
        scene.passes(60.0)
        assert scene.victims() == ["vision-1"]

    def test_opting_out_lasts_as_long_as_the_policy_allows_it(self) -> None:
        scene = Shared(1, vision={"preemption": PREEMPTS | {"may_opt_out": True}})
        scene.queue("vision-1", preemptible=False).settle()
        assert scene.queue("vision-2", priority=1).victims() == []
        scene.log.ok(change(preemption={"may_opt_out": False}))
        assert scene.victims() == ["vision-1"]

    def test_only_jobs_with_gpus_go_for_a_quota_of_gpus(self) -> None:
        scene = Shared(8, vision={"preemption": PREEMPTS, "quota": {"gpus": 1}})
        scene.queue("vision-1", 4).queue("vision-2", distributed=NCCL).settle()
        assert scene.queue("vision-3", priority=1, distributed=NCCL).victims() == ["vision-2"]

    def test_processes_that_have_yet_to_exit_cost_no_second_victim(self) -> None:
        scene = self.filled().queue("default-1")
        assert names(scene.step() + scene.step()) == ["PreemptRun"]
        scene.log.ok(ReleaseSlots(job_id="vision-1", generation=1, step=0, ran_s=0.0, kept="saved"))
        assert scene.step() == []


_NAMES = ("vision", "speech", "robots")
_LIMIT = st.none() | st.integers(1, 8)
_PROJECT = st.fixed_dictionaries(
    {
        "weight": st.integers(1, 3),
        "quota": st.fixed_dictionaries({"slots": _LIMIT, "gpus": _LIMIT, "running_jobs": _LIMIT}),
        "preemption": st.sampled_from(
            [PREEMPTS, PREEMPTS | {"by_priority": False}, PREEMPTS | {"over_share": False}, {}]
        ),
    }
)
_JOB = st.fixed_dictionaries(
    {
        "project": st.sampled_from(_NAMES),
        "priority": st.integers(0, 3),
        "distributed": st.sampled_from([Distributed(), NCCL]),
        "resources": st.builds(
            Resources,
            workers=st.integers(1, 6),
            min_workers=st.sampled_from([None, 1]),
            spares=st.integers(0, 1),
        ),
    }
)


def _check_at_rest(scene: Shared) -> None:
    scene.settle()
    jobs, waiting = scene.log.state.active_jobs(), why_waiting(scene)
    assert scene.assigned or not jobs, "the cluster is idle although jobs wait"
    for name, project in scene.log.state.projects.items():
        used = sum((usage_of(job) + spares_of(job) for job in jobs if job.project == name), Usage())
        assert not exceeded(project.quota, used)
    for job in jobs:
        said = job.reason + (waiting[job.job_id] if job.status is JobStatus.QUEUED else "")
        assert not any(name in said for name in _NAMES if name != job.project)
        assert job.incidents == ()
    for one in scene.preempted:
        waiter_id, generation = one.preemption.waiter
        victim, waiter = scene.job(one.job_id), scene.job(waiter_id)
        policy = scene.log.state.projects[victim.project].preemption
        assert waiter.generation_number > generation, "somebody was preempted in vain"
        if victim.project == waiter.project:
            assert policy.by_priority
            assert victim.spec.priority < waiter.spec.priority
        else:
            assert policy.over_share


@pytest.mark.integration
@settings(max_examples=100, deadline=None, derandomize=True)
@given(
    st.fixed_dictionaries(dict.fromkeys(_NAMES, _PROJECT)), st.lists(_JOB, min_size=6, max_size=14)
)
def test_any_policy_comes_to_rest_within_the_quotas_and_runs_every_job(
    projects: dict[str, Any], jobs: list[dict[str, Any]]
) -> None:
    scene = Shared(8, **projects)
    for number, fields in enumerate(jobs):
        scene.log(submit(f"{fields['project']}-{number}", **fields))
        _check_at_rest(scene)
    while scene.assigned:
        _check_at_rest(scene.end(scene.assigned[0].job_id))
