"""Each restart of a script says what came of it, in the job's reason and in its incident."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.commands.pausing import PauseJob, ResumeJob
from distroml.model.reports import Marks
from tests.builders import form, members
from tests.runtime.coordinator.scenes import Scene, recovering

HOW = "after a cold start"
UNKNOWN = "not known whether it resumed or started over"


def restarted(level: int = 8) -> Scene:
    """Generation 2 of a script runs, and has not made a step."""
    scene = Scene("a")
    scene.log.state = replace(scene.log.state, level=level)
    recovering(scene.running("a", "a", script="python train.py"), highest_step=50)
    scene.log.ok(form("job-1", 2, members("a", "a")), at=scene.wall_s)
    scene.train(marks=Marks(source=HOW))
    settle(scene)
    return scene


def settle(scene: Scene) -> None:
    assert any(not scene.step() for _ in range(5)), "the coordinator does not come to rest"


def end(scene: Scene) -> None:
    for rank in (0, 1):
        scene.finish(rank)
    settle(scene)
    assert scene.job().status is JobStatus.COMPLETED


@pytest.mark.parametrize("at_once", [False, True], ids=["trains on", "ends at once"])
@pytest.mark.parametrize(
    ("step", "said"), [(40, "resumed from step 40"), (0, "started over at step 0"), (None, UNKNOWN)]
)
def test_the_outcome_is_told_and_stays_to_the_end(
    step: int | None, said: str, at_once: bool
) -> None:
    scene = restarted()
    scene.train(marks=Marks(stepped_at=scene.wall_s, resume_step=step))
    if not at_once:
        settle(scene)
        assert scene.job().reason.startswith("generation 2: 2 workers training; after this restart")
        assert scene.job().reason.endswith(said)
    end(scene)
    (incident,) = scene.job().incidents
    assert scene.job().reason.endswith(said)
    assert (incident.source, incident.resume_step) == (f"{said} ({HOW})", step)
    events = [one.type for applied in scene.log.applied for one in applied.events]
    assert events.count("recovered") == 1


@pytest.mark.parametrize(("step", "said"), [(None, UNKNOWN), (40, "resumed from step 40")])
def test_a_script_that_makes_no_step(step: int | None, said: str) -> None:
    scene = restarted()
    assert "it is not known yet whether" in scene.job().reason
    scene.train(marks=Marks(resume_step=step))
    end(scene)
    (incident,) = scene.job().incidents
    assert scene.job().reason.endswith(said)
    assert (incident.source, incident.first_step_at) == (f"{said} ({HOW})", None)


def test_what_was_unknown_is_told_when_it_becomes_known() -> None:
    scene = restarted()
    for step in (None, 40):
        scene.train(marks=Marks(stepped_at=scene.wall_s, resume_step=step))
        settle(scene)
    assert scene.job().reason.endswith("training; after this restart it resumed from step 40")
    assert scene.job().incidents[0].steps_lost == 10


def test_outcome_is_recorded_for_a_restart_that_fails_at_once() -> None:
    scene = restarted()
    scene.change(0, marks=Marks(stepped_at=scene.wall_s, resume_step=0))
    scene.dies(1)
    scene.step()
    first, second = scene.job().incidents
    assert (first.source, second.source) == (f"started over at step 0 ({HOW})", "")


def test_a_restart_after_a_pause_is_told_though_it_has_no_incident() -> None:
    scene = Scene("a").running("a", script="python train.py")
    scene.log.ok(PauseJob(job_id="job-1"))
    scene.finish(0, stopped=True)
    settle(scene)
    scene.hears("a")
    scene.log.ok(ResumeJob(job_id="job-1"))
    scene.step()
    scene.train(marks=Marks(stepped_at=scene.wall_s, resume_step=0))
    settle(scene)
    assert scene.job().reason.endswith("after this restart it started over at step 0")
    assert scene.job().incidents == ()


def test_below_its_level_the_state_is_what_older_nodes_make_of_the_log() -> None:
    scene = restarted(level=7)
    scene.train(marks=Marks(stepped_at=scene.wall_s, resume_step=40))
    settle(scene)
    assert scene.job().reason == "generation 2: 2 workers training"
    end(scene)
    assert scene.job().reason == "its script has ended on all 2 workers at step 100"
    assert scene.job().incidents[0].source == HOW
