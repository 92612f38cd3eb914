"""An incident's rank, node and reason agree with its verdict, however the hang has ended."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from distroml.model import Cause, Culprit, FailureKind, Incident
from distroml.model.commands import FailGeneration
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.evidence.sentences import LEFT_EARLY, with_code
from distroml.model.jobs.evidence.stacks import MAIN_THREAD, Stack, Stacks
from distroml.runtime.inspection.holdups.amending import amended, may_be_hang
from distroml.runtime.inspection.verdicts.explaining import explain
from tests.runtime.inspection.holdups.scenes import (
    CLOSED,
    FINISHED,
    SILENT,
    TIMEOUT,
    failed,
    holdup_of,
    reading,
    setting,
    waiting,
)

STILL = "no rank completed a step for 21.5 s"
LIMIT = "; the job's hang_limit_s is 20"
SCRIPT = SimpleNamespace(spec=SimpleNamespace(script="train.py", hang_limit_s=20))
WATCHDOG = "[Rank 0] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=11)"


def command(cause, reason=None):
    return FailGeneration(
        job_id="j",
        generation=1,
        cause=with_code(cause),
        collateral=(),
        culprits=(Culprit("h0", 1),),
        observed_at=0.0,
        highest_step=5,
        backoff_s=0.0,
        reason=f"generation 1: {reason or cause.error}",
    )


def error_of_rank_0(error, **fields):
    cause = Cause(kind=FailureKind.ERROR, rank=0, node="h0", error=error, traceback="...")
    cause = replace(cause, clues=Clues(echoes=(0,), is_echo=True), **fields)
    return command(cause, f"worker 0 on node h0 failed: {error} (after 0 of 0 restarts)")


def verdict_on(failure, stacks):
    times = {"observed_at": 0.0, "decided_at": 0.0, "highest_step": 5, "collateral": ()}
    cause = replace(failure.cause, stacks=stacks)
    incident = Incident(number=1, generation=1, reason=failure.reason, cause=cause, **times)
    return explain(incident, setting(3, hang_limit_s=20))


def outcome(failure, *ranks):
    assert may_be_hang(SCRIPT, failure)
    holdup = holdup_of(*ranks)
    text = failure.reason.removeprefix("generation 1: ").removesuffix(" (after 0 of 0 restarts)")
    failure = amended(SCRIPT, failure, text, holdup, setting(len(ranks)).nodes)
    return failure and (failure, verdict_on(failure, Stacks(holdup=holdup)))


GUESS = command(Cause(kind=FailureKind.HANG, error=f"the job hangs: {STILL}{LIMIT}"))


def test_the_stacks_give_a_hang_its_rank_and_leave_its_culprits():
    failure, verdict = outcome(GUESS, waiting(), reading(), waiting())
    assert failure.reason == f"generation 1: worker 1 on node h1 hangs: {STILL}{LIMIT}"
    assert (failure.cause.rank, failure.cause.node, failure.collateral) == (1, "h1", (0, 2))
    assert failure.culprits == GUESS.culprits
    assert verdict.ranks == (1,)
    assert verdict.evidence[0] == "No rank has completed a step for 22 s."
    assert verdict.advice.endswith("raise --hang-limit.")


def test_late_ranks_on_several_hosts_count_against_none_of_them():
    failure, verdict = outcome(GUESS, waiting(), reading(), reading())
    assert (failure.cause.rank, failure.cause.node, verdict.ranks) == (None, None, (1, 2))
    assert "because of ranks 1-2" in failure.reason


def test_an_undecided_hang_stays_without_a_rank():
    failure, verdict = outcome(GUESS, waiting(), SILENT)
    assert (failure, verdict.ranks) == (GUESS, ())


def test_the_coordinators_own_proof_stands_if_the_stacks_show_nothing():
    error = f"worker 1 on node h1 hangs: {STILL}, and it was silent for 20.0 s"
    proven = command(Cause(kind=FailureKind.HANG, rank=1, node="h1", error=error))
    failure, verdict = outcome(proven, waiting(), SILENT)
    assert failure == proven
    assert verdict.summary == "rank 1 on host h1 hangs, and its process does not respond"


@pytest.mark.parametrize(
    ("first", "others"),
    [
        (error_of_rank_0(TIMEOUT), failed()),
        (error_of_rank_0(CLOSED), failed()),
        (
            error_of_rank_0("killed by SIGABRT", signal="SIGABRT", last_lines=(WATCHDOG,)),
            failed("", has_dump=False),
        ),
    ],
    ids=["gloo", "its echo exits first", "nccl"],
)
def test_a_timeout_is_the_echo_of_the_rank_that_never_came(first, others):
    failure, verdict = outcome(first, others, reading(), others)
    cause = failure.cause
    assert (cause.kind, cause.rank, cause.node, cause.traceback) == ("hang", 1, "h1", None)
    assert failure.reason.startswith("generation 1: worker 1 on node h1 hangs: ")
    assert failure.reason.endswith(" (after 0 of 0 restarts)")
    assert (verdict.ranks, verdict.echoes) == ((1,), (0, 2))
    assert verdict.evidence[0] == "The script's timeout has ended the wait:"


def test_an_error_stays_what_it_is_if_all_had_come_or_nothing_timed_out():
    assert outcome(error_of_rank_0(TIMEOUT), failed(), waiting()) is None
    assert outcome(error_of_rank_0(CLOSED), failed(CLOSED), reading()) is None
    own = error_of_rank_0("RuntimeError: DataLoader timed out after 5 seconds")
    assert not may_be_hang(SCRIPT, replace(own, cause=replace(own.cause, clues=Clues())))
    excused = error_of_rank_0(TIMEOUT, code=CauseCode.HOST_SILENT)
    assert not may_be_hang(SCRIPT, excused)


def test_a_rank_that_has_finished_is_blamed_only_if_another_waits_for_it():
    cause = Cause(kind=FailureKind.EXIT, rank=0, node="h0", exit_code=0, error=LEFT_EARLY)
    left = command(cause, f"the script of rank 0 {LEFT_EARLY}")
    assert outcome(left, FINISHED, waiting()) is None
    failure, verdict = outcome(left, FINISHED, failed(CLOSED), FINISHED)
    assert (failure.cause.rank, failure.cause.error, verdict.ranks) == (1, LEFT_EARLY, (1,))
    failure, verdict = outcome(left, FINISHED, reading())
    assert failure.reason == "generation 1: worker 1 on node h1 hangs: other ranks have finished"
    assert verdict.ranks == (1,)


def test_the_guess_of_an_older_release_yields_to_its_stacks():
    error = f"worker 0 on node h0 or another one hangs: {STILL}"
    old = command(Cause(kind=FailureKind.HANG, rank=0, node="h0", error=error))
    waits = ("train.py:9 in <module>", "torch/distributed/distributed_c10d.py:1 in barrier")
    stacks = (
        Stack(ranks=(1,), thread=MAIN_THREAD, frames=("train.py:7 in <module>",)),
        Stack(ranks=(0, 2), thread=MAIN_THREAD, frames=waits),
    )
    assert verdict_on(old, Stacks(stacks=stacks)).ranks == (1,)
    assert verdict_on(old, None).ranks == ()
