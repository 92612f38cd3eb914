"""Formatting of a drill's report for a terminal."""

from __future__ import annotations

from distroml.common.text.losses import cost_text
from distroml.local_cluster.drill.records import Kill
from distroml.local_cluster.drill.verdicts import Patch, Recovery, Report

_INTERVAL = (
    "The copy took a snapshot after every step. A real run takes them only as often as is cheap, and says how often; "
    "DISTROML_SNAPSHOT_EVERY sets that."
)


def lines_of(report: Report) -> list[str]:
    """Format a report as lines: the program's last output if it failed, the findings, and the verdict."""
    rows = []
    announced, is_patched = report.protection, report.patch is not None and report.patch.proved
    if announced:
        cost = cost_text(announced.loses, announced.save_step, announced.reason)
        rows += [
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
            ("Time", f"{recovery.seconds:.1f} s until the interrupted step was done"),
        ]
    weights = {
        True: f"the same as without failures, bit for bit, after step {report.steps}",
        False: f"not those of the run without failures after step {report.steps}",
        None: "not compared",
    }
    rows += [("Weights", weights[report.same_weights]), *(("Note", note) for note in report.notes)]
    patch = _rows(report.patch) if report.patch else []
    scope = " That is without the patch." if is_patched else ""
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


def _rows(patch: Patch) -> list[tuple[str, str]]:
    if not patch.diff:
        return [("No patch", patch.reason)]
    rows = [("Patch", f"{', '.join(patch.lines)}, in {patch.directory}")]
    if not patch.proved or patch.recovery is None:
        rows += [("Not proved", patch.reason), ("", "The drill does not recommend this patch.")]
    else:
        lost = "one step" if patch.recovery.steps_lost else "no step"
        rows.append(
            (
                "Proved",
                f"killed in the same step, a patched copy repeated {lost} and had the same weights as without failures, bit for bit",
            )
        )
        rows.append(("", _INTERVAL))
        if patch.applied:
            rows.append(("Applied", "your files now have the patch"))
        elif patch.reason:
            rows.append(("Not applied", patch.reason))
        else:
            rows.append(("To apply", "drill with --apply, or give the diff above to 'patch -p1'"))
    return [*rows, *(("Note", note) for note in patch.notes)]


def _how(recovery: Recovery) -> str:
    return {
        "in_place": "in place; the other ranks kept their processes",
        "from_memory": f"all ranks restarted from the snapshot of step {recovery.resume_step} in memory",
        "from_save": f"all ranks restarted from the save of step {recovery.resume_step}",
        "started_over": "all ranks started over",
    }[recovery.kind]
