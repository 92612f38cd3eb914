"""Ranks leave faulty and slow hosts where they can, and no job waits for ever where they cannot."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import FailureKind, JobStatus, NodeStatus
from distroml.model import commands as c
from distroml.model.commands.gpu_health import Finding, ReportGpu
from distroml.model.jobs.health import Remedy
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.host_failures import FAULT_MARK_S, SLOW_MARK_S, Exclusion, HostFailures
from distroml.spec import Distributed
from tests.consensus.handlers.test_anomalies import anomaly, record
from tests.runtime.coordinator.gpu_scenes import GpuScene

SLOW = FailureKind.SLOW_HOST


def running(nodes: str, workers: int, slots: int = 1, **fields: Any) -> GpuScene:
    scene = GpuScene(slots, **dict.fromkeys(nodes))
    return scene.queue("job-1", workers, gpus=0, **fields).settle()


def where(scene: GpuScene, job_id: str = "job-1") -> str:
    assert scene.job(job_id).status is JobStatus.RUNNING, scene.job(job_id).reason
    return "".join(one.node for one in scene.job(job_id).generation.members)


def blames(scene: GpuScene, node: str, remedy: Remedy = Remedy.NONE, **fields: Any) -> GpuScene:
    """The first rank on that node."""
    job, rank = scene.job(), where(scene).index(node)
    found = anomaly(
        job.incident_count + 1, remedy, rank, generation=job.generation_number, **fields
    )
    own = scene.processes[node]
    for worker, fact in own.items():
        if fact.job_id == job.job_id:
            own[worker] = replace(fact, anomalies=(found,))
    return scene.settle()


def audits_all(scene: GpuScene, job_id: str = "job-1") -> bool:
    return scene.job(job_id).generation.health.audits_all


def undo(scene: GpuScene, name: str) -> GpuScene:
    status = NodeStatus.ALIVE
    scene.log.ok(c.SetNodeStatus(name=name, incarnation=1, status=status, reason="", drained=False))
    return scene.settle()


def test_the_third_mark_sets_a_host_aside_and_its_rank_leaves_by_a_planned_change() -> None:
    scene = blames(blames(running("abc", 2), "b"), "b")
    assert where(scene) == "ab"
    assert where(blames(scene, "b")) == "ac"
    job = scene.job()
    assert (job.generation.planned, job.incidents, audits_all(scene)) == (True, (), False)
    assert job.all_incidents[-1].reason.endswith("bits differ; node b is set aside for this job")
    assert not undo(scene, "b").log.state.nodes["b"].failures.is_marked


def test_a_job_neither_evicts_another_nor_keeps_it_waiting() -> None:
    scene = running("ab", 3, slots=2, min_workers=1).queue("job-2", gpus=0).settle()
    assert where(scene, "job-2") == "b"
    assert where(blames(scene, "b", Remedy.ROLL_BACK, is_faulty=True)) == "aa"
    assert (scene.job("job-2").generation_number, audits_all(scene, "job-2")) == (1, False)
    assert where(scene.queue("job-3", gpus=0).settle(), "job-3") == "b"


def test_a_host_is_readmitted_when_the_job_ends_and_comes_last_for_a_day() -> None:
    scene = blames(running("abc", 2), "a", is_faulty=True).end("job-1")
    assert scene.log.state.nodes["a"].failures.exclusions == ()
    assert where(scene.settle().queue("job-2", gpus=0).settle(), "job-2") == "b"
    scene.wall_s += FAULT_MARK_S
    assert where(scene.queue("job-3", gpus=0).settle(), "job-3") == "a"


@pytest.mark.parametrize(
    ("found", "acquittal"),
    [
        (FailureKind.CORRUPT_STATE, FailureKind.CORRUPT_STATE),
        (FailureKind.NOT_FINITE, FailureKind.MISCALCULATION),
        (SLOW, FailureKind.SLOW_RANK),
    ],
)
def test_an_acquittal_leaves_nothing_against_a_host(
    found: FailureKind, acquittal: FailureKind
) -> None:
    scene = blames(running("ab", 2), "b", kind=found, is_faulty=True)
    scene.log.ok(record(kind=acquittal, acquits=True))
    assert not scene.log.state.nodes["b"].failures.is_marked
    assert not audits_all(scene.settle())


def excluding(user: str) -> GpuScene:
    """Return two idle nodes, of which the first is set aside for that user for a minute."""
    scene = GpuScene(1, a=None, b=None)
    exclusion = Exclusion(project="default", job_ids=(), user=user, expires_at=scene.wall_s + 60)
    state = scene.log.state
    node = replace(state.nodes["a"], failures=HostFailures(exclusions=(exclusion,)))
    scene.log.state = replace(state, nodes=state.nodes | {"a": node})
    return scene


@pytest.mark.parametrize(("user", "status"), [("", JobStatus.QUEUED), ("ada", JobStatus.RUNNING)])
def test_failed_jobs_close_a_host_only_to_their_user_and_only_for_a_time(
    user: str, status: JobStatus
) -> None:
    scene = excluding(user).queue("job-1", gpus=0).settle().queue("job-2", gpus=0).settle()
    assert (where(scene), scene.job("job-2").status) == ("b", status)
    scene.wall_s += 60
    assert where(scene.settle(), "job-2") == "a"
    assert not scene.log.state.nodes["a"].failures.is_marked


def test_a_job_that_needs_all_hosts_gets_one_that_is_set_aside_for_its_user() -> None:
    assert where(excluding("").queue("job-1", 2, gpus=0).settle()) == "ab"


def test_marks_expire() -> None:
    scene = blames(blames(running("abc", 2), "b"), "b")
    scene.wall_s += FAULT_MARK_S
    assert where(blames(scene, "b")) == "ab"
    assert len(scene.log.state.nodes["b"].failures.marks) == 1


@pytest.mark.parametrize("remedy", [Remedy.NONE, Remedy.MOVE, Remedy.RESTART, Remedy.ROLL_BACK])
def test_a_job_that_needs_the_faulty_host_stays_and_audits_everything(remedy: Remedy) -> None:
    scene = blames(running("ab", 3, slots=2), "b", remedy, is_faulty=True)
    assert (sorted(where(scene)), audits_all(scene)) == (["a", "a", "b"], True)
    assert scene.job().generation_number == 2
    assert scene.job().generation.reason.endswith(
        "it uses the faulty node b for lack of others, so every step is recomputed"
    )
    assert not audits_all(undo(scene, "b"))


def test_after_a_rollback_it_does_without_the_faulty_host_even_with_fewer_ranks() -> None:
    scene = running("ab", 3, slots=2, min_workers=2)
    blames(scene, "b", Remedy.ROLL_BACK, is_faulty=True)
    assert (where(scene), scene.job().generation_number, audits_all(scene)) == ("aa", 2, False)


def test_job_stays_on_a_faulty_host_until_other_slots_are_free() -> None:
    scene = running("abc", 2).queue("job-2", gpus=0).settle()
    blames(scene, "b", Remedy.ROLL_BACK, is_faulty=True)
    assert (where(scene), audits_all(scene)) == ("ab", True)
    assert (where(scene.end("job-2").settle()), audits_all(scene)) == ("ac", False)


@pytest.mark.parametrize(("gpus", "state"), [(2, GpuState.SUSPECT), (1, GpuState.HEALTHY)])
def test_a_faulty_gpu_is_left_and_probed_unless_the_job_would_wait(
    gpus: int, state: GpuState
) -> None:
    scene = GpuScene(a=1, b=gpus).queue("job-1", 2).settle()
    node = where(scene)[1]
    uuid = scene.gpus("job-1")[where(scene).index(node)]
    blames(scene, node, Remedy.ROLL_BACK, is_faulty=True)
    is_out = state is GpuState.SUSPECT
    assert scene.log.state.nodes[node].gpu(uuid).state is state
    assert (uuid not in scene.gpus("job-1"), not audits_all(scene)) == (is_out, is_out)
    assert [one.uuid for one in scene.job().incidents[-1].cause.gpus] == [uuid]
    assert scene.job().restarts == 0


@pytest.mark.parametrize("remedy", [Remedy.MOVE, Remedy.ROLL_BACK])
@pytest.mark.parametrize("is_undone", [False, True])
def test_a_gpu_that_passes_its_probe_serves_all_but_the_job_that_blamed_it(
    remedy: Remedy, is_undone: bool
) -> None:
    scene = GpuScene(a=2).queue("job-1", 2, min_workers=1).settle()
    uuid, other = scene.gpus("job-1")
    since = blames(scene, "a", remedy, is_faulty=True).log.state.nodes["a"].gpu(uuid).changed_at
    scene.log.ok(
        ReportGpu(node="a", uuid=uuid, finding=Finding.CLEARED, reason="", suspect_since=since)
    )
    if is_undone:
        undo(scene, "a")
    scene.kill("job-1", 0).settle()
    assert set(scene.gpus("job-1")) == ({uuid, other} if is_undone else {other})
    if not is_undone:
        assert list(scene.queue("job-2").settle().gpus("job-2")) == [uuid]


def test_a_slow_rank_moves_once_and_not_back() -> None:
    scene = blames(running("abc", 2), "b", Remedy.MOVE, kind=SLOW)
    assert (where(scene), scene.job().incidents) == ("ac", ())
    assert where(blames(scene, "c", Remedy.MOVE, kind=SLOW)) == "ac"
    assert (
        scene.job().all_incidents[-1].reason.endswith("a free slot now: add a node, or free a slot")
    )
    scene.wall_s += SLOW_MARK_S
    assert where(scene.settle()) == "ab"


def test_no_job_shrinks_for_a_slow_host_and_its_marks_end_with_it() -> None:
    scene = running("ab", 2, min_workers=1)
    for _ in range(4):
        assert where(blames(scene, "a", Remedy.MOVE, kind=SLOW)) == "ab"
    assert not scene.end("job-1").log.state.nodes["a"].failures.is_marked


def test_a_slow_host_is_avoided_and_not_barred() -> None:
    scene = blames(running("abcd", 2), "a", Remedy.MOVE, kind=SLOW)
    scene.queue("job-2", gpus=0).settle().queue("job-3", gpus=0).settle()
    assert (where(scene, "job-2"), where(scene, "job-3")) == ("d", "a")


@pytest.mark.parametrize("fields", [{"kind": SLOW}, {"is_faulty": True}])
def test_the_only_holder_of_a_piece_moves_by_way_of_a_checkpoint(fields: dict[str, Any]) -> None:
    scene = running("abc", 2, distributed=Distributed(strategy="fsdp", copies=1))
    assert sorted(where(blames(scene, "b", Remedy.MOVE, **fields))) == ["a", "c"]
    assert scene.job().generation_number == 2
