"""Pure functions that derive a drill's verdict from its runs. A ``calm`` run is one without a kill."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from distroml.local_cluster.drill.landmarks import Landmarks
from distroml.local_cluster.drill.records import Kill, Protection, Record, Run, Start
from distroml.runtime.script.inside.fronts.loops.stored.file import StoredMark

FEWEST_STEPS: Final = 3
"""Minimum number of steps in a drill: one before the kill, the interrupted one, and one after it."""
LAST_LINES: Final = 30


class Verdict(StrEnum):
    """The outcome of a drill, which determines its exit code."""

    RECOVERED = "recovered"
    FAULT = "fault"
    NOT_RECOVERED = "not_recovered"
    STARTED_OVER = "started_over"
    INEXACT_RESUME = "inexact_resume"
    NOT_REPEATABLE = "not_repeatable"
    PROGRAM_FAILED = "program_failed"
    INCONCLUSIVE = "inconclusive"


EXIT_CODES: Final = {
    Verdict.RECOVERED: 0,
    Verdict.FAULT: 1,
    Verdict.NOT_RECOVERED: 1,
    Verdict.STARTED_OVER: 6,
    Verdict.INEXACT_RESUME: 6,
    Verdict.NOT_REPEATABLE: 7,
    Verdict.PROGRAM_FAILED: 7,
    Verdict.INCONCLUSIVE: 7,
}


class Recovery(Struct, frozen=True, kw_only=True):
    """The way a job resumed after the kill, and the steps and time that this cost."""

    kind: Literal["in_place", "from_memory", "from_save", "started_over"]
    resume_step: int
    steps_lost: int
    seconds: float
    """The time from the kill until all ranks had completed the interrupted step."""
    reason: str
    """The reason the job did not recover in place."""
    start: Start = "cold"
    """How the process that replaced the killed one began."""


class Trial(Struct, frozen=True, kw_only=True):
    """One kill and its outcome."""

    kill: Kill
    is_first_step: bool
    """Whether the kill fell into the first step of a later epoch."""
    recovery: Recovery | None
    same_weights: bool | None


class Tried(Struct, frozen=True, kw_only=True):
    """What a drill has tried, and so all that it proves. A step is the first after the event, if a kill followed."""

    outer_round: int | None = None
    evaluation: int | None = None
    save: int | None = None
    first_step: int | None = None
    """The first step of a later epoch in which a rank was killed."""
    starts: list[Start] = []
    trials: list[Trial] = []


class Patch(Struct, kw_only=True):
    """The marks that would protect a script's loops, as a patch or as stored marks, and what became of them."""

    diff: str = ""
    """A unified diff, or an empty string if no patch was found or the marks are to be stored."""
    directory: str = ""
    """The folder in which the diff applies, or that the marks are stored in."""
    lines: list[str] = []
    """The place and the function of each change, as in ``train.py:12 distroml.epochs``."""
    marks: list[StoredMark] = []
    """The marks for the project's file, unless they are a patch."""
    packages: list[str] = []
    """The libraries whose objects the marked run has copied like the script's own."""
    held: bool = False
    """Whether the patch has passed its kills, and marks every loop that may go round. ``--apply`` and ``--mark`` need that."""
    proved: bool = False
    """Whether it has held beyond the first round of each loop that has another."""
    applied: bool = False
    """Whether the project now has the patch or the stored marks."""
    reason: str = ""
    """Why the patch was not found, not proved, or not applied although that was asked for."""
    why_not_applied: str = ""
    recovery: Recovery | None = None
    """How the patched program resumed."""
    tried: Tried | None = None
    notes: list[str] = []


class Report(Struct, frozen=True, kw_only=True):
    """The result of a drill, as ``--json`` prints it.

    A step is an update by a torch optimizer, and the updates of several optimizers count as one. The kill comes before the
    step's first backward pass. The digests cover all parameters of the optimizers, after the last step's first update.
    """

    verdict: Verdict
    explanation: str
    steps: int
    kill: Kill | None
    protection: Protection | None
    recovery: Recovery | None
    same_weights: bool | None
    """Whether the final weights match those of the undisturbed run, or ``None`` if they were not compared."""
    digests: dict[str, list[str]]
    notes: list[str]
    last_lines: list[str]
    patch: Patch | None = None
    """The patch for a script that neither recovers in place nor resumes from memory."""
    command: str = ""
    """The command that the verdict is about."""
    tried: Tried = Tried()
    has_marks: bool = False
    """Whether the verdict is about the program with the marks of ``patch``, as it is after ``--mark``."""


def needs_second_calm_run(calm: Run, killed: Run) -> bool:
    """Return whether a second undisturbed run is needed to tell if the program is deterministic.

    That is the case if the final weights differ although the steps before the kill matched.
    """
    return _same_weights(calm, killed) is False and not explain_early_divergence(calm, killed)


