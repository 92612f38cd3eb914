"""Makes the record of a failure agree with the holdup that the ranks' stacks show.

The coordinator decides without stacks. So it names no rank where it would have to guess, and takes the timeout of a
rank that waited for an error of that rank. What becomes of the job and of its processes stays as it has decided.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import numbered
from distroml.common.text.shortening import shortened
from distroml.model import Cause, FailureKind, Job
from distroml.model.commands import FailGeneration, FinishRun
from distroml.model.jobs.evidence.clues import MAX_NAMED_RANKS, Clues
from distroml.model.jobs.evidence.stacks import Activity, Holdup, HoldupKind, ProcessState
from distroml.model.reports import LEFT_EARLY
from distroml.runtime.coordinator.lifecycle.failure_cause import MAX_ERROR_BYTES
from distroml.runtime.coordinator.monitoring.hang import NOBODY, STANDSTILL
from distroml.runtime.inspection.holdups.standings import TIMED_OUT

WAITED_IN_VAIN: Final = "a wait for other ranks has timed out"
"""The words before the error in the reason of a hang that the script's own timeout has ended."""
_LIMIT: Final = re.compile(rf"({STANDSTILL} for [\d.]+ s)[^;]*(.*)")
_OF_AN_ERROR: Final = re.compile(
    r"worker \d+ on node \S+ .*?(?= \(after \d+ of |; the first time|$)", re.S
)
"""The description of a rank's failure within a reason."""

_OF_AN_EXIT: Final = re.compile(rf"the script of [^:]*? {re.escape(LEFT_EARLY)}")

_Command = FailGeneration | FinishRun


def may_be_hang(job: Job, command: _Command) -> bool:
    """Return whether a failure is a hang, or a script's error that may be the timeout of a rank that waited."""
    cause = command.cause
    if cause is None or cause.kind not in (FailureKind.ERROR, FailureKind.EXIT):
        return cause is not None and cause.kind is FailureKind.HANG
    if cause.error == LEFT_EARLY:
        return True
    if job.spec.script is None or "host was silent" in command.reason:
        return False
    # Gloo closes its connections at a timeout, and the peers that notice it may exit first.
    is_echo = cause.clues is not None and cause.clues.is_echo and bool(cause.traceback)
    return is_echo or bool(_timeout_in(cause))


def amended(command: _Command, holdup: Holdup, nodes: Mapping[int, str]) -> _Command | None:
    """Return a command that blames the ranks that ``holdup`` does, or None if the failure was no hang after all.

    Args:
        nodes: the node of each rank.
    """
    cause = command.cause
    assert cause is not None
    if cause.kind is FailureKind.HANG:
        limit = _LIMIT.search(cause.error or "")
        if limit is None or holdup.ranks in ((), (cause.rank,)):
            return command
        sentence = f"{_subject(holdup, nodes)}: {limit[1]}{limit[2]}"
        old = re.compile(re.escape(cause.error or ""))
    elif cause.error == LEFT_EARLY and _goes_on_alone(holdup):
        ranks = numbered("rank", holdup.ranks)
        sentence, old = (
            f"the script of {ranks} entered a collective after the others had finished",
            _OF_AN_EXIT,
        )
        cause = replace(cause, exit_code=None)
    elif cause.error == LEFT_EARLY:
        has_hung = cause.clues is None and not cause.traceback  # no rank has failed
        if not has_hung or holdup.kind not in (HoldupKind.LATE, HoldupKind.NOBODY_WAITS):
            return None
        sentence, old = f"{_subject(holdup, nodes)}: other ranks have finished", _OF_AN_EXIT
        cause = _as_hang(cause, holdup)
    else:
        errors = (place.standing.error for place in holdup.places)
        timeout = _timeout_in(cause) or next(filter(TIMED_OUT.search, errors), "")
        if not timeout or not _is_no_fault_of_a_link(holdup):
            return None
        sentence, old = f"{_subject(holdup, nodes)}: {WAITED_IN_VAIN}: {timeout}", _OF_AN_ERROR
        cause = _as_hang(cause, holdup)
    sentence = shortened(sentence, MAX_ERROR_BYTES)
    hosts = {nodes[rank] for rank in holdup.ranks}
    cause = replace(
        cause,
        rank=holdup.ranks[0] if len(holdup.ranks) == 1 else None,
        node=hosts.pop() if len(hosts) == 1 else None,
        pid=None,
        # The coordinator recognizes a repeated early exit by its error.
        error=sentence if cause.kind is FailureKind.HANG else cause.error,
    )
    command = replace(
        command,
        cause=cause,
        reason=old.sub(lambda _: sentence, command.reason, count=1),
        collateral=tuple(sorted(nodes.keys() - {*holdup.ranks})),
    )
    if isinstance(command, FailGeneration) and command.attempt is not None:
        given_up = old.sub(lambda _: sentence, command.attempt.given_up, count=1)
        return replace(command, attempt=replace(command.attempt, given_up=given_up))
    return command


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
    return holdup.kind not in (HoldupKind.ARRIVED, HoldupKind.NOBODY_WAITS, HoldupKind.UNCLEAR)


def _as_hang(cause: Cause, holdup: Holdup) -> Cause:
    """Return the cause without the error and output of the rank that only waited."""
    clues = cause.clues
    if clues is not None:
        standings = (place.standing for place in holdup.places)
        failed = {r for its in standings if its.state is ProcessState.FAILED for r in its.ranks}
        echoes = sorted((failed | {*clues.echoes}) - {*holdup.ranks})[:MAX_NAMED_RANKS]
        clues = Clues(echoes=tuple(echoes))
    return Cause(kind=FailureKind.HANG, gpus=cause.gpus, clues=clues)


def _subject(holdup: Holdup, nodes: Mapping[int, str]) -> str:
    ranks = holdup.ranks
    if len(ranks) == 1:
        return f"worker {ranks[0]} on node {nodes[ranks[0]]} hangs"
    return f"{NOBODY} because of {numbered('rank', ranks)}" if ranks else NOBODY
