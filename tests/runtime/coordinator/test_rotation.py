"""With many running jobs a turn skips the unchanged ones: news is acted on at once, deadlines within a rotation."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from distroml.consensus.replica import Replica
from distroml.model import commands as c
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator import loop, reconciler
from distroml.runtime.coordinator.loop import Coordinator, CoordinatorSettings
from distroml.runtime.coordinator.monitoring.facts import Now
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.steady import SETTLED_S
from distroml.runtime.coordinator.rotation import PER_TURN
from distroml.runtime.storage.stores.opening import Stores
from tests.builders import Log, drain, form, members, node, submit

TURNS = 3
JOBS = TURNS * PER_TURN


class Busy:
    """A leader's coordinator; job ``jN`` trains with two ranks on host ``hN``, and one host is idle."""

    def __init__(self, jobs=JOBS, relays=frozenset()):
        self.log, self.now_s, self.sequence = Log(), 1000.0, 0
        self.workers, self.silent = {"idle": ()}, set()
        self.log.ok(node("idle", slots=2))
        for number in range(jobs):
            job, host = f"j{number}", f"h{number}"
            for command in (
                node(host, slots=2),
                submit(job, workers=2),
                form(job, 1, members(host, host)),
                c.MarkRunning(job_id=job, generation=1, total_steps=10**6),
            ):
                self.log.ok(command, at=self.now_s)
            self.workers[host] = tuple(
                WorkerFact(
                    job_id=job, run_id=f"run-{job}", generation=1, rank=rank, worker=1 + rank,
                    phase=WorkerPhase.TRAINING, pid=1 + rank,
                )
                for rank in range(2)
            )  # fmt: skip
        self.replica = Replica()
        self.seen = Observations(name="a", monotonic=lambda: self.now_s, relays=relays)
        self.coordinator = Coordinator(
            node="a",
            raft=SimpleNamespace(is_leader=not relays, term=1),
            replica=self.replica,
            observations=self.seen,
            propose=None,
            stores=Stores("/nonexistent"),
            settings=CoordinatorSettings(),
        )
        self.decided = []
        self.coordinator._carry_out = lambda decisions, now_s: self.decided.extend(decisions)
        for after_s in (0.1, SETTLED_S, 0.1):
            assert self.turn(after_s) == []

    def turn(self, after_s=0.1):
        self.now_s += after_s
        self.sequence += 1
        self.replica.state = state = self.log.state
        for host in self.workers.keys() - self.silent:
            workers = tuple(replace(one, step=self.sequence) for one in self.workers[host])
            report = NodeReport(
                node=host, incarnation=1, sequence=self.sequence, at=self.now_s, slots=2,
                workers=workers, applied_index=state.index,
            )  # fmt: skip
            self.seen.take_and_compare(report)
        self.decided.clear()
        self.coordinator._turn(Now(self.now_s, self.now_s))
        return [one.action for one in self.decided]

    @property
    def skipped(self):
        return self.coordinator._facts.skipped

    def next_skipped(self):
        """The number of a job that was examined just now, and so would be skipped next."""
        return next(number for number in range(JOBS) if f"j{number}" not in self.skipped)

    def change(self, number, **fields):
        first, second = self.workers[f"h{number}"]
        self.workers[f"h{number}"] = (first, replace(second, **fields))


def test_few_jobs_are_all_examined_in_each_turn():
    assert not Busy(PER_TURN).skipped


def test_each_job_is_examined_once_per_rotation_also_while_the_log_grows():
    busy, examined = Busy(), []
    for number in range(TURNS):
        busy.log.ok(submit(f"queued{number}", workers=512))
        busy.turn()
        examined += [f"j{one}" for one in range(JOBS) if f"j{one}" not in busy.skipped]
    assert sorted(examined) == sorted(f"j{number}" for number in range(JOBS))


def test_hosts_are_kept_between_turns_while_their_reports_have_no_news():
    busy = Busy()
    before = busy.coordinator._survey.hosts
    busy.log.ok(submit("queued", workers=512))
    busy.change(7, phase=WorkerPhase.PARKED)
    busy.turn()
    pairs = zip(before, busy.coordinator._survey.hosts, strict=True)
    assert [new.node for old, new in pairs if new is not old] == ["h7"]


def dies(busy, number):
    busy.change(number, phase=WorkerPhase.EXITED, exit_code=-9, ended_at=busy.now_s)


def is_lost(busy, number):
    busy.silent.add(f"h{number}")
    busy.seen.link(f"h{number}", False)
    busy.now_s += 0.6


def is_drained(busy, number):
    busy.log.ok(drain(f"h{number}"))


@pytest.mark.parametrize("happen", [dies, is_lost, is_drained])
def test_news_is_acted_on_as_if_no_job_were_skipped(happen):
    many, few = Busy(), Busy(1)
    number = many.next_skipped()
    happen(many, number)
    happen(few, 0)
    for _ in range(3):
        decided = many.turn()
        assert decided
        assert list(map(type, decided)) == list(map(type, few.turn()))
        assert {getattr(one, "job_id", f"j{number}") for one in decided} == {f"j{number}"}
        assert many.skipped


def test_a_stopped_rank_is_found_within_a_rotation():
    busy = Busy()
    number = busy.next_skipped()
    busy.change(number, stopped_s=3600.0, silent_s=3600.0)
    decided = [action for _ in range(TURNS) for action in busy.turn()]
    assert (type(decided[0]), decided[0].job_id) == (c.FailGeneration, f"j{number}")


def test_a_learner_that_hears_late_gives_the_reasons_of_the_leader(monkeypatch):
    reasons = []
    for relays, late_s in ((frozenset(), 0.0), (frozenset("b"), 6.0)):
        busy = Busy(1, relays)
        busy.log.ok(submit("waits", workers=3))
        busy.turn()
        clock = SimpleNamespace(monotonic=lambda at_s=busy.now_s + late_s: at_s, time=time.time)
        monkeypatch.setattr(loop, "time", clock)
        reasons.append(busy.coordinator.waiting()["waits"])
    assert reasons[0] == reasons[1]


def test_a_process_that_is_ending_keeps_its_slot_on_a_node_whose_job_is_skipped():
    busy = Busy()
    host = f"h{busy.next_skipped()}"
    busy.log.ok(replace(node(host, slots=3), workers_since=1))
    busy.log.ok(drain("idle"))
    ending = replace(busy.workers[host][0], job_id="gone", run_id="run-gone", worker=9)
    busy.workers[host] += (ending,)
    busy.turn()
    busy.log.ok(submit("waits", workers=1))
    assert busy.turn() == busy.turn() == []
    busy.workers[host] = busy.workers[host][:2]
    assert [one.job_id for one in busy.turn()] == ["waits"]


def test_a_turn_starts_only_so_many_jobs_among_many_hosts_and_the_next_goes_on(monkeypatch):
    monkeypatch.setattr(reconciler, "STARTS_TIMES_HOSTS", 1)
    busy, count = Busy(0), reconciler.FEWEST_STARTS + 2
    for number in range(count):
        busy.log.ok(node(f"h{number}"))
        busy.workers[f"h{number}"] = ()
        busy.log.ok(submit(f"j{number}", workers=2))
    started = []
    for expected in (reconciler.FEWEST_STARTS, 2):
        forming = busy.turn()
        assert len(forming) == expected
        for command in forming:
            busy.log.ok(command)
            started.append(command.job_id)
    assert started == [f"j{number}" for number in range(count)]
