"""Promise: no checkpoint is committed from a damaged state.

After a bit of a weight or of the optimizer has flipped, its generation commits nothing from that step on. Sampled audits
find errors later, so of those only the end counts: no checkpoint from after an error that was found is still in use.
"""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checkers.damage import OF_STATE, Damage
from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import EventSeen, JobEnded, Violation

NAME = "sound_checkpoints"


def check(history: History, limits: Limits) -> list[Violation]:
    """All checkpoints that have a harm in them."""
    damage = Damage(history)
    in_use = {
        (one.job_id, generation, step)
        for one in of(history, JobEnded)
        for step, generation in one.checkpoint_generations.items()
        if step not in one.corrupt and one.job_id not in damage.unknowable
    }
    committed = in_use | set(_commits(history))
    found = {}
    for harm in damage.lasting:
        if harm.hurts not in OF_STATE and damage.found_in(harm) is None:
            continue
        for job_id, generation, step in committed if harm.hurts in OF_STATE else in_use:
            if (job_id, generation) == (harm.job_id, harm.generation) and step >= harm.step:
                what = (
                    f"checkpoint {step} of job {job_id} is of generation {generation}, whose {harm.hurts} node "
                    f"{harm.node} had harmed in step {harm.step}"
                )
                found[job_id, step] = violation(NAME, what, [harm], job_id=job_id)
    return [found[key] for key in sorted(found)]


def _commits(history: History) -> Iterator[tuple[str, int, int]]:
    """Job, generation and step of each commit that a follower was told of."""
    generations: dict[str, int] = {}
    for one in sorted(of(history, EventSeen), key=lambda one: one.log_index):
        if one.job_id and one.name == "state":
            generations[one.job_id] = int(one.data["generation"])
        elif one.job_id in generations and one.name == "checkpoint_committed":
            yield one.job_id, generations[one.job_id], int(one.data["step"])
