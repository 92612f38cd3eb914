"""Job log lines that state how much work a failure would lose, written whenever that changes.

The agent of rank 0 writes them, since no worker knows the other ranks' risks. The lines go straight into history, so
they are not mistaken for a script's activity or its final output.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence

from distroml.common.text.losses import (
    COSTS,
    NO_SNAPSHOTS,
    NOT_IN_PLACE,
    add_kind,
    cost_text,
    kind_of,
    plan_text,
)
from distroml.model import Job
from distroml.model.layout.protection import Loss, first_risk, is_settled, protection_of, state_risk
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.agent.processes.local_worker import LocalWorker

MAX_REPEATS, REPEAT_WINDOW_S = 3, 600.0
"""The rate limit for repeated log lines: at most this many per window.

It applies separately to lines that only announce a newer save and to lines that repeat an earlier message. The newest
suppressed line is written once the limit allows it.
"""
_TOO_SLOW = "a termination notice may leave too little time to store the state"
_ENDED = (WorkerPhase.FINISHING, WorkerPhase.FINISHED)


class Announcer:
    """Deduplication and rate limiting of one job's log lines about the cost of a failure. Pure."""

    def __init__(self) -> None:
        self._last = ""
        self._kinds: set[str] = set()
        self._risks: set[str] = set()
        self._saves_s: deque[float] = deque(maxlen=MAX_REPEATS)
        self._changes_s: deque[float] = deque(maxlen=MAX_REPEATS)

    def lines(
        self, job: Job, ranks: Sequence[WorkerFact], now_s: float, *, is_over: bool = False
    ) -> list[str]:
        """Return the lines to write to the job's log now, and remember them as written.

        Args:
            ranks: the reported state of the training generation's workers, in rank order.
            is_over: whether the job has just finished, so that missing reports will no longer arrive.
        """
        protection, risk = protection_of(job, ranks), first_risk(ranks)
        has_ended = any(fact.phase in _ENDED for fact in ranks)
        if protection is None or not (risk or is_settled(job, ranks) or (is_over and has_ended)):
            return []
        lines = []
        if risk and add_kind(self._risks, risk.reason):
            has_loop = any(fact.script and fact.script.has_loop for fact in ranks)
            lack = NOT_IN_PLACE if job.spec.in_place and not has_loop else NO_SNAPSHOTS
            lines.append(f"distroml: {lack}: {risk.reason}; {risk.advice}")
        write = protection.state_write
        if write and write.is_estimate and not write.fits and add_kind(self._risks, _TOO_SLOW):
            lines.append(f"distroml: {_TOO_SLOW}: {write.reason}")
        at_risk = state_risk(ranks)
        if self._last and has_ended and (at_risk is None or at_risk.reason in self._last):
            return lines
        plan = protection.plan
        cost = cost_text(
            protection.loses,
            protection.save_step,
            protection.reason,
            plan.restore if plan else None,
            may_change_result=protection.may_change_result,
        )
        line = f"distroml: {COSTS} {cost}: {protection.reason}"
        line += f". Plan: {plan_text(plan.restore, plan.reason, line)}" if plan else ""
        line += f". Advice: {protection.advice}" if protection.advice else ""
        if line != self._last and self._is_due(line, protection.loses, now_s):
            self._last = line
            lines.append(line)
        return lines

    def _is_due(self, line: str, loses: Loss, now_s: float) -> bool:
        if kind_of(line) == kind_of(self._last):
            return loses is Loss.STEPS_SINCE_SAVE and _take_turn(self._saves_s, now_s)
        return add_kind(self._kinds, line) or _take_turn(self._changes_s, now_s)


class ProtectionLog:
    """The writer of log lines on how much work a failure would lose, for jobs whose rank 0 is local.

    Args:
        report_of: returns the newest report of another node.
        write: appends lines to a worker's log.
    """

    def __init__(
        self,
        node: str,
        report_of: Callable[[str], NodeReport | None],
        write: Callable[[LocalWorker, list[str]], None],
    ) -> None:
        self._node, self._report_of, self._write = node, report_of, write
        self._followed: dict[str, tuple[Job, Announcer]] = {}
        """The last active record and the announcer of each tracked job, by job id."""

    def update(
        self, jobs: Mapping[str, Job], workers: Collection[LocalWorker], now_s: float
    ) -> None:
        """Write the lines that are due, given the active jobs and this node's workers."""
        for local in workers:
            job = jobs.get(local.fact.job_id)
            if job is not None and _is_first_rank(local.fact, job):
                _, announcer = self._followed.get(job.job_id) or (job, Announcer())
                self._followed[job.job_id] = job, announcer
                if lines := announcer.lines(job, self._ranks(job, workers), now_s):
                    self._write(local, lines)

    def release(
        self, jobs: Mapping[str, Job], workers: Collection[LocalWorker], now_s: float
    ) -> None:
        """Stop tracking jobs that finished or whose rank 0 moved, writing finished jobs' last lines."""
        for job_id, (last, announcer) in list(self._followed.items()):
            job = jobs.get(job_id)
            if (
                job
                and job.training_generation
                and job.training_generation.members[0].node == self._node
            ):
                continue
            del self._followed[job_id]
            local = next((worker for worker in workers if _is_first_rank(worker.fact, last)), None)
            if job is None and local is not None:
                ranks = self._ranks(last, workers)
                if lines := announcer.lines(last, ranks, now_s, is_over=True):
                    self._write(local, lines)

    def _ranks(self, job: Job, workers: Collection[LocalWorker]) -> list[WorkerFact]:
        assert job.training_generation is not None
        facts = [local.fact for local in workers]
        for node in {member.node for member in job.training_generation.members} - {self._node}:
            if report := self._report_of(node):
                facts += report.workers
        by_rank = {fact.rank: fact for fact in facts if _is_at_work(fact, job)}
        return [by_rank[rank] for rank in sorted(by_rank)]


def _is_at_work(fact: WorkerFact, job: Job) -> bool:
    number = job.training_generation.number if job.training_generation else None
    return (fact.run_id, fact.generation) == (job.run_id, number)


def _is_first_rank(fact: WorkerFact, job: Job) -> bool:
    return fact.rank == 0 and _is_at_work(fact, job)


def _take_turn(times_s: deque[float], now_s: float) -> bool:
    """Return whether the rate limit allows another line now, and count it if so."""
    if is_free := len(times_s) < MAX_REPEATS or now_s - times_s[0] >= REPEAT_WINDOW_S:
        times_s.append(now_s)
    return is_free
