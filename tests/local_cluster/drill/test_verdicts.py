"""What a drill concludes from its runs."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.records import Kill, Protection, Record, Run
from distroml.local_cluster.drill.text import lines_of
from distroml.local_cluster.drill.verdicts import (
    Verdict,
    judge,
    needs_second_calm_run,
    tried,
    with_second_kill,
)
from distroml.model.layout.script_plan import Plan, Restore

SECOND = 10**9


def steps(rank: int, pid: int, numbers: range, began_s: int, **fields: Any) -> list[Record]:
    first = Record(kind="step", step=0, rank=rank, ranks=2, pid=pid, at_ns=0)
    each = (
        replace(first, step=n, at_ns=(began_s + n) * SECOND, sample=f"w{n}", optimizer_step=n - 1)
        for n in numbers
    )
    return [replace(one, **fields) for one in each]


def ended(records: list[Record], digest: str, **fields: Any) -> Run:
    finals = {one.rank: replace(one, kind="end", digest=digest) for one in records}
    return Run(records=records, finals=list(finals.values()), **fields)


def calm(digest: str = "same", last: int = 10, **fields: Any) -> Run:
    numbers = range(1, last + 1)
    return ended(steps(0, 1, numbers, 0, **fields) + steps(1, 2, numbers, 0, **fields), digest)


def killed(digest: str = "same", save: int | None = None, **fields: Any) -> Run:
    """Rank 0 dies in step 6. Rank 1 survives, unless both restart from ``save``."""
    again = range(5 if save is None else save + 1, 11)
    other = steps(1, 2, range(6, 11), 20) if save is None else steps(1, 4, again, 20)
    records = calm(last=5).records + steps(0, 3, again, 20, **fields) + other
    return ended(records, digest, kill=Kill(rank=0, step=6), killed_at_ns=6 * SECOND)


@pytest.mark.parametrize(
    ("save", "verdict", "kind", "lost"),
    [
        (None, Verdict.RECOVERED, "in_place", 0),
        (3, Verdict.RECOVERED, "from_save", 2),
        (0, Verdict.STARTED_OVER, "started_over", 5),
    ],
)
def test_the_loss_is_counted(save: int | None, verdict: Verdict, kind: str, lost: int) -> None:
    report = judge(calm(), killed(save=save))
    assert (report.verdict, report.same_weights) == (verdict, True)
    assert (found := report.recovery)
    assert (found.kind, found.steps_lost, found.seconds) == (kind, lost, 20)
    assert not needs_second_calm_run(calm(), killed(save=save))


@pytest.mark.parametrize(
    ("run", "again", "verdict", "words"),
    [
        (killed("other"), calm(), Verdict.FAULT, "fault of DistroML"),
        (killed("other"), calm("third"), Verdict.NOT_REPEATABLE, "after step 10"),
        (killed("other"), Run(problem="failed"), Verdict.INCONCLUSIVE, "did not finish"),
        (killed("other", 3), calm(), Verdict.INEXACT_RESUME, "random generators"),
        (killed("other", 3, optimizer_step=0), calm(), Verdict.INEXACT_RESUME, "not the optimizer"),
        (killed("other", 3, sample="rounded"), calm(), Verdict.INEXACT_RESUME, "at no step"),
        (killed("other", 3, missing=("rng.pt",)), calm(), Verdict.FAULT, "lacked rng.pt"),
    ],
)
def test_a_second_calm_run_shows_whose_fault_other_weights_are(
    run: Run, again: Run, verdict: Verdict, words: str
) -> None:
    assert needs_second_calm_run(calm(), run)
    report = judge(calm(), run, again)
    assert (report.verdict, report.same_weights) == (verdict, False)
    assert words in report.explanation


def test_a_difference_before_the_kill_needs_no_second_calm_run() -> None:
    first = calm("other", sample="unseeded")
    assert not needs_second_calm_run(first, killed())
    assert judge(first, killed()).verdict is Verdict.NOT_REPEATABLE


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        (calm(""), killed(""), Verdict.INCONCLUSIVE),
        (calm(), replace(killed(), finals=[], problem="failed"), Verdict.NOT_RECOVERED),
        (calm(), Run(kill=Kill(rank=0, step=6)), Verdict.INCONCLUSIVE),
        (calm(last=2), None, Verdict.INCONCLUSIVE),
        (Run(problem="failed"), None, Verdict.PROGRAM_FAILED),
    ],
)
def test_weights_that_were_not_compared_are_not_the_same(
    first: Run, second: Run | None, verdict: Verdict
) -> None:
    report = judge(first, second)
    assert (report.verdict, report.same_weights) == (verdict, None)
    assert "Weights     not compared" in lines_of(report)


def restored(run: Run, **told: str) -> Run:
    """Return a run whose last processes have loaded a snapshot, and have told these texts by their kinds."""
    events = [replace(one, kind="restored") for one in run.finals]
    events += [replace(events[0], kind=kind, text=text) for kind, text in told.items()]
    return replace(run, records=run.undisturbed + events + run.records[len(run.undisturbed) :])


def test_a_survivor_that_goes_back_to_a_snapshot_has_not_recovered_in_place() -> None:
    run = killed(save=3, start="warm")
    run.records = [replace(one, pid=2) if one.pid == 4 else one for one in run.records]
    run.finals[1] = replace(run.finals[1], pid=2)
    assert (found := judge(calm(), restored(run)).recovery)
    assert (found.kind, found.steps_lost, found.start) == ("from_memory", 2, "warm")


def test_the_report_has_the_plan_and_only_what_came_before_a_kill() -> None:
    run, landmarks = killed(), Landmarks(first_steps=[6], evaluation=4, save=8)
    run.protection = Protection(loses="no_step", plan=Plan(Restore.REPLAY, "it uses Trainer"))
    lines = lines_of(replace(judge(calm(), run), tried=tried(landmarks, calm(), [run])))
    rows = {line[:12].strip(): line[12:] for line in lines}
    assert rows["Plan"] == "replay, since it uses Trainer"
    assert rows["Tried"].startswith(
        "an outer round after step 5, an evaluation after step 3, a kill in an epoch"
    )
    assert rows["Not tried"] == "a save, a warm process"


@pytest.mark.parametrize(
    ("second", "save", "verdict"),
    [
        (killed(), None, Verdict.RECOVERED),
        (killed("other"), None, Verdict.FAULT),
        (killed(save=0), 4, Verdict.STARTED_OVER),
        (killed(save=0), 7, Verdict.RECOVERED),
    ],
)
def test_the_worse_of_two_kills_decides(second: Run, save: int | None, verdict: Verdict) -> None:
    reports = judge(calm(), killed()), judge(calm(), second, calm())
    assert with_second_kill(*reports, Landmarks(save=save)).verdict is verdict


def test_a_restart_against_the_announcement_is_pointed_out_with_its_reason() -> None:
    run = killed(save=3)
    run.protection = Protection(loses="no_step", reason="all ranks are on one node")
    run.restart_reason = "x: has changed"
    text = "\n".join(lines_of(judge(calm(), run)))
    assert "Reason      x: has changed" in text
    assert "although it had announced" in text


def test_the_warnings_of_the_calm_run_are_notes() -> None:
    run = calm()
    run.warnings = ["ranks 0-1 get the same batches"]
    text = " ".join(" ".join(lines_of(judge(run, killed()))).split())
    assert "Even without failures, ranks 0-1 get the same batches." in text
