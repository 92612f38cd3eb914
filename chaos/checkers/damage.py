"""Shared analysis of the damage that silent faults did to jobs, and of which damage DistroML cannot detect."""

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
    """The effects of the silent faults in one history."""

    def __init__(self, history: History) -> None:
        self.names = {job.job_id: job.spec_name for job in of(history, JobEnded)}
        self.incidents: dict[str, list[Incident]] = defaultdict(list)
        for incident in of(history, Incident):
            self.incidents[incident.job_id].append(incident)
        self._pids: dict[str, dict[int, set[int]]] = defaultdict(lambda: defaultdict(set))
        for record in of(history, Trained):
            self._pids[record.job_id][record.generation].add(record.pid)
        self.lasting = [harm for harm in of(history, Harmed) if self._lasts(harm)]
        """The injections that reach the training state even if DistroML meets all its guarantees."""
        self.unknowable = {harm.job_id for harm in self.lasting if self._is_unknowable(harm)}
        """The jobs with undetectable damage, whose results may differ from the reference."""

    def affects(self, job_id: str, generation: int, step: int) -> bool:
        """Return whether the generation may have computed this step from a damaged state."""
        return any(
            harm.job_id == job_id
            and harm.step <= step
            and harm.generation <= generation <= (self.found_in(harm) or generation)
            for harm in self.lasting
        )

    def _lasts(self, harm: Harmed) -> bool:
        if harm.hurts in OF_STATE:
            return not self._is_repaired(harm)
        return self.names.get(harm.job_id) == SAMPLED and harm.hurts in OF_RESULTS

    def _is_repaired(self, harm: Harmed) -> bool:
        """Return whether the damage was repaired without a rollback, by ranks that compare before each update."""
        return any(
            (incident.kind, incident.generation) == (FailureKind.CORRUPT_STATE, harm.generation)
            and incident.step in (harm.step - 1, harm.step)
            and not incident.rolls_back
            for incident in self.incidents[harm.job_id]
        )

    def found_in(self, harm: Harmed) -> int | None:
        """Return the first generation that was rolled back to before the injection, or None."""
        generations = (
            incident.generation
            for incident in self.incidents[harm.job_id]
            if incident.rolls_back
            and incident.generation >= harm.generation
            and (incident.resume_step is None or incident.resume_step < harm.step)
        )
        return min(generations, default=None)

    def _is_unknowable(self, harm: Harmed) -> bool:
        """Return whether DistroML had no way to detect the injection.

        That is so if no audit sampled it, or if a kill removed the damaged replica or all replicas to compare it with.
        """
        if self.found_in(harm) is not None:
            return False
        if harm.hurts not in OF_STATE:
            return not any(
                incident.generation >= harm.generation and incident.blamed == harm.node
                for incident in self.incidents[harm.job_id]
                if incident.kind == FailureKind.MISCALCULATION
            )
        pids = self._pids[harm.job_id]
        ranks = pids[harm.generation]
        survivors = ranks.intersection(
            *(pids[generation] for generation in pids if generation > harm.generation)
        )
        if self.names.get(harm.job_id) == SHARDED_STATE:
            return survivors != ranks
        return harm.pid not in survivors or len(survivors) < 2
