"""Promise: a script that starts finds a whole save, the same one as all other ranks, and no older one than was kept.

Judged by the highest save that each rank found in its folder; no rank writes before all have looked. A save counts as kept once a
generation has begun with it on several nodes, or once the API has listed it (unless other nodes may still owe shards of it).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from chaos.checkers.facts import History, Limits, of, starts_by_job, violation
from chaos.records import JobEnded, Operation, Outcome, ScriptRan, Violation
from chaos.specs import SHARDED

NAME = "saves"


def check(history: History, limits: Limits) -> list[Violation]:
    """All starts that found something else."""
    sharded = {one.job_id for one in of(history, JobEnded) if one.spec_name == SHARDED}
    listings = [
        one
        for one in of(history, Operation)
        if one.kind == "read_files" and one.outcome is Outcome.OK and one.job_id not in sharded
    ]
    found: list[Violation] = []
    for job_id, starts in starts_by_job(history).items():
        whole = [one for one in starts if not one.damage]
        found += _damaged(starts)
        found += _different(whole)
        found += _lost(whole, [one for one in listings if one.job_id == job_id])
    return found


def _damaged(starts: list[ScriptRan]) -> Iterator[Violation]:
    for one in starts:
        if one.damage:
            what = f"{one.who} found the save of step {one.save_step} half written: {one.damage}"
            yield violation(NAME, what, [one], job_id=one.job_id)


def _different(starts: list[ScriptRan]) -> Iterator[Violation]:
    for other, one in itertools.pairwise(starts):
        same = (other.save_step, other.save_sha256) == (one.save_step, one.save_sha256)
        if other.generation == one.generation and not same:
            what = (
                f"{one.who} went on from step {one.save_step}, and rank {other.rank} from another save, "
                f"of step {other.save_step}"
            )
            yield violation(NAME, what, [other, one], job_id=one.job_id)


def _lost(starts: list[ScriptRan], listings: list[Operation]) -> Iterator[Violation]:
    kept: list[tuple[int, ScriptRan | Operation]] = []
    for generation, group in itertools.groupby(starts, key=lambda one: one.generation):
        ranks = list(group)
        first = ranks[0]
        if first.save_step is None:
            continue
        # A generation that is over may still start on a node that is cut off, when its successor has saved more.
        began_s = min(one.at_s for one in starts if one.generation >= generation)
        listed = [(one.result["save_step"], one) for one in listings if one.at_s < began_s]
        step, proof = max([*kept, *listed], key=lambda one: one[0], default=(0, first))
        if first.save_step < step:
            what = f"{first.who} went on from step {first.save_step}, though the save of step {step} had been kept"
            yield violation(NAME, what, [proof, first], job_id=first.job_id)
        if len({one.folder for one in ranks}) > 1:
            kept.append((first.save_step, first))
