"""Guarantee: all ranks of a script start from the same complete save, which is no older than the last durable one.

Each rank records the newest save in its directory, and no rank writes until all have done so. A save counts as durable
once a generation has started from it on several nodes, or once the API has listed it. Listings of sharded saves do not
count, since other nodes' shards may still be pending.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from chaos.checkers.facts import History, Limits, of, starts_by_job, violation
from chaos.records import JobEnded, Operation, Outcome, ScriptRan, Violation
from chaos.specs import SHARDED

NAME = "saves"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find starts from a damaged, inconsistent or outdated save."""
    sharded = {job.job_id for job in of(history, JobEnded) if job.spec_name == SHARDED}
    listings = [
        operation
        for operation in of(history, Operation)
        if operation.kind == "read_files"
        and operation.outcome is Outcome.OK
        and operation.job_id not in sharded
    ]
    violations: list[Violation] = []
    for job_id, starts in starts_by_job(history).items():
        whole = [start for start in starts if not start.damage]
        violations += _damaged(starts)
        violations += _different(whole)
        violations += _lost(whole, [listing for listing in listings if listing.job_id == job_id])
    return violations


def _damaged(starts: list[ScriptRan]) -> Iterator[Violation]:
    for start in starts:
        if start.damage:
            what = (
                f"{start.who} found the save of step {start.save_step} half written: {start.damage}"
            )
            yield violation(NAME, what, [start], job_id=start.job_id)


def _different(starts: list[ScriptRan]) -> Iterator[Violation]:
    for other, start in itertools.pairwise(starts):
        same = (other.save_step, other.save_sha256) == (start.save_step, start.save_sha256)
        if other.generation == start.generation and not same:
            what = (
                f"{start.who} went on from step {start.save_step}, and rank {other.rank} from another save, "
                f"of step {other.save_step}"
            )
            yield violation(NAME, what, [other, start], job_id=start.job_id)


def _lost(starts: list[ScriptRan], listings: list[Operation]) -> Iterator[Violation]:
    durable_saves: list[tuple[int, ScriptRan | Operation]] = []
    for generation, group in itertools.groupby(starts, key=lambda start: start.generation):
        ranks = list(group)
        first = ranks[0]
        if first.save_step is None:
            continue
        # A superseded generation may still start on a partitioned node after its successor has saved a later step.
        began_s = min(start.at_s for start in starts if start.generation >= generation)
        listed = [
            (listing.result["save_step"], listing) for listing in listings if listing.at_s < began_s
        ]
        step, proof = max([*durable_saves, *listed], key=lambda pair: pair[0], default=(0, first))
        if first.save_step < step:
            what = f"{first.who} went on from step {first.save_step}, though the save of step {step} had been kept"
            yield violation(NAME, what, [proof, first], job_id=first.job_id)
        if len({start.folder for start in ranks}) > 1:
            durable_saves.append((first.save_step, first))
