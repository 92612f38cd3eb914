"""Which spans the life of a job has, and which node makes them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.model import FolderPart, levels
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob, ResumeJob
from distroml.runtime.coordinator.traces.jobs import JobSpan, JobWatch
from tests.builders import Log, checkpoint, fail, form, members, node, submit

REQUEST = f"00-{'ab' * 16}-{'cd' * 8}-01"
JOB = "job-1"
CANCEL = c.CancelJob(job_id=JOB, reason="enough")


class Cluster:
    """Nodes a and b, and a job that was submitted at time 0."""

    def __init__(self, traceparent: str = REQUEST, level: int = levels.NEWEST) -> None:
        self.log = Log(level=level)
        self.made: list[JobSpan] = []
        self._watches = [
            JobWatch(name, 1, lambda: self.log.state, self.made.append) for name in "ab"
        ]
        for command in (node("a"), node("b"), replace(submit(), traceparent=traceparent)):
            self.at(0, command)

    def at(self, at: float, command: c.AnyCommand, by: str = "a") -> None:
        self.log.sequence += 1
        entry = c.Entry(by, 1, self.log.sequence, self.log.sequence, at, command)
        applied = self.log.entry(entry)
        assert not applied.outcome.error, applied.outcome
        for watch in self._watches:
            watch.on_applied(entry, applied.outcome, applied.events)

    def starts(self, at: float, number: int, **more: object) -> None:
        command = form(JOB, number, members("a", "b"))
        self.at(at, replace(command, generation=replace(command.generation, formed_at=at, **more)))
        self.at(at + 1, c.MarkRunning(job_id=JOB, generation=number, total_steps=100))

    def spans(self) -> list[tuple[str, str, float, float]]:
        """Parent, name, begin and end."""
        names = {one.span.span_id: one.span.name for one in self.made}
        assert len(names) == len(self.made), "each is made once"
        names[int("cd" * 8, 16)] = "request"
        return [
            (names[one.parent.span_id], one.span.name, one.span.began_at, one.span.ended_at)
            for one in self.made
        ]


def test_what_one_leader_began_another_one_ends() -> None:
    cluster = Cluster()
    cluster.starts(1, 1)
    cluster.at(3, c.BeginCheckpoint(job_id=JOB, generation=1, step=8))
    cluster.at(4, c.RequestCheckpoint(job_id=JOB))
    for by in "ba":
        cluster.at(5, c.CommitCheckpoint(job_id=JOB, generation=1, checkpoint=checkpoint(8)), by)
    cluster.at(6, c.BeginCheckpoint(job_id=JOB, generation=1, step=9), "b")
    cluster.at(7, c.AbandonCheckpoint(job_id=JOB, generation=1, step=9, reason="disk full"), "b")
    cluster.at(9, fail(JOB, 1, observed_at=8.0), "b")
    cluster.starts(10, 2, resume_step=8)
    cluster.at(12, c.MarkStepped(job_id=JOB, generation=2, stepped_at=12))
    cluster.at(13, CANCEL, "b")
    cluster.at(14, c.RemoveJob(job_id=JOB))
    assert cluster.spans() == [
        ("job", "queue", 0, 1),
        ("generation", "start", 1, 2),
        ("generation", "checkpoint", 3, 5),
        ("generation", "checkpoint", 6, 7),
        ("job", "generation", 1, 9),
        ("generation", "start", 10, 11),
        ("job", "incident", 8, 12),
        ("job", "generation", 10, 13),
        ("request", "job", 0, 13),
    ]
    assert [one.span.ended_at for one in cluster.made if one.error] == [7, 9]


def test_pauses_planned_changes_and_the_saves_of_a_script() -> None:
    cluster = Cluster()
    cluster.at(1, PauseJob(job_id=JOB))
    cluster.at(2, ResumeJob(job_id=JOB))
    cluster.starts(3, 1)
    cluster.starts(5, 2, planned=True)
    for at in (7, 8):
        part = FolderPart(node="a", node_rank=0, sequence=at, tree="t", newest=("step-5",))
        cluster.at(
            at, c.CommitFolder(job_id=JOB, generation=2, since=2, base="", node_count=1, part=part)
        )
    cluster.at(9, CANCEL)
    assert [one[1:] for one in cluster.spans() if one[1] != "start"] == [
        ("queue", 0, 1),
        ("pause", 1, 2),
        ("queue", 2, 3),
        ("generation", 3, 6),
        ("checkpoint", 7, 7),
        ("generation", 5, 9),
        ("job", 0, 9),
    ]


@pytest.mark.parametrize(("traceparent", "level"), [("", 5), (REQUEST[:-1] + "0", 5), (REQUEST, 4)])
def test_no_spans_without_a_sampled_request_or_during_an_upgrade(
    traceparent: str, level: int
) -> None:
    cluster = Cluster(traceparent, level)
    cluster.at(1, CANCEL)
    assert cluster.made == []
