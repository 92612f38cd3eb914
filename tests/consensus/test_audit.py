"""Which records the log makes, and which of them it keeps."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.consensus import audit
from distroml.consensus.state import decode_state, encode_state
from distroml.model import commands as c
from distroml.model.accounts import Actor
from distroml.model.commands.housekeeping import PurgeJobs, Selection
from distroml.model.commands.projects import CreateProject, RemoveProject
from distroml.model.projects import Project
from distroml.spec import JobSpec
from tests.builders import Log, submit

BY = Actor(name="researcher", address="10.0.0.7")
VISION = CreateProject(project=Project(name="vision"), by=BY)


def submitted(job_id: str, project: str = "default", **more: Any) -> c.SubmitJob:
    return replace(submit(job_id), spec=JobSpec(name="run", project=project), by=BY, **more)


def trail(log: Log, scope: str) -> list[tuple[str, str, str]]:
    records = (one for bucket in log.state.audit.scopes[scope].values() for one in bucket)
    return [(one.action, one.target, one.outcome) for one in sorted(records)]


def test_each_request_has_one_record_whatever_came_of_it() -> None:
    log = Log()
    log.ok(submitted("job-1", key="k"))
    log.ok(submitted("job-retried", key="k"))
    log(c.RemoveJob(job_id="job-1", by=BY))
    log.ok(c.CancelJob(job_id="job-1", reason="a node decided it"))
    log.ok(c.RemoveJob(job_id="job-1", by=BY))
    assert trail(log, "default") == [
        ("submit-job", "job-1", "ok"),
        ("remove-job", "job-1", "conflict"),
        ("remove-job", "job-1", "ok"),
    ]
    assert decode_state(encode_state(log.state)) == log.state


def test_there_are_no_records_below_their_level() -> None:
    log = Log(level=4)
    log.ok(submitted("job-1"))
    assert log.state.audit == audit.Audit()


def test_each_project_learns_only_of_its_own_jobs_in_a_purge() -> None:
    log = Log()
    log.ok(VISION)
    for project in ("default", "vision"):
        log.ok(submitted(f"job-{project}", project))
        log.ok(c.CancelJob(job_id=f"job-{project}", reason=""))
    log.ok(PurgeJobs(selection=Selection(), by=BY))
    for project in ("default", "vision"):
        assert trail(log, project)[-1] == ("purge-jobs", f"job-{project}", "ok")


def test_a_later_project_does_not_inherit_the_records_of_a_removed_one() -> None:
    log = Log()
    for command in (VISION, RemoveProject(project="vision", by=BY), VISION):
        log.ok(command)
    assert [one[0] for one in trail(log, "vision")] == ["create-project"]
    assert [one[0] for one in trail(log, audit.REMOVED)] == ["create-project", "remove-project"]


@pytest.mark.parametrize("limit", ["MAX_RECORDS", "MAX_BUCKET_RECORDS"])
def test_a_flood_pushes_out_only_its_own_kind(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, limit, 20)
    log = Log()
    log.ok(VISION)
    log.ok(submitted("job-quiet"))
    for number in range(100):
        log.ok(submitted(f"job-{number}", "vision"))
    kept = Counter(one[0] for one in trail(log, "vision"))
    assert kept["create-project"] == 1
    assert 15 <= kept["submit-job"] <= 20
    assert trail(log, "vision")[-1][1] == "job-99"
    assert trail(log, "default") == [("submit-job", "job-quiet", "ok")]
    assert log.state.audit.kept == kept.total() + 1