def judge(calm: Run, killed: Run | None = None, again: Run | None = None) -> Report:
    """Build a drill's report from its runs.

    Args:
        calm: the undisturbed run.
        killed: the run with the kill, if it took place.
        again: the second undisturbed run, if one was needed.
    """
    named = {"calm": calm, "killed": killed, "calm_again": again}
    runs = {name: run for name, run in named.items() if run is not None}
    last = again or killed or calm
    recovery = _recovery(killed) if killed else None
    verdict, explanation = _verdict(calm, killed, again, recovery) if killed else _no_drill(calm)
    protection = (killed or calm).protection
    return Report(
        verdict=verdict,
        explanation=explanation,
        steps=calm.steps,
        kill=killed.kill if killed and killed.killed_at_ns else None,
        protection=protection,
        recovery=recovery,
        same_weights=_same_weights(calm, killed) if killed else None,
        digests={name: run.digests for name, run in runs.items()},
        notes=_notes(calm, protection, recovery),
        last_lines=[] if last.digests else last.log[-LAST_LINES:],
    )


def with_second_kill(first: Report, second: Report, landmarks: Landmarks) -> Report:
    """Return the report on the worse of two kills. To start over before the script's first save is no flaw."""
    has_save = second.kill is not None and second.kill.step >= (landmarks.save or 0)
    is_excused = second.verdict is Verdict.STARTED_OVER and not has_save
    if second.verdict is Verdict.RECOVERED or is_excused:
        return replace(first, digests=first.digests | {"killed_again": second.digests["killed"]})
    return second


def tried(landmarks: Landmarks, calm: Run, runs: list[Run]) -> Tried:
    """Return what the kills of ``runs`` have tried."""
    trials = [
        Trial(
            kill=run.kill,
            is_first_step=run.kill.step in landmarks.first_steps,
            recovery=_recovery(run),
            same_weights=_same_weights(calm, run),
        )
        for run in runs
        if run.kill and run.killed_at_ns
    ]
    last_kill = max((trial.kill.step for trial in trials), default=0)

    def passed(step: int | None) -> int | None:
        return step if step and step <= last_kill else None

    return Tried(
        outer_round=passed(landmarks.outer_round),
        evaluation=passed(landmarks.evaluation),
        save=passed(landmarks.save),
        first_step=next((trial.kill.step for trial in trials if trial.is_first_step), None),
        starts=sorted({trial.recovery.start for trial in trials if trial.recovery}),
        trials=trials,
    )


def _no_drill(calm: Run) -> tuple[Verdict, str]:
    if calm.problem:
        return Verdict.PROGRAM_FAILED, f"Without any kill, the program {calm.problem}"
    if not calm.steps:
        return Verdict.INCONCLUSIVE, (
            "The program ended without a step of a torch optimizer, so there was nothing to interrupt. Steps are seen from "
            "torch 2.0 on, in a Python without -I, -E or -S."
        )
    return Verdict.INCONCLUSIVE, (
        f"The program ended after step {calm.steps}, and a drill needs a step before the kill and one after it. Let it train "
        f"longer{', or lower --kill-step' if calm.steps >= FEWEST_STEPS else ''}."
    )


def _verdict(
    calm: Run, killed: Run, again: Run | None, recovery: Recovery | None
) -> tuple[Verdict, str]:
    if killed.killed_at_ns is None:
        return Verdict.INCONCLUSIVE, (
            "A later run did not come to the kill. If the program writes outside its working directory, it may have found "
            f"the first run's files: give it a relative output path. It {killed.problem or 'ended early.'}"
        )
    if killed.problem:
        return Verdict.NOT_RECOVERED, f"After the kill, the program {killed.problem}"
    if recovery is None:
        return Verdict.NOT_RECOVERED, "After the kill, the program ended without training on."
    same = _same_weights(calm, killed)
    if same is None:
        return Verdict.INCONCLUSIVE, (
            "The job went on, but the final weights of some rank could not be read. If the program ends with os._exit, give "
            f"--steps {calm.steps}."
        )
    if not same:
        return _blame(calm, killed, again, recovery)
    if recovery.kind == "started_over":
        return Verdict.STARTED_OVER, (
            "The kill cost all steps. If the program saves later, choose --steps and --kill-step past its first save. If it "
            "resumes only when told to, give --on-restart. A marked loop needs no save to resume."
        )
    return Verdict.RECOVERED, "The job recovered, and has the same weights as without failures."


