"""Diagnoses a slow rank from the timings of two shards on two ranks, and builds the anomaly. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.common.text.quantities import first_of
from distroml.model.jobs.health import Anomaly, Remedy, Suspect
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.slow.suspicion import RankWorkload
from distroml.runtime.training.step.notes import Pace

LONGER_RATIO: Final = 1.3
LONGER_S: Final = 0.01
"""The smallest significant difference in time, together with ``LONGER_RATIO``.

Both are below the thresholds for a late rank, so that noise does not leave such a rank unexplained.
"""
MAX_FINDINGS: Final = 16
"""The most findings in one anomaly. Their nodes' names must fit into its evidence."""
MAX_NAMED_RANKS: Final = 8


class Reason(StrEnum):
    """Why a rank is late."""

    HOST = "host"
    DATA = "data"
    READING = "reading"
    UPDATE = "update"
    RANK = "rank"
    """The rank was slow on its previous node too."""
    OWN_WORK = "own work"
    """The rank keeps up when the user's code sees a different rank number."""
    UNKNOWN = "unknown"
    """The rank computes slowly, and its shard cannot be timed on another node."""


class Pair(NamedTuple):
    """A suspected straggler, and the healthy rank that it is compared with."""

    suspect: Suspect
    partner: Suspect
    pace: Pace
    usual: Pace
    """The partner's timings, scaled to the suspect's number of shards."""
    alias: int | None = None
    """The rank number that the user's code sees on the suspect while it computes the partner's shard."""

    @property
    def is_on_one_node(self) -> bool:
        return self.suspect.node == self.partner.node


class Timings(NamedTuple):
    """Compute times in seconds of the suspect's ``heavy`` shard and the partner's ``light`` shard.

    ``here`` is measured on the suspect, and ``there`` on the partner.
    """

    heavy_here: float
    heavy_there: float
    light_here: float
    light_there: float


class Finding(NamedTuple):
    """The diagnosis of one slow rank, with its message for the user."""

    reason: Reason
    suspect: Suspect
    text: str
    shard: int = -1

    @property
    def cause(self) -> str:
        """A key that identifies duplicate findings, even across generations."""
        rank, node = self.suspect.rank, self.suspect.node
        of = {Reason.HOST: f"{node} {rank}", Reason.DATA: self.shard, Reason.READING: node}
        return f"{self.reason} {of.get(self.reason, rank)}"


def is_longer(seconds: float, than_s: float) -> bool:
    """Return whether ``seconds`` exceeds ``than_s`` by more than noise."""
    return seconds >= max(LONGER_RATIO * than_s, than_s + LONGER_S)


def partners(
    suspects: Sequence[int], punctual: Sequence[int], seats: Sequence[RankWorkload]
) -> dict[int, int]:
    """Pair suspected stragglers with distinct on-time ranks of the same role, on another node if there is one.

    ``seats`` has each rank's node and role. Suspects for which no partner remains are left out.
    """
    free, partner_of = list(punctual), {}
    for rank in suspects[:MAX_FINDINGS]:
        same_role = {
            candidate for candidate in punctual if seats[candidate].role == seats[rank].role
        }
        elsewhere = {
            candidate for candidate in same_role if seats[candidate].node != seats[rank].node
        } or same_role
        if (
            partner := next((candidate for candidate in free if candidate in elsewhere), None)
        ) is not None:
            free.remove(partner)
            partner_of[rank] = partner
    return partner_of


def alias_for(partner: int, punctual: Sequence[int]) -> int | None:
    """Return the number of an on-time rank for a straggler to pose as, or None. Never 0, which would log and save."""
    return next((candidate for candidate in (partner, *punctual) if candidate != 0), None)


def without_trial(pair: Pair) -> Finding | None:
    """Return a finding if the suspect is slow at reading or updating, which needs no trial."""
    pace, usual, who = pair.pace, pair.usual, pair.suspect
    if is_longer(pace.read_s, usual.read_s):
        text = (
            f"{who} is slow to read its samples: {_both(pair, pace.read_s, usual.read_s)}. "
            "It computes at the usual speed and stays; check that node's storage and the cost of these samples"
        )
        return Finding(Reason.READING, pair.suspect, text)
    if is_longer(pace.update_s, usual.update_s):
        text = (
            f"{who} is slow after the backward pass: {_both(pair, pace.update_s, usual.update_s)}. "
            "It stays; check what train_step does there on this rank alone, such as logging"
        )
        return Finding(Reason.UPDATE, pair.suspect, text)
    return None


def untried(pair: Pair) -> Finding:
    """Return the finding for a suspect whose shard no other rank can compute."""
    text = (
        f"{pair.suspect} computes slowly: {_both(pair, pair.pace.compute_s, pair.usual.compute_s)}. "
        "No other rank can compute its shard without side effects, so it is not known whether host or data is the cause, and it stays"
    )
    return Finding(Reason.UNKNOWN, pair.suspect, text)


