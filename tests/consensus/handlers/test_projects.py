"""Projects in the state machine: their settings, and what their quotas let in."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.consensus.accounting.usage import VISIBLE_GPUS, stored_bytes
from distroml.consensus.state import decode_state, encode_state
from distroml.model import Preemption
from distroml.model import commands as c
from distroml.model.accounts import ANYBODY, Actor
from distroml.model.commands.pausing import (
    ClaimSlots,
    PauseJob,
    PreemptRun,
    ReleaseSlots,
    ResumeJob,
)
from distroml.model.commands.projects import ChangeProject, CreateProject, RemoveProject
from distroml.model.projects import MAX_PROJECTS, Project, ProjectPatch, Quota
from distroml.spec import MAX_VARIABLES, Distributed, InitFrom, JobSpec, Resources
from tests.builders import Log, checkpoint, fail, form, members, node, submit


def create(name: str = "vision", **settings: Any) -> CreateProject:
    return CreateProject(project=msgspec.convert({"name": name, **settings}, Project))


def change(name: str = "vision", **settings: Any) -> ChangeProject:
    return ChangeProject(project=name, patch=msgspec.convert(settings, ProjectPatch))


_NAME = st.sampled_from(["default", "vision"])
_JOB = st.sampled_from(["job-1", "job-2", "nope"])
_GENERATION = st.integers(1, 3)
PROJECT_COMMANDS = st.one_of(
    st.builds(create, _NAME),
    st.builds(
        lambda name, slots: change(name, quota={"slots": slots}),
        _NAME,
        st.none() | st.integers(0, 4),
    ),
    st.builds(lambda name: RemoveProject(project=name), _NAME),
    st.builds(lambda job: PauseJob(job_id=job), _JOB),
    st.builds(lambda job: ResumeJob(job_id=job), _JOB),
    st.builds(lambda job: ClaimSlots(job_id=job), _JOB),
    st.builds(
        lambda j, g: PreemptRun(job_id=j, generation=g, preemption=Preemption(reason="r")),
        _JOB,
        _GENERATION,
    ),
    st.builds(
        lambda j, g: ReleaseSlots(job_id=j, generation=g, step=1, ran_s=1.0, kept="k"),
        _JOB,
        _GENERATION,
    ),
)


def with_vision(**settings: Any) -> Log:
    log = Log()
    log.ok(node("a", slots=8))
    log.ok(create(**settings))
    return log


def test_a_change_comes_through_the_log_with_only_what_it_names() -> None:
    log = with_vision(weight=3, quota={"slots": 4, "gpus": 2})
    entry = c.Entry("b", 1, 1, 1, 0.0, change(quota={"slots": None, "running_jobs": 0}))
    log.entry(c.decode_entry(c.encode_entry(entry)))
    assert log.state.projects["vision"] == Project(
        name="vision", weight=3, quota=Quota(gpus=2, running_jobs=0)
    )


def test_only_a_project_without_jobs_is_removed() -> None:
    log = with_vision()
    log.ok(submit(project="vision"))
    log.ok(form("job-1", 1, members("a", "a")))
    log.ok(c.CancelJob(job_id="job-1", reason="r"))
    assert "still has jobs (1," in log(RemoveProject(project="vision")).outcome.detail
    log.ok(c.RemoveJob(job_id="job-1"))
    log.ok(RemoveProject(project="vision"))
    assert (log.state.projects, log.state.start_debts) == ({}, {})
    assert log(submit(project="vision")).outcome.error == "not-found"


def test_the_number_of_projects_is_bounded() -> None:
    log = Log()
    errors = [log(create(f"p{number}")).outcome.error for number in range(MAX_PROJECTS)]
    assert errors == [""] * (MAX_PROJECTS - 1) + ["conflict"]


@pytest.mark.parametrize(
    ("quota", "fields", "said"),
    [
        ({"slots": 1}, {}, "a quota of 1 slot. It needs 2"),
        ({"slots": 1}, {"resources": Resources(workers=4, min_workers=1, spares=2)}, ""),
        ({"running_jobs": 0}, {}, "a quota of 0 running jobs"),
        ({"gpus": 0}, {}, ""),
        ({"gpus": 1}, {"distributed": Distributed(backend="nccl")}, "a quota of 1 GPU"),
        ({"gpus": 1}, {"resources": Resources(workers=2, gpus_per_worker=1)}, "a quota of 1 GPU"),
        ({"gpus": 0}, {"script": "python a.py"}, ""),
        ({"gpus": 1}, {"script": "python a.py", "env": {"CUDA_VISIBLE_DEVICES": 0}}, "1 GPU"),
        ({"gpus": 1}, {"script": "python a.py", "secrets": ("CUDA_VISIBLE_DEVICES",)}, "1 GPU"),
        ({"gpus": 0}, {"script": "python a.py", "env": {"CUDA_VISIBLE_DEVICES": ""}}, ""),
    ],
)
def test_what_can_never_fit_is_refused(
    quota: dict[str, int], fields: dict[str, Any], said: str
) -> None:
    outcome = with_vision(quota=quota)(submit(project="vision", **fields)).outcome
    assert outcome.error == ("quota-exceeded" if said else "")
    assert said in outcome.detail


@pytest.mark.parametrize(
    ("limit", "named", "seen"), [(None, None, None), (4, None, ""), (4, "1", "1")]
)
def test_under_a_quota_of_gpus_a_script_sees_only_those_that_it_names(
    limit: int | None, named: str | None, seen: str | None
) -> None:
    log = with_vision(quota={"gpus": limit})
    log.ok(
        submit(project="vision", script="python a.py", env={VISIBLE_GPUS: named} if named else {})
    )
    assert log.job().spec.env.get(VISIBLE_GPUS) == seen
    assert ("no GPU" in log.job().reason) == (seen == "")


def test_hiding_gpus_makes_no_specification_that_a_snapshot_cannot_hold() -> None:
    log = with_vision(quota={"gpus": 1})
    for count, error in ((MAX_VARIABLES, "invalid-spec"), (MAX_VARIABLES - 1, "")):
        env = {f"V{number}": "" for number in range(count)}
        assert log(submit(project="vision", script="python a.py", env=env)).outcome.error == error
    assert decode_state(encode_state(log.state)) == log.state


def test_two_starts_that_each_fit_do_not_exceed_the_quota_but_a_recovery_may() -> None:
    log = with_vision(quota={"slots": 3})
    log.ok(submit("job-1", project="vision"))
    log.ok(submit("job-2", project="vision"))
    log.ok(form("job-1", 1, members("a", "a")))
    log.ok(fail("job-1", 1))
    assert log(form("job-2", 1, members("a", "a"))).outcome.error == "quota-exceeded"
    log.ok(change(quota={"slots": 0}))
    log.ok(form("job-1", 2, members("a", "a")))


def test_code_counts_once_and_new_code_or_an_import_needs_room() -> None:
    log = with_vision(quota={"stored_bytes": 150})
    errors = [
        log(
            replace(submit(f"job-{number}", project="vision", code=code), code_bytes=100)
        ).outcome.error
        for number, code in enumerate(["same", "same", "other"])
    ]
    assert errors == ["", "", "quota-exceeded"]
    found = c.ImportCheckpoints(
        job_id="old", run_id="r", spec=JobSpec(project="vision"), checkpoints=(checkpoint(1),)
    )
    assert "stores 100 of the 150" in log(found).outcome.detail
    log.ok(change(quota={"stored_bytes": 200}))
    log.ok(found)
    assert stored_bytes(log.state.jobs.values()) == {"vision": 200}


def test_a_job_opts_out_only_where_the_policy_lets_it() -> None:
    log = with_vision(preemption={"by_priority": True})
    assert log(submit(project="vision", preemptible=False)).outcome.error == "invalid-spec"
    log.ok(change(preemption={"may_opt_out": True}))
    log.ok(submit(project="vision", preemptible=False))


def test_no_job_begins_with_one_of_another_project() -> None:
    log, heir = with_vision(), submit("heir", init_from=InitFrom(job="job-1"))
    missing = log(heir).outcome.detail
    log.ok(submit(project="vision"))
    assert log(heir).outcome.detail == missing != ""


@pytest.mark.parametrize(
    ("actor", "name"), [(Actor(name="ci", token_id="t"), "ci"), (Actor(name=ANYBODY.name), "")]
)
def test_a_job_knows_who_submitted_it(actor: Actor, name: str) -> None:
    log = Log()
    log.ok(replace(submit(), by=actor))
    assert log.job().submitted_by == name
