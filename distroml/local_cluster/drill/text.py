"""Formatting of a drill's report for a terminal."""

from __future__ import annotations

from distroml.common.text.losses import cost_text, plan_text
from distroml.local_cluster.drill.records import Kill
from distroml.local_cluster.drill.verdicts import Patch, Recovery, Report, Trial, Tried, Verdict
from distroml.runtime.script.inside.fronts.loops.stored.file import NAME

_INTERVAL = (
    "The copy took a snapshot after every step. A real run takes them only as often as is cheap, and says how often; "
    "DISTROML_SNAPSHOT_EVERY sets that."
)
_STARTS = {"warm": "a warm process", "standby": "a standby process", "cold": "a cold start"}


def lines_of(report: Report) -> list[str]:
    """Format a report as lines: the program's last output if it failed, the findings, and the verdict."""
    rows = [("Command", report.command)]
    announced, is_patched = report.protection, report.patch is not None and report.patch.held
    if announced:
        plan = announced.plan
        restore = plan.restore if plan else None
        cost = cost_text(announced.loses, announced.save_step, announced.reason, restore)
        rows += [
            ("Plan", plan_text(plan.restore, plan.reason) if plan else ""),
            ("Announced", f"a failure would cost {cost}"),
            ("", announced.reason),
            ("Advice", "" if is_patched else announced.advice),
        ]
    if report.kill:
        rows.append(("Killed", victim(report.kill)))
    if recovery := report.recovery:
        is_foreseen = announced and recovery.reason and recovery.reason == announced.reason
        rows += [
            ("Recovery", _how(recovery)),
            ("Reason", "as announced" if is_foreseen else recovery.reason),
            ("Steps lost", str(recovery.steps_lost)),
            (
                "Time",
                f"{recovery.seconds:.1f} s until the interrupted step was done, with {_STARTS[recovery.start]}",
            ),
        ]
    weights = {
        True: f"the same as without failures, bit for bit, after step {report.steps}",
        False: f"not those of the run without failures after step {report.steps}",
        None: "not compared",
    }
    rows.append(("Weights", weights[report.same_weights]))
    rows += [
        ("Also killed", _trial(trial)) for trial in report.tried.trials if trial.kill != report.kill
    ]
    rows += [*_tried(report.tried), *(("Note", note) for note in report.notes)]
    patch = _rows(report.patch, is_told=report.has_marks) if report.patch else []
    kind = "marks" if report.patch and report.patch.marks else "patch"
    scope = f" That is without the {kind}." if is_patched and not report.has_marks else ""
    if report.verdict is Verdict.RECOVERED:
        scope = f" That holds for what was tried.{scope}"
    return [
        *(["", "The program's last lines:"] if report.last_lines else []),
        *(f"  {line}" for line in report.last_lines),
        "",
        *_table(rows),
        *_table(patch),
        f"{report.verdict.replace('_', ' ').upper()}: {report.explanation}{scope}",
    ]


def victim(kill: Kill) -> str:
    return f"{'the node of ' if kill.node else ''}rank {kill.rank} in step {kill.step}"


def _table(rows: list[tuple[str, str]]) -> list[str]:
    return [*(f"{name:12}{value}" for name, value in rows if value), ""] if rows else []


def _rows(patch: Patch, *, is_told: bool) -> list[tuple[str, str]]:
    """Return the rows on the marks. Their kills are left out if the verdict ``is_told`` of them."""
    if not patch.lines:
        return [("No patch", patch.reason)]
    rows = [
        ("Marks", f"{mark.statement}: {mark.mark}, in {mark.function} of {mark.source}")
        for mark in patch.marks
    ]
    rows = rows or [("Patch", f"{', '.join(patch.lines)}, in {patch.directory}")]
    if patch.packages:
        rows.append(
            ("", f"with the objects of {', '.join(patch.packages)} copied like the script's own")
        )
    if patch.proved:
        rows += [
            (
                "Proved",
                "a marked copy resumed from memory, with the weights of the unchanged script",
            )
        ]
    else:
        rows.append(("Not proved", patch.reason))
    if patch.tried and not is_told:
        rows += [*(("Killed", _trial(trial)) for trial in patch.tried.trials), *_tried(patch.tried)]
    rows += (
        [("", _INTERVAL), _outcome(patch)]
        if patch.held
        else [("", "The drill does not recommend these marks.")]
    )
    return [*rows, *(("Note", note) for note in patch.notes)]


def _outcome(patch: Patch) -> tuple[str, str]:
    if patch.why_not_applied:
        return "Not stored" if patch.marks else "Not applied", patch.why_not_applied
    if patch.applied and patch.marks:
        return "Stored", f"{patch.directory}/{NAME}; a run from that folder now has these marks"
    if patch.applied:
        return "Applied", "your files now have the patch"
    patching = ", or with --apply to patch your files, or give the diff above to 'patch -p1'"
    return "To use them", f"drill with --mark{patching * bool(patch.diff)}"


def _trial(trial: Trial) -> str:
    where = victim(trial.kill) + ", the first of an epoch" * trial.is_first_step
    if (recovery := trial.recovery) is None:
        return f"{where}: no recovery"
    lost = {0: "no step", 1: "one step"}.get(recovery.steps_lost, f"{recovery.steps_lost} steps")
    weights = {True: "the same weights", False: "other weights", None: "weights not compared"}
    return f"{where}: {lost} repeated, {weights[trial.same_weights]}, {_STARTS[recovery.start]}"


def _tried(tried: Tried) -> list[tuple[str, str]]:
    events = {
        "an outer round": tried.outer_round,
        "an evaluation": tried.evaluation,
        "a save": tried.save,
    }
    others = {
        "a kill in an epoch's first step": tried.first_step is not None,
        "a warm process": "warm" in tried.starts,
        "a start without a warm process": bool({*tried.starts} - {"warm"}),
    }
    done = [f"{name} after step {step - 1}" for name, step in events.items() if step]
    done += [name for name, is_done in others.items() if is_done]
    left = [name for name, is_done in (events | others).items() if not is_done]
    return [("Tried", ", ".join(done)), ("Not tried", ", ".join(left))] if tried.trials else []


def _how(recovery: Recovery) -> str:
    who = "all ranks went back to" if recovery.start == "warm" else "all ranks restarted from"
    return {
        "in_place": "in place; the other ranks kept their processes",
        "from_memory": f"{who} the snapshot of step {recovery.resume_step} in memory",
        "from_save": f"all ranks restarted from the save of step {recovery.resume_step}",
        "started_over": "all ranks started over",
    }[recovery.kind]
