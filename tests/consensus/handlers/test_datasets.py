"""Tasks, versions and pins in the log."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.consensus.handlers import datasets, jobs
from distroml.consensus.handlers.pins import inheriting
from distroml.consensus.state import decode_state, encode_state
from distroml.errors import NotFound
from distroml.model import JobStatus
from distroml.model import commands as c
from distroml.model.accounts import Actor
from distroml.model.commands.datasets import (
    FailDatasetTask,
    FinishDatasetTask,
    OpenDataset,
    RemoveDataset,
)
from distroml.model.commands.housekeeping import PurgeJobs
from distroml.model.commands.projects import CreateProject, RemoveProject
from distroml.model.datasets.dataset import DatasetVersion, resolve
from distroml.model.datasets.task import TaskStatus
from distroml.model.datasets.task_jobs import Preparation, preparing, verification
from distroml.model.jobs.selection import Selection
from distroml.model.projects import Project, Quota
from distroml.spec import InitFrom
from tests.builders import Log, node, submit
from tests.consensus.dataset_commands import (
    LANES,
    complete,
    indexed,
    order,
    pinning,
    register,
    start,
)


@pytest.fixture
def log() -> Log:
    log = Log()
    log.ok(node("a"))
    return log


def version(log: Log, reference: str = "wiki") -> DatasetVersion:
    return resolve(log.state.datasets, "default", reference)


def references(log: Log) -> list[str]:
    return [one.reference for shelf in log.state.datasets.values() for one in shelf.all_versions()]


def remove(name: str, **fields: Any) -> RemoveDataset:
    return RemoveDataset(**({"project": "default", "name": name} | fields))


class TestTasks:
    def test_task_and_job_are_one_entry_which_counts_once(self, log: Log) -> None:
        first = log.ok(start("job-1", key="k", request_sha256="r"))
        again = log.ok(start("job-2", key="k", request_sha256="r"))
        assert (again.outcome.job_id, again.outcome.replayed) == ("job-1", True)
        assert [*log.state.jobs] == [*log.state.dataset_tasks] == ["job-1"]
        assert [event.data["status"] for event in first.events] == ["QUEUED"]

    def test_no_task_without_room_in_the_quota(self, log: Log) -> None:
        log.ok(CreateProject(project=Project(name="closed", quota=Quota(slots=0))))
        assert log(start("job-1", order(project="closed"))).outcome.error == "quota-exceeded"
        assert log(start("job-1", order(project="absent"))).outcome.error == "not-found"
        assert log(start("job-1", order("digits"))).outcome.error == "invalid-spec"
        assert log.state.dataset_tasks == log.state.jobs == {}

    def test_nothing_is_committed_before_the_job_has_completed(self, log: Log) -> None:
        log.ok(start("job-1"))
        early = log(FinishDatasetTask(job_id="job-1", indexed=indexed()))
        assert (early.outcome.error, references(log)) == ("wrong-status", [])

    def test_the_first_outcome_counts(self, log: Log) -> None:
        job_id = register(log.ok)
        done = log.state.dataset_tasks[job_id]
        log.ok(FinishDatasetTask(job_id=job_id, indexed=indexed("b")))
        log.ok(FailDatasetTask(job_id=job_id, reason="late"))
        log.ok(c.RemoveJob(job_id=job_id))
        assert log.state.dataset_tasks[job_id] == done
        assert (done.status, done.dataset, references(log)) == ("done", version(log), ["wiki@1"])

    def test_a_cancelled_job_fails_its_task_in_the_same_entry(self, log: Log) -> None:
        log.ok(start("job-1"))
        log.ok(c.CancelJob(job_id="job-1", reason="no patience"))
        task = log.state.dataset_tasks["job-1"]
        assert task.status is TaskStatus.FAILED
        assert "no patience" in task.reason

    @pytest.mark.parametrize("how", ["removed", "purged", "evicted"])
    def test_a_completed_job_that_is_gone_gives_no_version(
        self, log: Log, how: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(jobs, "MAX_JOBS", 1)
        log.ok(start("job-1"))
        complete(log.ok, "job-1")
        assert log.state.dataset_tasks["job-1"].is_running
        ways: dict[str, c.AnyCommand] = {
            "removed": c.RemoveJob(job_id="job-1"),
            "purged": PurgeJobs(selection=Selection()),
            "evicted": submit("job-2"),
        }
        log.ok(ways[how])
        log.ok(FinishDatasetTask(job_id="job-1", indexed=indexed()))
        assert "was removed" in log.state.dataset_tasks["job-1"].reason
        assert references(log) == []

    def test_two_preparations_never_write_to_one_place(self, log: Log) -> None:
        register(log.ok)
        wanted = preparing(version(log), "clean", Preparation(transform="a:b"), None)
        log.ok(start("job-1", wanted))
        assert "'job-1' is writing" in log(start("job-2", wanted)).outcome.detail

    def test_limits(self, log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(datasets, "MAX_RUNNING_TASKS", 2)
        monkeypatch.setattr(datasets, "MAX_ENDED_TASKS", 2)
        log.ok(start("job-slow"))
        ended = [register(log.ok, indexed(contents)) for contents in "abc"]
        log.ok(start("job-1"))
        assert log(start("job-2")).outcome.error == "too-many-requests"
        log.ok(c.CancelJob(job_id="job-slow", reason="r"))
        assert set(log.state.dataset_tasks) == {ended[-1], "job-slow", "job-1"}


class TestVersions:
    def test_only_other_files_place_or_options_make_another_version(self, log: Log) -> None:
        first = register(log.ok)
        again = register(log.ok)
        assert log.state.dataset_tasks[again].dataset == log.state.dataset_tasks[first].dataset
        register(log.ok, indexed("b"))
        register(log.ok, indexed(url="s3://bucket/wiki"))
        register(log.ok, shuffle=False)
        register(log.ok, shard_size=10)
        assert references(log) == [f"wiki@{number}" for number in range(1, 6)]
        assert decode_state(encode_state(log.state)) == log.state

    def test_older_files_again_say_what_the_name_means(self, log: Log) -> None:
        job_id = [register(log.ok, indexed(contents)) for contents in "aba"][-1]
        task = log.state.dataset_tasks[job_id]
        assert task.dataset == version(log, "wiki@1")
        assert "still means wiki@2" in task.reason

    def test_a_registration_replaces_an_index_that_may_be_lost(self, log: Log) -> None:
        register(log.ok)
        register(log.ok, indexed(index="2" * 64))
        assert (version(log).version, version(log).index) == (1, "2" * 64)

    def test_a_number_never_comes_back(self, log: Log) -> None:
        register(log.ok)
        log.ok(remove("wiki"))
        register(log.ok)
        assert references(log) == ["wiki@2"]
        with pytest.raises(NotFound, match="wiki@1 was removed; project 'default' has wiki@2"):
            version(log, "wiki@1")

    def test_a_name_alone_means_what_it_did_at_a_place_in_the_log(self, log: Log) -> None:
        register(log.ok)
        between = log.state.index + 1
        register(log.ok, indexed("b"))
        assert resolve(log.state.datasets, "default", "wiki", between).version == 1
        assert resolve(log.state.datasets, "default", "wiki@2", between).version == 2
        with pytest.raises(NotFound, match="from before the job"):
            resolve(log.state.datasets, "default", "wiki", 1)

    def test_limits(self, log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(datasets, "MAX_VERSIONS", 2)
        monkeypatch.setattr(datasets, "MAX_NAMES", 3)
        register(log.ok)
        for name in "abcd":
            register(log.ok, name=name)
            log.ok(remove(name))
        assert [*log.state.datasets["default"].numbers] == ["wiki", "c", "d"]
        log.ok(start("job-1"))
        register(log.ok, indexed("b"))
        assert "which is the limit" in log(start("job-2")).outcome.detail
        complete(log.ok, "job-1")
        log.ok(FinishDatasetTask(job_id="job-1", indexed=indexed("c")))
        assert "which is the limit" in log.state.dataset_tasks["job-1"].reason
        log.ok(start("job-3", verification(version(log))))


class TestRemoval:
    def test_a_name_alone_removes_several_versions_only_if_that_is_asked_for(
        self, log: Log
    ) -> None:
        for contents in "abc":
            register(log.ok, indexed(contents))
        assert "3 versions: wiki@1, wiki@2, wiki@3" in log(remove("wiki")).outcome.detail
        log.ok(remove("wiki@2", all_versions=True))
        assert references(log) == ["wiki@1", "wiki@3"]
        log.ok(remove("wiki", all_versions=True))
        assert log(remove("wiki")).outcome.error == "not-found"

    @pytest.mark.parametrize("user", ["training", "evaluation", "task"])
    def test_dataset_in_use_cannot_be_removed(self, log: Log, user: str) -> None:
        register(log.ok)
        register(log.ok, name="held")
        users = {
            "training": ("wiki", pinning()),
            "evaluation": ("held", pinning(dataset_options={"evaluate_on": "held"})),
            "task": ("wiki", start("job-1", verification(version(log)))),
        }
        name, command = users[user]
        log.ok(command)
        assert f"Job 'job-1' uses {name}@1" in log(remove(name)).outcome.detail
        log.ok(c.CancelJob(job_id="job-1", reason="r"))
        log.ok(remove(name))

    def test_version_opened_by_a_script_cannot_be_removed(self, log: Log) -> None:
        for contents in "ab":
            register(log.ok, indexed(contents))
        log.ok(submit("job-1"))
        register(log.ok, indexed("c"))
        assert log(OpenDataset(job_id="job-1", reference="other")).outcome.error == "not-found"
        log.ok(OpenDataset(job_id="job-1", reference="wiki"))
        assert "Job 'job-1' uses wiki@2" in log(remove("wiki@2")).outcome.detail
        log.ok(remove("wiki@1"))
        log.ok(c.CancelJob(job_id="job-1", reason="r"))
        log.ok(remove("wiki@2"))

    def test_a_job_that_goes_on_from_another_means_the_same(self, log: Log) -> None:
        register(log.ok)
        log.ok(pinning())
        log.ok(OpenDataset(job_id="job-1", reference="wiki"))
        first = log.state.jobs["job-1"]
        for weights_only, opened in ((False, {"wiki": "wiki@1"}), (True, {})):
            spec = replace(first.spec, init_from=InitFrom(job="job-1", weights_only=weights_only))
            job = inheriting(log.state, replace(first, spec=spec, opened={}))
            assert (job.opened, job.lineage) == (opened, ((version(log),),))

    def test_a_project_goes_after_its_datasets_and_leaves_nothing(self, log: Log) -> None:
        log.ok(CreateProject(project=Project(name="vision")))
        log.ok(c.RemoveJob(job_id=register(log.ok, project="vision")))
        assert "still has datasets" in log(RemoveProject(project="vision")).outcome.detail
        log.ok(remove("wiki", project="vision"))
        log.ok(RemoveProject(project="vision"))
        assert log.state.datasets == log.state.dataset_tasks == {}


class TestPins:
    def test_a_job_keeps_its_version_when_a_newer_one_comes(self, log: Log) -> None:
        register(log.ok)
        log.ok(pinning())
        register(log.ok, indexed("b"))
        [pinned] = log.job().datasets
        assert (pinned.dataset, pinned.lanes) == (version(log, "wiki@1"), LANES)
        assert log.job().status is JobStatus.QUEUED

    def test_what_changed_since_the_proposer_looked_is_refused(self, log: Log) -> None:
        adapter = submit(entrypoint="mine:Adapter", dataset="wiki")
        log.ok(replace(adapter, job_id="job-0"))
        register(log.ok)
        assert "submit it again" in log(adapter).outcome.detail
        register(log.ok, indexed("b"))
        log.ok(remove("wiki@2"))
        assert "wiki@2 was removed" in log(pinning(version=2)).outcome.detail

    def test_datasets_are_their_projects_own(self, log: Log) -> None:
        register(log.ok)
        log.ok(CreateProject(project=Project(name="vision")))
        assert log(pinning(project="vision")).outcome.error == "invalid-spec"


def test_the_audit_trail_names_the_dataset(log: Log) -> None:
    by = Actor(name="ci", token_id="t")
    log.ok(start("job-1", by=by))
    complete(log.ok, "job-1")
    log.ok(FinishDatasetTask(job_id="job-1", indexed=indexed()))
    assert version(log).created_by == "ci"
    log.ok(remove("wiki@1", by=by))
    records = log.state.audit.scopes["default"]
    assert {action: one.target for action, [one] in records.items()} == {
        "index-dataset": "wiki job-1",
        "remove-dataset": "wiki@1",
    }
