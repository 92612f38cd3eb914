"""Gathers the signs that a script's ranks do not train as it means them to. Each kind comes once in a generation. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from distroml.model import FailureKind
from distroml.model.jobs.evidence.replicas import Comparisons, ScriptFinding, Spare, Why
from distroml.model.jobs.evidence.series import teams_of
from distroml.model.reports import comparisons_of
from distroml.runtime.coordinator.decisions import RunView
from distroml.runtime.coordinator.health.repeats import is_left_to_repeat, outcome_of
from distroml.runtime.coordinator.health.replicas import apart, same_batches
from distroml.runtime.coordinator.monitoring.facts import Facts, sighting_of

MAX_WARNINGS: Final = 4
"""The most warnings of one kind in a run. Each restart would repeat them."""
_OF_ONE_REPLICA: Final = (Why.OWN_CHANGE, Why.NOT_SUMMED)
"""The causes that a flipped bit looks like."""


class Found(NamedTuple):
    """A finding, with what its incident says."""

    kind: FailureKind
    step: int
    reason: str
    finding: ScriptFinding


def findings(run: RunView, facts: Facts, *, is_over: bool) -> Iterator[Found]:
    """Yield what has not been recorded yet.

    Args:
        is_over: whether no further reports can be expected.
    """
    reports, offset = comparisons_of(run.ranks.values())
    if not reports:
        return
    health = run.job.health
    recorded = {
        (step, kind) for number, step, kind, _ in health.recorded if number == run.generation.number
    }
    if outcome := outcome_of(run):
        kind, spoiling, repeat = outcome
        what = "a replica departed" if spoiling.is_finite else "the weights were not finite"
        reason = (
            f"{what} by step {spoiling.step}, {'also' if repeat.again else 'but not'} in a repeat"
        )
        yield Found(kind, spoiling.step, reason, ScriptFinding(repeat=repeat))
        recorded.discard((spoiling.step, kind))  # the looks may still tell the cause
    known = {kind for _, kind in recorded}
    known |= {kind for kind, count in health.counts.items() if count >= MAX_WARNINGS}
    for found in (*_of_teams(reports, offset, known, is_over=is_over), *_of_ranks(reports, offset)):
        is_mendable = (departure := found.finding.apart) and departure.why in _OF_ONE_REPLICA
        # A look comes before its step's update.
        if is_mendable and is_left_to_repeat(run, found.step - 1, is_over=is_over):
            continue
        if found.kind not in known:
            known.add(found.kind)
            yield found
    if FailureKind.OTHER_ROUNDING not in known and (spare := _spare(run, facts, reports)):
        reason = f"node {spare.node} rounds differently from node {spare.former_node}"
        yield Found(
            FailureKind.OTHER_ROUNDING, run.highest_step, reason, ScriptFinding(spare=spare)
        )


def _of_teams(
    reports: Mapping[int, Comparisons], offset: int, known: set[FailureKind], *, is_over: bool
) -> Iterator[Found]:
    teams = teams_of({rank: report for rank, report in reports.items() if report.is_whole})
    for team in teams:
        if FailureKind.REPLICAS_DIFFER not in known and (found := apart(team, is_over=is_over)):
            roundings = {rounding.checksum for rank in team if (rounding := reports[rank].rounding)}
            found = replace(
                found,
                why=Why.ROUNDING
                if found.why is Why.OWN_CHANGE and len(roundings) > 1
                else found.why,
                step=found.step + offset,
                equal_step=found.equal_step and found.equal_step + offset,
                last_step=found.last_step + offset,
            )
            what = "replicas" if found.has_replicas else "optimizers"
            reason = f"the ranks' {what} differ at step {found.step}"
            yield Found(FailureKind.REPLICAS_DIFFER, found.step, reason, ScriptFinding(apart=found))
        if FailureKind.SAME_BATCHES not in known and (same := same_batches(team)):
            same = replace(same, step=same.step + offset, last_step=same.last_step + offset)
            reason = f"several ranks get the same batches since step {same.step}"
            yield Found(
                FailureKind.SAME_BATCHES, same.step, reason, ScriptFinding(same_batches=same)
            )


def _of_ranks(reports: Mapping[int, Comparisons], offset: int) -> Iterator[Found]:
    for report in reports.values():
        if report.skips:
            skips = replace(report.skips, step=report.skips.step + offset)
            what = (
                "gradients keep being NaN" if skips.scale is None else "updates keep being skipped"
            )
            yield Found(
                FailureKind.SKIPPED_UPDATES,
                skips.step,
                f"{what} since step {skips.step}",
                ScriptFinding(skips=skips),
            )
        if report.same_order:
            order = replace(report.same_order, step=report.same_order.step + offset)
            reason = f"the epoch from step {order.step} on has the order of the one before"
            yield Found(FailureKind.SAME_ORDER, order.step, reason, ScriptFinding(same_order=order))


def _spare(run: RunView, facts: Facts, reports: Mapping[int, Comparisons]) -> Spare | None:
    """Return a host that rounds differently from the one which last had its ranks."""
    if not (former := sighting_of(run.job, facts).roundings):
        return None
    clues = (incident.cause.clues for incident in run.job.health.incidents)
    warned = {
        known.finding.spare.node
        for known in clues
        if known and known.finding and known.finding.spare
    }
    spares = []
    for member in run.generation.members:
        own = reports[member.rank].rounding if member.rank in reports else None
        node, other = former.get(member.rank, (member.node, None))
        if own and other and own.checksum != other.checksum and member.node not in (node, *warned):
            spares.append(
                Spare(
                    ranks=(member.rank,),
                    node=member.node,
                    platform=own.platform,
                    former_node=node,
                    former_platform=other.platform,
                )
            )
    ranks = [spare.ranks[0] for spare in spares if spare.node == spares[0].node]
    return replace(spares[0], ranks=tuple(ranks)) if spares else None
