"""How the leader passes rendezvous keys on between the learners of a generation, from level 14 on.

Each of them needs the keys of all, and their length grows with the ranks too. So keys that arrive together are encoded and
compressed once, and all learners get the same frames. Nothing is acknowledged: the frames are sent again, ever more rarely,
for as long as reports carry keys of that generation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from distroml.common.backoff import Backoff
from distroml.consensus.state import ClusterState
from distroml.model import Job
from distroml.model.reports import NodeReport, WorkerFact
from distroml.runtime.control.rendezvous_keys import in_parts, new_keys
from distroml.runtime.coordinator.monitoring.report_frames import Keys, frame_of

GATHER_PER_RANK_S: Final = 50e-6
"""How long keys wait for others; those of ``SENT_AT_ONCE`` ranks or fewer do not."""
SENT_AT_ONCE: Final = 32
REPEAT: Final = Backoff(first_s=2.0, limit_s=10.0)
FORGET_S: Final = 10.0
"""A generation is dropped once no report has carried keys of it for so long."""


class _Rendezvous(Struct, kw_only=True):
    """One generation."""

    run_id: str
    number: int
    ranks: int
    nodes: tuple[str, ...]
    submit_index: int
    """A node drops the keys of a job that it does not know."""
    heard_s: float
    repeat_at_s: float
    repeats: int = 0
    known: set[str] = field(default_factory=set)
    gathered: dict[str, bytes] = field(default_factory=dict)
    frames: list[bytes] = field(default_factory=list)
    sent: dict[str, int] = field(default_factory=dict)
    """How many of the frames each learner was sent."""


class KeyRelay:
    """The keys of the generations that are meeting.

    Args:
        applied_index: of a learner, by its newest report; None for a voter, which gets all reports itself.
        later: calls a function after so many seconds.
    """

    def __init__(
        self,
        *,
        send: Callable[[str, bytes], object],
        state: Callable[[], ClusterState],
        applied_index: Callable[[str], int | None],
        later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._send, self._state, self._applied_index = send, state, applied_index
        self._later = later
        self._by_job: dict[str, _Rendezvous] = {}
        self._behind: set[str] = set()
        """Nodes that were left out, since they had not reported that they know a job."""

    def take(self, report: NodeReport, now_s: float) -> None:
        """A learner's report, which ``applied_index`` knows already."""
        heard: dict[str, _Rendezvous] = {}
        for fact in report.workers:
            if fact.rendezvous and (found := self._rendezvous_of(fact, now_s)):
                heard[fact.job_id] = found
                self._gather(found, fact.rendezvous)
        for one in heard.values():
            one.heard_s = now_s
            if now_s >= one.repeat_at_s:
                one.repeats += 1
                one.repeat_at_s, one.sent = now_s + REPEAT.pause_s(one.repeats + 1), {}
                self._flush(one)
            elif one.gathered and one.ranks <= SENT_AT_ONCE:
                self._flush(one)
        if report.node in self._behind:
            self._behind.discard(report.node)
            for one in self._by_job.values():
                if report.node in one.nodes:
                    self._catch_up(one, report.node)

    def forget(self, now_s: float = float("inf")) -> None:
        """Drop the generations that have met; without a time, all."""
        self._by_job = {
            job_id: one for job_id, one in self._by_job.items() if now_s - one.heard_s < FORGET_S
        }
        if not self._by_job:
            self._behind.clear()

    def _rendezvous_of(self, fact: WorkerFact, now_s: float) -> _Rendezvous | None:
        """None where the generation is over, or on one node. If it is not known here yet, a later report brings the keys again."""
        job = self._state().jobs.get(fact.job_id)
        if job is None or (job.run_id, job.generation_number) != (fact.run_id, fact.generation):
            return None
        known = self._by_job.get(fact.job_id)
        if known is None or (known.run_id, known.number) != (fact.run_id, fact.generation):
            known = self._by_job[fact.job_id] = _begin(job, now_s)
        return known if len(known.nodes) > 1 else None

    def _gather(self, one: _Rendezvous, keys: dict[str, bytes]) -> None:
        kept = new_keys(keys, one.known)
        if kept and not one.gathered and one.ranks > SENT_AT_ONCE:
            self._later(GATHER_PER_RANK_S * one.ranks, lambda: self._flush(one))
        one.known.update(kept)
        one.gathered |= kept

    def _flush(self, one: _Rendezvous) -> None:
        gathered, one.gathered = one.gathered, {}
        one.frames += (frame_of(Keys(one.run_id, one.number, part)) for part in in_parts(gathered))
        for node in one.nodes:
            self._catch_up(one, node)

    def _catch_up(self, one: _Rendezvous, node: str) -> None:
        applied_index = self._applied_index(node)
        if applied_index is None or applied_index < one.submit_index:
            self._behind.add(node)
            return
        for frame in one.frames[one.sent.get(node, 0) :]:
            self._send(node, frame)
        one.sent[node] = len(one.frames)


def _begin(job: Job, now_s: float) -> _Rendezvous:
    members = job.generation.members if job.generation else ()
    return _Rendezvous(
        run_id=job.run_id,
        number=job.generation_number,
        ranks=len(members),
        nodes=tuple(dict.fromkeys(member.node for member in members)),
        submit_index=job.submit_index,
        heard_s=now_s,
        repeat_at_s=now_s + REPEAT.first_s,
    )
