"""Guarantee: no checkpoint is committed from a damaged state.

After a bit flips in a weight or in the optimizer, the generation must commit no checkpoint from that step on. Sampled
audits detect errors late, so for them only the final state counts: no checkpoint taken after a detected error may still
be in use.
"""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checkers.damage import OF_STATE, Damage
from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import EventSeen, JobEnded, Violation

NAME = "sound_checkpoints"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find checkpoints that contain injected damage."""
    damage = Damage(history)
    in_use = {
        (job.job_id, generation, step)
        for job in of(history, JobEnded)
        for step, generation in job.checkpoint_generations.items()
        if step not in job.corrupt and job.job_id not in damage.unknowable
    }
    committed = in_use | set(_commits(history))
    violations = {}
    for harm in damage.lasting:
        if harm.hurts not in OF_STATE and damage.found_in(harm) is None:
            continue
        for job_id, generation, step in committed if harm.hurts in OF_STATE else in_use:
            if (job_id, generation) == (harm.job_id, harm.generation) and step >= harm.step:
                what = (
                    f"checkpoint {step} of job {job_id} is of generation {generation}, whose {harm.hurts} node "
                    f"{harm.node} had harmed in step {harm.step}"
                )
                violations[job_id, step] = violation(NAME, what, [harm], job_id=job_id)
    return [violations[key] for key in sorted(violations)]


def _commits(history: History) -> Iterator[tuple[str, int, int]]:
    """Yield the job, generation and step of each commit seen in an event stream."""
    generations: dict[str, int] = {}
    for event in sorted(of(history, EventSeen), key=lambda event: event.log_index):
        if event.job_id and event.name == "state":
            generations[event.job_id] = int(event.data["generation"])
        elif event.job_id in generations and event.name == "checkpoint_committed":
            yield event.job_id, generations[event.job_id], int(event.data["step"])
