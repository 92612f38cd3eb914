"""A run completes only once its result is stored, and those that need the result wait for it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.http.views.attention import of_jobs
from distroml.http.views.jobs import job_view
from distroml.http.views.timelines import timeline_view
from distroml.model import FailureKind, FolderPart, JobStatus
from distroml.model import commands as c
from distroml.model.commands.checkpoints import NoteUnstored
from distroml.model.commands.cluster import RemoveNode
from distroml.model.commands.pausing import PauseJob, ResumeJob
from distroml.model.jobs.saved import STORE_WAIT_S, UnstoredKind
from distroml.model.nodes.pools import HostStatus, Pool, PoolHost, PoolSettings
from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.assignment import duties
from distroml.runtime.coordinator.decisions import WriteManifest
from distroml.runtime.coordinator.scheduling.queue_window import relevant_state
from distroml.runtime.history.newest import Newest
from tests.builders import submit
from tests.runtime.coordinator.scenes import Scene, commit, names, only

AWAY = "the bucket is away"


def note(kind: UnstoredKind = UnstoredKind.QUEUED, node: str = "a") -> NoteUnstored:
    return NoteUnstored(
        job_id="job-1", generation=1, node=node, kind=kind, problem=AWAY, since=1, sequence=5
    )


def files(node: str = "a", sequence: int = 5) -> c.CommitFolder:
    part = FolderPart(node=node, node_rank="ab".index(node), sequence=sequence, tree="0" * 64)
    return c.CommitFolder(job_id="job-1", generation=1, since=1, base="", node_count=2, part=part)


def ended(*notes: NoteUnstored, **fields: object) -> Scene:
    """Return a scene whose script has succeeded on two nodes, and which job-2 is to follow."""
    scene = Scene("a", "b").running("a", "b", script="train.py", **fields)
    scene.submitted("job-2", workers=1, script="next.py", after="job-1")
    for one in notes:
        scene.log.ok(one, at=scene.wall_s)
    scene.finish(0)
    scene.finish(1)
    scene.step()
    for name in "ab":
        scene.hears(name)
    return scene


def test_a_job_and_its_successor_wait_for_the_last_commit_of_every_node() -> None:
    scene = ended(note(), note(node="b"))
    view = job_view(scene.job(), {}, Newest(), scene.wall_s)
    (trouble,) = of_jobs(scene.log.state, {}, now=scene.wall_s, failed_within_s=0)
    assert (view.status, view.step, len(view.unstored)) == (JobStatus.RUNNING, 100, 2)
    assert all(AWAY in text for text in (view.reason, trouble.problem, scene.job("job-2").reason))
    assert not duties(scene.log.state, "a", 1, {}), "no script is started again"
    for command in (files(sequence=4), files("b"), files()):
        assert scene.step() == []
        scene.log.ok(command)
    scene.step()
    assert (scene.job().status, scene.job().result.step) == (JobStatus.COMPLETED, 100)
    assert not scene.job("job-2").awaits


def test_a_note_that_its_commit_has_overtaken_changes_nothing() -> None:
    assert ended(files(), note()).job().status is JobStatus.COMPLETED


def test_no_pause_time_limit_or_short_absence_ends_the_wait() -> None:
    scene = ended(note(), time_limit_s=60, hang_limit_s=10)
    scene.log.ok(PauseJob(job_id="job-1"))
    assert scene.turn(after_s=3600) == []
    scene.lose("a")
    assert names(scene.step()) == ["SetNodeStatus"]
    assert scene.turn() == scene.turn(after_s=500) == []
    scene.log.ok(files())
    scene.step()
    assert scene.job().status is JobStatus.COMPLETED


def test_nothing_waits_for_the_files_of_a_host_that_its_pool_has_given_up() -> None:
    scene = Scene("a", "burst-1").running("burst-1", script="train.py")
    hosts = {"burst-1": PoolHost(status=HostStatus.RUNNING)}
    pool = Pool(name="burst", settings=PoolSettings(), hosts=hosts)
    scene.log.state = replace(scene.log.state, pools={"burst": pool})
    scene.log.ok(note(node="burst-1"), at=scene.wall_s)
    scene.finish(0)
    scene.step()
    scene.lose("burst-1")
    scene.step()
    assert scene.step() == []
    scene.log.ok(RemoveNode(name="burst-1"))
    assert only(scene.step(), c.FailGeneration).cause.kind is FailureKind.NODE_LOST


def test_a_result_that_is_lost_with_its_node_is_computed_again() -> None:
    scene = ended(note())
    scene.lose("a")
    scene.step()
    scene.step()
    failed = only(scene.step(after_s=601), c.FailGeneration)
    assert failed.cause.kind is FailureKind.NODE_LOST
    assert (scene.job().ending, scene.job("job-2").awaits) == (None, True)
    assert scene.job().timeline.periods[-1].failure.kind is FailureKind.NODE_LOST


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [
        (UnstoredKind.QUEUED, JobStatus.FAILED, JobStatus.CANCELLED),
        (UnstoredKind.BLOCKED, JobStatus.FAILED, JobStatus.CANCELLED),
        (UnstoredKind.LOST, JobStatus.RECOVERING, JobStatus.QUEUED),
        (UnstoredKind.OVER_LIMIT, JobStatus.COMPLETED, JobStatus.CANCELLED),
        (UnstoredKind.LEFT_OUT, JobStatus.COMPLETED, JobStatus.STARTING),
    ],
)
def test_files_that_are_never_stored_hold_up_no_job_for_ever(
    kind: UnstoredKind, first: JobStatus, second: JobStatus
) -> None:
    scene = ended(note(kind))
    scene.step(after_s=STORE_WAIT_S + 1)
    assert (scene.job().status, scene.job("job-2").status) == (first, second)
    late = scene.log(submit("job-3", script="next.py", after="job-1")).outcome
    assert bool(late.error) == (second is JobStatus.CANCELLED)


@pytest.mark.parametrize("request_", [c.CancelJob, c.StopJob])
def test_a_job_that_continues_an_ended_one_waits_for_its_files(request_: type) -> None:
    scene = ended(note())
    scene.log.ok(request_(job_id="job-1", reason="asked"))
    scene.step()
    scene.submitted("job-3", workers=1, script="train.py", continues="job-1")
    assert "job-1" in relevant_state(scene.log.state, scene.log.state.index).jobs
    assert scene.step() == []
    scene.log.ok(files())
    assert only(scene.step(), c.FormGeneration).job_id == "job-3"
    assert scene.log(files(sequence=6)).outcome.error == "wrong-status"


def test_a_paused_script_resumes_once_its_files_are_stored() -> None:
    scene = Scene("a", "b").running("a", script="train.py")
    scene.log.ok(PauseJob(job_id="job-1"))
    scene.log.ok(note(), at=scene.wall_s)
    scene.finish(0, stopped=True)
    assert names(scene.step()) == ["ReleaseSlots"]
    scene.log.ok(ResumeJob(job_id="job-1"))
    assert scene.step() == []
    scene.log.ok(files())
    assert names(scene.step()) == ["FormGeneration"]


@pytest.mark.parametrize("is_isolated", [False, True])
@pytest.mark.parametrize("comes_back", [False, True])
def test_an_adapter_waits_for_its_final_shard(is_isolated: bool, comes_back: bool) -> None:
    scene = Scene("a").running("a", time_limit_s=60)
    scene.change(0, phase=WorkerPhase.FINISHING, step=100, abandoned=((100, AWAY),))
    if is_isolated:
        scene.finish(0, checkpoint_step=100)
        scene.change(0, copying=(100,))
    for after_s in (1, 100, 3600):
        scene.step(after_s=after_s)
    assert AWAY in scene.job().unstored_text
    if comes_back:
        scene.saves(0, 100)
        scene.finish(0, checkpoint_step=100)
        commit(scene, only(scene.step(), WriteManifest))
        scene.step()
        assert (scene.job().result.checkpoint_step, scene.job().unstored) == (100, ())
    else:
        scene.step(after_s=STORE_WAIT_S)
        assert scene.job().status is JobStatus.FAILED
        assert AWAY in scene.job().reason


def test_an_ended_job_stops_expecting_files_from_a_node_that_is_removed() -> None:
    scene = ended(note())
    scene.log.ok(c.CancelJob(job_id="job-1", reason="asked"))
    scene.lose("a")
    scene.step()
    assert scene.job().is_storing
    scene.log.ok(RemoveNode(name="a"))
    assert not scene.job().is_storing
    assert "removed" in scene.job().unstored_text
    scene.log.ok(note())  # it has come back after all
    scene.log.ok(files())
    assert not scene.job().unstored


@pytest.mark.parametrize("is_script", [False, True])
def test_the_wait_for_a_store_is_not_counted_as_training(is_script: bool) -> None:
    scene = ended(note()) if is_script else Scene("a").running("a")
    if not is_script:
        scene.log.ok(note(UnstoredKind.CHECKPOINT, node=""), at=scene.wall_s)
    view = timeline_view(scene.job(), scene.wall_s + 500)
    assert (view.seconds["waiting"], view.losses) == (500, [])
    assert [one.part for one in view.periods[-2:]] == ["training", "waiting"]
    assert "stored" in view.periods[-1].reason