def _blame(calm: Run, killed: Run, again: Run | None, recovery: Recovery) -> tuple[Verdict, str]:
    """Return the verdict and explanation for a drill whose final weights differ."""
    if apart := explain_early_divergence(calm, killed) or (
        explain_early_divergence(calm, again) if again else None
    ):
        return apart
    if again is None or not again.digests:
        return (
            Verdict.INCONCLUSIVE,
            "The weights differ, and a second run without failures did not finish.",
        )
    if not _same_weights(calm, again):
        return _not_repeatable(calm.steps)
    report_bug = "This is a fault of DistroML; please report it with the files of --logs."
    if recovery.kind in ("in_place", "from_memory"):
        return (
            Verdict.FAULT,
            f"Two runs without failures agree, but the recovery changed the weights. {report_bug}",
        )
    if missing := sorted({path for record in killed.records for path in record.missing}):
        lacked = f"The weights differ, and the restart lacked {missing[0]} as it was at the kill."
        if killed.kill and killed.kill.node:
            return Verdict.INCONCLUSIVE, f"{lacked} Drill without --lose-node to test the resume."
        return Verdict.FAULT, f"{lacked} {report_bug}"
    return Verdict.INEXACT_RESUME, (
        "Two runs without failures agree, and the restart had the saves as the program left them, so its own resume is inexact: "
        f"{_not_restored(killed)}."
    )


def explain_early_divergence(calm: Run, other: Run) -> tuple[Verdict, str] | None:
    """Return a verdict and explanation if two runs already differ before any kill, or else ``None``."""
    known = {(record.rank, record.step): record for record in calm.undisturbed}
    for record in sorted(other.undisturbed, key=lambda record: record.step):
        twin = known.get((record.rank, record.step))
        if record.kind != "step" or twin is None or twin.sample == record.sample:
            continue
        is_ahead = record.optimizer_step > twin.optimizer_step
        if record.step == 1 and (
            is_ahead or record.sample in {seen.sample for seen in known.values()}
        ):
            return Verdict.INCONCLUSIVE, (
                "A run resumed from what an earlier one had saved outside its working directory. Delete that save, and give "
                "the program a relative output path."
            )
        return _not_repeatable(record.step - 1)
    return None


def _not_repeatable(step: int) -> tuple[Verdict, str]:
    when = f"after step {step}" if step else "before the first step"
    return Verdict.NOT_REPEATABLE, (
        f"Without any kill, two runs of the program differ {when}, so its weights say nothing about the recovery. Seed it, or "
        "give --seed; on GPUs, also call torch.use_deterministic_algorithms(True)."
    )


def _not_restored(killed: Run) -> str:
    first = _last_processes(killed)[0][0]
    then = [
        record
        for record in killed.undisturbed
        if (record.rank, record.step) == (first.rank, first.step)
    ]
    if not any(record.sample == first.sample for record in then):
        return "it begins with weights that it had at no step before"
    if not any(record.optimizer_step == first.optimizer_step for record in then):
        return "it restores the weights, but not the optimizer's state"
    return "check that it restores optimizer, scheduler, random generators and its position in the data"


def _same_weights(run: Run, other: Run) -> bool | None:
    return run.digests == other.digests if run.digests and other.digests else None


def _last_processes(run: Run) -> list[list[Record]]:
    """Return the steps of each process that finished the run, since it last loaded a snapshot."""
    steps: dict[int, list[Record]] = {final.pid: [] for final in run.finals}
    for record in run.records:
        if record.pid in steps and record.kind == "step":
            steps[record.pid].append(record)
        elif record.pid in steps and record.kind == "restored":
            steps[record.pid] = []
    return list(filter(None, steps.values()))


def _recovery(run: Run) -> Recovery | None:
    if run.kill is None or run.killed_at_ns is None:
        return None
    processes, done = _last_processes(run), run.kill.step - 1
    new = [steps for steps in processes if steps[0].at_ns > run.killed_at_ns]
    if not new:
        return None
    back = [
        next((record for record in steps if record.step > done), steps[-1]) for steps in processes
    ]
    seconds = round((max(record.at_ns for record in back) - run.killed_at_ns) / 1e9, 2)
    start = next((steps for steps in new if steps[0].rank == run.kill.rank), new[0])[0].start
    if len(new) < len(processes):
        return Recovery(
            kind="in_place", resume_step=done, steps_lost=0, seconds=seconds, reason="", start=start
        )
    resume_step = min(steps[0].step for steps in new) - 1
    protection = run.protection
    announced = protection.reason if protection and protection.loses != "no_step" else ""
    restored = {record.pid for record in run.records if record.kind == "restored"}
    is_from_memory = any(steps[0].pid in restored for steps in new)
    return Recovery(
        kind="from_memory" if is_from_memory else "from_save" if resume_step else "started_over",
        resume_step=resume_step,
        steps_lost=max(0, done - resume_step),
        seconds=seconds,
        reason=run.told("dropped") or run.restart_reason or announced,
        start=start,
    )


def _notes(calm: Run, protection: Protection | None, recovery: Recovery | None) -> list[str]:
    notes = [f"Even without failures, {warning}." for warning in calm.warnings]
    if len(set(calm.digests)) > 1:
        notes.append(
            "Even without failures, the ranks have different weights. Unless the model is sharded, they do not train together."
        )
    if calm.steps > 1 and len({record.sample for record in calm.undisturbed} - {""}) == 1:
        notes.append("The weights were not seen to change in these steps; give more --steps.")
    if protection and recovery and protection.loses == "no_step" and recovery.steps_lost:
        notes.append("The job lost steps although it had announced that it would lose none.")
    return notes
