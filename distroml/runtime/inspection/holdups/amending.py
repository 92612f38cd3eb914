"""Makes the record of a failure agree with the holdup that the ranks' stacks show.

The coordinator decides without stacks. So it names no rank where it would have to guess, and takes the timeout of a
rank that waited for an error of that rank. Which processes are replaced stays as it has decided, but the stacks may
show that a restart is of no use.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from distroml.common.text.quantities import numbered
from distroml.common.text.shortening import shortened
from distroml.model import Cause, FailureKind, Job, JobStatus
from distroml.model.commands import FailGeneration, FinishRun
from distroml.model.jobs.evidence.causes import CauseCode, Moment
from distroml.model.jobs.evidence.clues import MAX_NAMED_RANKS, Clues
from distroml.model.jobs.evidence.rank_lists import named, unpacked
from distroml.model.jobs.evidence.stacks import Activity, Holdup, HoldupKind, ProcessState
from distroml.runtime.accelerators.health.device_errors import TIMED_OUT
from distroml.runtime.coordinator.decisions import Failed
from distroml.runtime.coordinator.lifecycle.failure_cause import MAX_ERROR_BYTES
from distroml.runtime.coordinator.lifecycle.restarts.exchanges import with_exchange
from distroml.runtime.coordinator.lifecycle.restarts.refusals import refusal_of
from distroml.runtime.coordinator.monitoring.hangs.deadlines import (
    NOBODY,
    limit_text,
    standstill_text,
)

_Command = FailGeneration | FinishRun


def may_be_hang(job: Job, command: _Command) -> bool:
    """Return whether a failure is a hang, or a script's error that may be the timeout of a rank that waited."""
    cause = command.cause
    if cause is None or cause.kind not in (FailureKind.ERROR, FailureKind.EXIT):
        return cause is not None and cause.kind is FailureKind.HANG
    if cause.code is CauseCode.LEFT_EARLY:
        return True
    if job.spec.script is None or cause.code in (CauseCode.HOST_SILENT, CauseCode.LOADER_KILLED):
        return False
    # Gloo closes its connections at a timeout, and the peers that notice it may exit first.
    is_echo = cause.clues is not None and cause.clues.is_echo and bool(cause.traceback)
    return is_echo or bool(_timeout_in(cause))


def amended(
    job: Job, command: _Command, failure_text: str, holdup: Holdup, nodes: Mapping[int, str]
) -> _Command | None:
    """Return a command that blames the ranks that ``holdup`` does, or None if the failure was no hang after all.

    Args:
        failure_text: the part of the command's reason that describes the failure.
        nodes: the node of each rank.
    """
    cause, subject = command.cause, _subject(holdup, nodes)
    assert cause is not None
    if cause.kind is FailureKind.HANG:
        still_s = (cause.moment or Moment()).still_s
        if still_s is None or holdup.ranks in ((), (cause.rank,)):
            return command
        sentence = f"{subject}: {standstill_text(still_s)}; {limit_text(job.spec.hang_limit_s)}"
        cause = replace(cause, code=CauseCode.STANDSTILL)  # the signs were about another rank
    elif cause.code is CauseCode.LEFT_EARLY and _goes_on_alone(holdup):
        ranks = numbered("rank", holdup.ranks)
        sentence = f"the script of {ranks} entered a collective after the others had finished"
        cause = replace(cause, exit_code=None)
    elif cause.code is CauseCode.LEFT_EARLY:
        has_hung = cause.clues is None and not cause.traceback  # no rank has failed
        if not has_hung or holdup.kind not in (HoldupKind.LATE, HoldupKind.NOBODY_WAITS):
            return None
        sentence = f"{subject}: other ranks have finished"
        cause = _as_hang(cause, holdup, CauseCode.OTHER)
    else:
        errors = (place.standing.error for place in holdup.places)
        timeout = _timeout_in(cause) or next(filter(TIMED_OUT.search, errors), "")
        if not timeout or not _is_no_fault_of_a_link(holdup):
            return None
        sentence = f"{subject}: a wait for other ranks has timed out: {timeout}"
        cause = _as_hang(cause, holdup, CauseCode.TIMEOUT)
    sentence = shortened(sentence, MAX_ERROR_BYTES)
    hosts = {nodes[rank] for rank in holdup.ranks}
    cause = replace(
        cause,
        rank=holdup.ranks[0] if len(holdup.ranks) == 1 else None,
        node=hosts.pop() if len(hosts) == 1 else None,
        pid=None,
        # An older leader recognizes a repeated early exit by its error.
        error=sentence if cause.kind is FailureKind.HANG else cause.error,
    )
    command = replace(
        command,
        cause=cause,
        reason=command.reason.replace(failure_text, sentence, 1),
        collateral=named(nodes.keys() - {*holdup.ranks}, MAX_NAMED_RANKS),
    )
    if isinstance(command, FailGeneration) and command.attempt is not None:
        given_up = command.attempt.given_up.replace(failure_text, sentence, 1)
        return replace(command, attempt=replace(command.attempt, given_up=given_up))
    return command


