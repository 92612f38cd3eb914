"""Hosts on which different jobs keep failing are set aside; sound ones are not, and no project takes one from the others."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.model import ENDURANCE_S, Cause, FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.commands.projects import CreateProject
from distroml.model.levels import NEWEST, Feature
from distroml.model.projects import Project
from tests.builders import Log, drain, fail, form, members, node, submit


class Hosts:
    tick_s = 1.0

    def __init__(self, names: str = "abc", level: int = NEWEST) -> None:
        self.log, self.at, self.count = Log(level=level), 1e6, 0
        for name in names:
            self.do(node(name, slots=8))
        for name in "pqr":
            self.do(CreateProject(project=Project(name=name)))

    def do(self, command: c.AnyCommand) -> None:
        self.at += self.tick_s
        self.log.ok(command, at=self.at)

    def job(
        self,
        path: str,
        project: str = "p",
        end: JobStatus | None = JobStatus.COMPLETED,
        signal: str | None = None,
        user: str = "",
    ) -> None:
        """A job that fails on each node of ``path`` but the last."""
        self.count += 1
        job_id = f"job-{self.count}"
        self.do(submit(job_id, workers=1, project=project))
        state, job = self.log.state, replace(self.log.job(job_id), submitted_by=user)
        self.log.state = replace(state, jobs=state.jobs | {job_id: job})
        for number, name in enumerate(path, 1):
            self.do(form(job_id, number, members(name)))
            self.do(c.MarkRunning(job_id=job_id, generation=number, total_steps=0))
            if number < len(path):
                cause = Cause(kind=FailureKind.EXIT, rank=0, node=name, signal=signal)
                self.do(fail(job_id, number, cause=cause))
        if end is not None:
            self.do(c.FinishRun(job_id=job_id, generation=len(path), status=end, reason="over"))

    def sweep(self, outcomes: str, script: str = "python train.py") -> dict[str, tuple[str, ...]]:
        """Jobs without restarts, a node's letter for each: it fails at once on a small one, and runs on a capital one."""
        for letter in outcomes:
            self.count += 1
            job_id, name = f"job-{self.count}", letter.lower()
            fields = {"script": f"{script} --seed {self.count}", "max_restarts": 0}
            self.do(submit(job_id, workers=1, project="p", **fields))
            self.do(form(job_id, 1, members(name)))
            self.do(c.MarkRunning(job_id=job_id, generation=1, total_steps=0))
            if letter == name:
                cause = Cause(kind=FailureKind.EXIT, rank=0, node=name)
                end = {"status": JobStatus.FAILED, "reason": "over", "cause": cause}
                self.do(c.FinishRun(job_id=job_id, generation=1, **end))
        return self.aside()

    def jobs(self, path: str, projects: str = "ppp") -> dict[str, tuple[str, ...]]:
        for project in projects:
            self.job(path, project)
        return self.aside()

    def aside(self) -> dict[str, tuple[str, ...]]:
        """Return the users, or else the projects, that each host is set aside for."""
        whom = {
            name: host.failures.aside_for
            + tuple(one.user or one.project for one in host.failures.exclusions)
            for name, host in self.log.state.nodes.items()
        }
        return {name: some for name, some in whom.items() if some}


@pytest.mark.parametrize(
    ("projects", "aside"),
    [
        ("pp", {}),
        ("ppq", {}),
        ("pppppppq", {"a": ("p",)}),
        ("pqr", {"a": ("*",)}),
        ("pppqq", {"a": ("*",)}),
    ],
)
def test_in_older_logs_one_project_closes_a_host_to_itself_and_several_to_all(
    projects: str, aside: object
) -> None:
    assert Hosts(level=Feature.HOST_FAILURES).jobs("ab", projects) == aside


def test_jobs_close_a_host_to_nobody_but_their_own_user() -> None:
    hosts = Hosts()
    assert hosts.jobs("ab", "pqrqr") == {}
    for user in ("ada", "bob", "ada", "bob", "ada"):
        hosts.job("ab", user=user)
    assert hosts.aside() == {"a": ("ada",)}


def test_a_host_is_readmitted_after_a_day_or_when_a_job_of_the_user_completes_there() -> None:
    hosts = Hosts()
    hosts.jobs("ab", "pppqqq")
    hosts.job("a", "q")
    hosts.do(c.ReadmitHost(name="a", now=hosts.at + 80_000))
    assert hosts.aside() == {"a": ("p",)}
    hosts.do(c.ReadmitHost(name="a", now=hosts.at + 86_400))
    assert hosts.aside() == {}


def test_host_stays_set_aside_across_a_restart_until_undrained() -> None:
    hosts = Hosts()
    hosts.jobs("ab")
    hosts.do(node("a", incarnation=2))
    assert hosts.aside() == {"a": ("p",)}
    hosts.do(drain("a", undo=True, incarnation=2))
    assert hosts.aside() == {}
    assert hosts.log.state.nodes["a"].failures.failed_jobs == ()


def test_what_says_nothing_about_a_host_does_not_count() -> None:
    hosts = Hosts()
    for _ in range(3):
        hosts.job("abc", end=JobStatus.FAILED)
        hosts.job("ab", signal="SIGKILL")
    for _ in range(3):
        hosts.job("ab")
        hosts.at += 50_000
    assert hosts.aside() == {}
    for _ in range(3):
        hosts.job("a")
        hosts.job("ab")
    assert hosts.aside() == {}


def test_jobs_that_still_run_elsewhere_count_at_the_next_failure() -> None:
    hosts = Hosts()
    for _ in range(4):
        hosts.job("ab", end=None)
    assert hosts.aside() == {}
    hosts.at += ENDURANCE_S
    hosts.job("ab", end=None)
    assert hosts.aside() == {"a": ("p",)}


def test_no_project_loses_more_than_a_third_of_the_hosts() -> None:
    hosts = Hosts("abcdef")
    assert set(hosts.jobs("abcf")) == {"a", "b"}
    assert hosts.jobs("df", "qqqrr") == {"a": ("p",), "b": ("p",), "d": ("q",)}


def test_nothing_is_set_aside_during_an_upgrade() -> None:
    assert Hosts(level=9).jobs("ab") == {}


@pytest.mark.parametrize(
    ("outcomes", "aside"),
    [
        pytest.param("Baaaaa", {"a": ("p",)}, id="a bad host"),
        pytest.param("ABaaaaa", {"a": ("p",)}, id="it has gone bad"),
        pytest.param("Baaaa", {}, id="too few"),
        pytest.param("aaaaaaaa", {}, id="none runs anywhere"),
        pytest.param("Bbaaaaa", {}, id="some fail elsewhere too"),
        pytest.param("BaaaAaaa", {}, id="one runs there too"),
    ],
)
def test_jobs_without_restarts_count_if_the_same_program_runs_well_elsewhere(
    outcomes: str, aside: object
) -> None:
    assert Hosts().sweep(outcomes) == aside


def test_another_program_that_runs_well_says_nothing_about_a_sweep() -> None:
    hosts = Hosts()
    hosts.sweep("B", "python other.py")
    assert hosts.sweep("aaaaaa") == {}


def test_a_job_that_has_only_just_begun_does_not_run_well_yet() -> None:
    hosts = Hosts()
    hosts.tick_s = 0.1
    assert hosts.sweep("Baaaaa") == {}
