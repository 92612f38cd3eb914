"""Formatting of a drill's report for a terminal."""

from __future__ import annotations

from distroml.common.text.losses import cost_text
from distroml.local_cluster.drill.records import Kill
from distroml.local_cluster.drill.verdicts import Recovery, Report


def lines_of(report: Report) -> list[str]:
    """Format a report as lines: the program's last output if it failed, the findings, and the verdict."""
    rows = []
    announced = report.protection
    if announced:
        cost = cost_text(announced.loses, announced.save_step)
        rows += [
            ("Announced", f"a failure would cost {cost}"),
            ("", announced.reason),
            ("For submit", announced.advice),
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
        True: f"the same as in the calm run, bit for bit, after step {report.steps}",
        False: f"not those of the calm run after step {report.steps}",
        None: "not compared",
    }
    rows += [("Weights", weights[report.same_weights]), *(("Note", note) for note in report.notes)]
    return [
        *(["", "The program's last lines:"] if report.last_lines else []),
        *(f"  {line}" for line in report.last_lines),
        "",
        *(f"{name:12}{value}" for name, value in rows if value),
        "",
        f"{report.verdict.replace('_', ' ').upper()}: {report.explanation}",
    ]


def victim(kill: Kill) -> str:
    return f"{'the node of ' if kill.node else ''}rank {kill.rank} in step {kill.step}"


def _how(recovery: Recovery) -> str:
    return {
        "in_place": "in place; the other ranks kept their processes",
        "from_memory": f"all ranks restarted from the snapshot of step {recovery.resume_step} in memory",
        "from_save": f"all ranks restarted from the save of step {recovery.resume_step}",
        "started_over": "all ranks started over",
    }[recovery.kind]