def from_timings(pair: Pair, shard: int, times: Timings, former_node: str = "") -> Finding | None:
    """Diagnose a suspect from its best trial timings, or return None if it is no longer slow.

    Args:
        former_node: the node on which this rank was found slow, if it has not kept up since it moved.
    """
    suspect, partner = pair.suspect, pair.partner
    there = f"rank {partner.rank}" if pair.is_on_one_node else f"node {partner.node}"
    both = f"shard {shard} takes {_time(times.heavy_here)} there and {_time(times.heavy_there)} on {there}"
    is_heavy = is_longer(times.heavy_there, times.light_there) and (
        times.heavy_here - times.light_here >= LONGER_S
    )
    # Only a difference that both shards show is the rank's.
    is_slow = times.heavy_here - times.heavy_there >= LONGER_S and is_longer(
        times.light_here, times.light_there
    )
    lighter = f"another shard takes {_time(times.light_there)} on {there}"
    if is_longer(pair.pace.read_s, pair.usual.read_s):
        reading = f". Reading is slow too: {_both(pair, pair.pace.read_s, pair.usual.read_s)}"
    else:
        reading = ""
    is_only_at_home = is_longer(times.heavy_here, max(times.heavy_there, times.light_here))
    if pair.alias is not None and is_only_at_home and not (is_slow or is_heavy):
        text = (
            f"{suspect} does more work than other ranks: {both}, and it keeps up when it runs as rank {pair.alias}{reading}. "
            "It stays, and its host is sound; check what train_step does on this rank alone, such as logging"
        )
        return Finding(Reason.OWN_WORK, suspect, text)
    if not is_slow:
        text = f"{suspect} has heavy data: {both}; {lighter}{reading}. No rank moves; balance the shards' work"
        return Finding(Reason.DATA, suspect, text, shard) if is_heavy else None
    both += f". Its data is heavy too: {lighter}" * is_heavy + reading
    if pair.is_on_one_node:
        text = (
            f"{suspect} computes slowly: {both}. It stays, since no other node has a rank to compare with; "
            "check its GPU or processor, and what train_step does on this rank alone"
        )
        return Finding(Reason.UNKNOWN, suspect, text)
    if former_node:
        text = (
            f"{suspect} computes slowly, as it did on node {former_node}: {both}. It does not move again; "
            "either both hosts are slow, or train_step does more on this rank"
        )
        return Finding(Reason.RANK, suspect, text)
    return Finding(Reason.HOST, suspect, f"{suspect} has a slow host: {both}")


def anomalies_of(
    findings: Sequence[Finding], *, generation: int, step: int, moves: bool
) -> list[Anomaly]:
    """Group the findings into one anomaly per failure kind."""
    kinds = {Reason.HOST: FailureKind.SLOW_HOST, Reason.DATA: FailureKind.HEAVY_DATA}
    by_kind: dict[FailureKind, list[Finding]] = {}
    for finding in findings:
        by_kind.setdefault(kinds.get(finding.reason, FailureKind.SLOW_RANK), []).append(finding)
    anomalies = []
    for kind, of_kind in by_kind.items():
        reported, is_host = of_kind[:MAX_FINDINGS], kind is FailureKind.SLOW_HOST
        reason = (
            reported[0].text + _others(reported[1:]) + (_remedy(moves=moves) if is_host else "")
        )
        anomalies.append(
            Anomaly(
                kind=kind,
                generation=generation,
                step=step,
                reason=reason,
                suspects=tuple(finding.suspect for finding in reported if is_host),
                acquits=any(finding.reason is Reason.RANK for finding in reported),
                remedy=Remedy.MOVE if is_host and moves else Remedy.NONE,
                evidence=msgspec.msgpack.encode(sorted(finding.cause for finding in reported)),
            )
        )
    return anomalies


def causes_in(anomalies: Iterable[Anomaly]) -> set[str]:
    """Return the ``Finding.cause`` keys stored in the anomalies' evidence."""
    encoded = (anomaly.evidence for anomaly in anomalies if anomaly.evidence)
    return {cause for evidence in encoded for cause in decode_msgpack(evidence, type=list[str])}


def _others(findings: Sequence[Finding]) -> str:
    names = [str(finding.suspect) for finding in findings]
    return f". Also slow: {first_of(names, MAX_NAMED_RANKS)}" if names else ""


def _remedy(*, moves: bool) -> str:
    if not moves:
        return ". It stays, since health.slow_ranks is report; drain the node to move it"
    return ". It moves as soon as there is room on another node"


def _both(pair: Pair, seconds: float, usual_s: float) -> str:
    return f"{_time(seconds)} a step, against {_time(usual_s)} for {pair.partner}"


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"
