"""What silent faults did to jobs, and which of that the product cannot know of; several checkers need it."""

from __future__ import annotations

from collections import defaultdict

from chaos.checkers.facts import History, of
from chaos.records import Harmed, Incident, JobEnded, Trained
from chaos.specs import SAMPLED, SHARDED_STATE
from chaos.under_test.failpoints import Hurts
from distroml.model.jobs.incidents import FailureKind

OF_STATE = frozenset({Hurts.WEIGHT, Hurts.OPTIMIZER})
OF_RESULTS = frozenset({Hurts.ACTIVATION, Hurts.GRADIENT})


class Damage:
    """Of one history."""

    def __init__(self, history: History) -> None:
        self.names = {one.job_id: one.spec_name for one in of(history, JobEnded)}
        self.incidents: dict[str, list[Incident]] = defaultdict(list)
        for incident in of(history, Incident):
            self.incidents[incident.job_id].append(incident)
        self._pids: dict[str, dict[int, set[int]]] = defaultdict(lambda: defaultdict(set))
        for one in of(history, Trained):
            self._pids[one.job_id][one.generation].add(one.pid)
        self.lasting = [one for one in of(history, Harmed) if self._lasts(one)]
        """Those that reach the state even if the product does all that it promises."""
        self.unknowable = {one.job_id for one in self.lasting if self._is_unknowable(one)}
        """Jobs that need not end with the reference's bits."""

    def affects(self, job_id: str, generation: int, step: int) -> bool:
        """Whether that generation may have computed the step from a damaged state."""
        return any(
            one.job_id == job_id
            and one.step <= step
            and one.generation <= generation <= (self.found_in(one) or generation)
            for one in self.lasting
        )

    def _lasts(self, harm: Harmed) -> bool:
        if harm.hurts in OF_STATE:
            return not self._is_repaired(harm)
        return self.names.get(harm.job_id) == SAMPLED and harm.hurts in OF_RESULTS

    def _is_repaired(self, harm: Harmed) -> bool:
        """Ranks that compare before each update need no rollback."""
        return any(
            (one.kind, one.generation) == (FailureKind.CORRUPT_STATE, harm.generation)
            and one.step in (harm.step - 1, harm.step)
            and not one.rolls_back
            for one in self.incidents[harm.job_id]
        )

    def found_in(self, harm: Harmed) -> int | None:
        """The generation that was rolled back for it."""
        found = (
            one.generation
            for one in self.incidents[harm.job_id]
            if one.rolls_back
            and one.generation >= harm.generation
            and (one.resume_step is None or one.resume_step < harm.step)
        )
        return min(found, default=None)

    def _is_unknowable(self, harm: Harmed) -> bool:
        """No audit sampled it, or a kill took the damaged copy or all that it could be compared with."""
        if self.found_in(harm) is not None:
            return False
        if harm.hurts not in OF_STATE:
            return not any(
                one.generation >= harm.generation and one.blamed == harm.node
                for one in self.incidents[harm.job_id]
                if one.kind == FailureKind.MISCALCULATION
            )
        pids = self._pids[harm.job_id]
        ranks = pids[harm.generation]
        survivors = ranks.intersection(*(pids[one] for one in pids if one > harm.generation))
        if self.names.get(harm.job_id) == SHARDED_STATE:
            return survivors != ranks
        return harm.pid not in survivors or len(survivors) < 2