def reconsidered(command: _Command, failed: Failed) -> _Command:
    """Decide again on a restart and on the host that a spare replaces, by the stacks in the command's cause."""
    if not isinstance(command, FailGeneration):
        return command
    failed = with_exchange(replace(failed, cause=command.cause))
    if (refusal := refusal_of(failed)) is None:
        return replace(command, cause=failed.cause)
    return FinishRun(
        job_id=command.job_id,
        generation=command.generation,
        status=JobStatus.FAILED,
        reason=command.reason,
        cause=replace(command.cause, refusal=refusal, exchanged=""),
        collateral=command.collateral,
        culprits=command.culprits,
        observed_at=command.observed_at,
        highest_step=command.highest_step,
        appended=command.appended,
    )


def _goes_on_alone(holdup: Holdup) -> bool:
    """Return whether a few ranks have entered a collective although most have come to the end of the script."""
    is_uneven = holdup.kind is HoldupKind.UNEVEN and bool(holdup.ranks)
    return is_uneven and holdup.places[0].standing.activity is not Activity.ENDING


def _timeout_in(cause: Cause) -> str:
    """Return the line in which a failed rank reports a timeout, or an empty string."""
    # NCCL's watchdog prints its error and aborts. After an exception, the output may be that of an earlier start.
    lines = (cause.error or "", *(cause.last_lines if cause.signal == "SIGABRT" else ()))
    return next(filter(TIMED_OUT.search, lines), "")


def _is_no_fault_of_a_link(holdup: Holdup) -> bool:
    if holdup.kind is HoldupKind.CIRCLE:  # a lost message leaves its sender free to go on
        return len({place.standing.activity is Activity.MESSAGE for place in holdup.places}) == 1
    if holdup.kind is HoldupKind.ARRIVED:
        return bool(holdup.ranks)
    return holdup.kind not in (HoldupKind.NOBODY_WAITS, HoldupKind.UNCLEAR)


def _as_hang(cause: Cause, holdup: Holdup, code: CauseCode) -> Cause:
    """Return the cause without the error and output of the rank that only waited."""
    clues = cause.clues
    if clues is not None:
        standings = (place.standing for place in holdup.places)
        failed = {r for its in standings if its.state is ProcessState.FAILED for r in its.ranks}
        echoes = (failed | {*unpacked(clues.echoes)}) - {*holdup.ranks}
        clues = Clues(echoes=named(echoes, MAX_NAMED_RANKS))
    return Cause(
        kind=FailureKind.HANG,
        gpus=cause.gpus,
        clues=clues,
        code=code,
        moment=cause.moment,
        refusal=cause.refusal,
    )


def _subject(holdup: Holdup, nodes: Mapping[int, str]) -> str:
    ranks = holdup.ranks
    if len(ranks) == 1:
        return f"worker {ranks[0]} on node {nodes[ranks[0]]} hangs"
    return f"{NOBODY} because of {numbered('rank', ranks)}" if ranks else NOBODY
