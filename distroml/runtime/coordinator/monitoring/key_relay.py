"""The leader's relay of rendezvous keys between the learners of a generation, from level 14 on.

Every learner needs all keys, and each key grows with the number of ranks. Keys that arrive together are therefore
encoded and compressed once, and all learners get the same frames. Frames are resent with backoff for as long as reports
carry keys of that generation. A script's ranks report theirs for good, so a learner that has as many keys as the leader
is left out.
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
"""The batching delay per rank; generations of up to ``SENT_AT_ONCE`` ranks are not delayed."""
SENT_AT_ONCE: Final = 32
REPEAT: Final = Backoff(first_s=2.0, limit_s=10.0)
FORGET_S: Final = 10.0
"""The time without reported keys after which a generation is forgotten."""


class _Rendezvous(Struct, kw_only=True):
    """The collected keys of one generation, and their delivery state."""

    run_id: str
    number: int
    ranks: int
    nodes: tuple[str, ...]
    submit_index: int
    """The log index that a node must have applied, since it drops the keys of unknown jobs."""
    is_script: bool
    heard_s: float
    repeat_at_s: float
    repeats: int = 0
    known: set[str] = field(default_factory=set)
    gathered: dict[str, bytes] = field(default_factory=dict)
    frames: list[bytes] = field(default_factory=list)
    sent: dict[str, int] = field(default_factory=dict)
    """How many of the frames each learner was sent."""


class KeyRelay:
    """A relay that batches and forwards the keys of generations in rendezvous.

    Args:
        applied_index: returns a learner's last reported log index; None for a voter, which
            receives all reports directly.
        known_keys: returns a learner's last reported ``NodeReport.known_keys``.
        later: schedules a callback after a delay in seconds.
    """

    def __init__(
        self,
        *,
        send: Callable[[str, bytes], object],
        state: Callable[[], ClusterState],
        applied_index: Callable[[str], int | None],
        known_keys: Callable[[str], tuple[tuple[str, int, int], ...]],
        later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._send, self._state, self._applied_index = send, state, applied_index
        self._known_keys, self._later = known_keys, later
        self._by_job: dict[str, _Rendezvous] = {}
        self._behind: set[str] = set()
        """Nodes that were skipped because they had not yet reported applying a job's submission."""

    def take(self, report: NodeReport, now_s: float) -> None:
        """Collect and forward the keys in a node's report, which ``applied_index`` must reflect."""
        active: dict[str, _Rendezvous] = {}
        for fact in report.workers:
            if fact.rendezvous and (current := self._rendezvous_of(fact, now_s)):
                active[fact.job_id] = current
                self._gather(current, fact.rendezvous)
        for rendezvous in active.values():
            rendezvous.heard_s = now_s
            if now_s >= rendezvous.repeat_at_s:
                rendezvous.repeats += 1
                rendezvous.repeat_at_s, rendezvous.sent = (
                    now_s + REPEAT.pause_s(rendezvous.repeats + 1),
                    {},
                )
                self._flush(rendezvous)
            elif rendezvous.gathered and rendezvous.ranks <= SENT_AT_ONCE:
                self._flush(rendezvous)
        if report.node in self._behind:
            self._behind.discard(report.node)
            for rendezvous in self._by_job.values():
                if report.node in rendezvous.nodes:
                    self._catch_up(rendezvous, report.node)

    def forget(self, now_s: float = float("inf")) -> None:
        """Forget the generations that no longer report keys, or all of them if no time is given."""
        self._by_job = {
            job_id: rendezvous
            for job_id, rendezvous in self._by_job.items()
            if now_s - rendezvous.heard_s < FORGET_S
        }
        if not self._by_job:
            self._behind.clear()

    def _rendezvous_of(self, fact: WorkerFact, now_s: float) -> _Rendezvous | None:
        """Return the relay state of a worker's generation; None if it is not current or is on one node.

        If the generation is not known here yet, a later report carries the keys again.
        """
        job = self._state().jobs.get(fact.job_id)
        if job is None or (job.run_id, job.generation_number) != (fact.run_id, fact.generation):
            return None
        known = self._by_job.get(fact.job_id)
        if known is None or (known.run_id, known.number) != (fact.run_id, fact.generation):
            known = self._by_job[fact.job_id] = _begin(job, now_s)
        return known if len(known.nodes) > 1 else None

    def _gather(self, rendezvous: _Rendezvous, keys: dict[str, bytes]) -> None:
        if rendezvous.known.issuperset(keys):
            return
        added = new_keys(keys, rendezvous.known)
        if added and not rendezvous.gathered and rendezvous.ranks > SENT_AT_ONCE:
            self._later(GATHER_PER_RANK_S * rendezvous.ranks, lambda: self._flush(rendezvous))
        rendezvous.known.update(added)
        rendezvous.gathered |= added

    def _flush(self, rendezvous: _Rendezvous) -> None:
        gathered, rendezvous.gathered = rendezvous.gathered, {}
        rendezvous.frames += (
            frame_of(Keys(rendezvous.run_id, rendezvous.number, part))
            for part in in_parts(gathered)
        )
        for node in rendezvous.nodes:
            self._catch_up(rendezvous, node)

    def _catch_up(self, rendezvous: _Rendezvous, node: str) -> None:
        applied_index = self._applied_index(node)
        if applied_index is None or applied_index < rendezvous.submit_index:
            self._behind.add(node)
            return
        if rendezvous.is_script and self._has_all(rendezvous, node):
            return
        for frame in rendezvous.frames[rendezvous.sent.get(node, 0) :]:
            self._send(node, frame)
        rendezvous.sent[node] = len(rendezvous.frames)

    def _has_all(self, rendezvous: _Rendezvous, node: str) -> bool:
        """Return whether a learner has as many keys as are known here.

        They may be other keys for now. Those arrive here too, and the learner is then short of some.
        """
        return any(
            (run_id, number) == (rendezvous.run_id, rendezvous.number)
            and count >= len(rendezvous.known)
            for run_id, number, count in self._known_keys(node)
        )


def _begin(job: Job, now_s: float) -> _Rendezvous:
    members = job.generation.members if job.generation else ()
    return _Rendezvous(
        run_id=job.run_id,
        number=job.generation_number,
        ranks=len(members),
        nodes=tuple(dict.fromkeys(member.node for member in members)),
        submit_index=job.submit_index,
        is_script=job.spec.script is not None,
        heard_s=now_s,
        repeat_at_s=now_s + REPEAT.first_s,
    )
