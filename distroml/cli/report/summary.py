"""The account of a run: how it ended, and what its failures cost. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

from distroml.cli.report.verdicts import COLUMNS, INDENT, verdict_of, wrapped
from distroml.common.text.quantities import counted, duration, first_of
from distroml.model.jobs.evidence.causes import REFUSALS, CauseCode, Refusal
from distroml.model.jobs.evidence.sentences import code_in, refusal_in
from distroml.model.jobs.evidence.warnings import Course

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, JobView, TimelineView

MAX_ENTRIES: Final = 6
"""The number of incidents that a summary lists: the first, which may explain the others, and the last ones."""
MAX_NAMED: Final = 3
"""The number of files or steps that a remark names."""


def summary_lines(
    job: JobView,
    incidents: Sequence[IncidentView],
    timeline: TimelineView | None = None,
    *,
    columns: int = COLUMNS,
    subject: str = "the run",
    outcome: str = "",
    omits: IncidentView | None = None,
) -> list[str]:
    """Return the lines that sum a run up: its outcome and totals, and then one entry for each incident.

    Args:
        outcome: what ended a job that has not finished, such as ``was ended by SIGINT``.
        omits: an incident that gets no entry, since its whole verdict follows.
    """
    entries = [_entry(incident, timeline) for incident in incidents if incident is not omits]
    if (hidden := len(entries) - MAX_ENTRIES) > 1:
        dropped = max(0, job["incidents"] - len(incidents))  # a job retains only some
        entries[1 : 1 + hidden] = [f"({hidden + dropped:,} more)"]
    head = f"{subject} {outcome or _outcome(job)}{_totals(job, incidents, timeline)}"
    listed = (line for entry in entries for line in wrapped(f"- {entry}", columns - len(INDENT)))
    remarks = (line for text in _side_effects(incidents) for line in wrapped(text, columns))
    return [*wrapped(head, columns), *(INDENT + line for line in listed), *remarks]


def _side_effects(incidents: Sequence[IncidentView]) -> Iterator[str]:
    """Yield a warning about outputs that restarts have added to, and one about code that they may have left out."""
    repeating = (
        incident
        for incident in incidents
        if incident["steps_lost"] != 0 or not incident["highest_step"]
    )
    if paths := sorted({path for incident in repeating for path in incident.get("appended", ())}):
        names = first_of([path.rpartition("/")[2] for path in paths], MAX_NAMED)
        yield f"warning: after a restart, the script appended to {names} again, so some entries may be there twice"
    if steps := [
        f"{incident['highest_step']:,}"
        for incident in incidents
        if incident.get("may_have_skipped")
    ]:
        yield (
            f"warning: the script failed after its save of step{'s'[: len(steps) > 1]} {first_of(steps, MAX_NAMED)}, and "
            "resumed from there, so it may have skipped what follows that save, such as a validation"
        )


def checked_text(job: JobView) -> str:
    """Return a sentence on what the comparison of a script's ranks has last found in order, or an empty string."""
    checked = job.get("checked") or {}
    facts = (
        ("their replicas were equal", checked.get("replicas_step")),
        ("their learning rates were equal", checked.get("rates_step")),
        ("their batches differed", checked.get("batches_step")),
    )
    if not (found := {text: step for text, step in facts if step}):
        return ""
    *others, last = found
    listed = f"{', '.join(others)}{',' * (len(others) > 1)} and {last}" if others else last
    return f"The ranks were last compared at step {min(found.values()):,}: {listed}."


def cause_code(incident: IncidentView) -> str | None:
    """Return the code of an incident's cause. That of an older node has one only if DistroML has ended its script."""
    cause = incident["cause"]
    return cause.get("code") or code_in(cause.get("error") or "")


def final_failure(job: JobView, incidents: Sequence[IncidentView]) -> IncidentView | None:
    """Return the incident with which a job has failed, if it has failed with one."""
    failures = [incident for incident in incidents if is_failure(incident)]
    if job["status"] != "FAILED" or not failures or failures[-1]["next_generation"] is not None:
        return None
    last = failures[-1]
    is_same = last["reason"] in job["reason"] or job["reason"] in last["reason"]
    return last if is_same or last["cause"].get("refusal") else None


def why_final(job: JobView, final: IncidentView) -> str:
    """Return sentences on why a job was not restarted after its ``final`` failure, unless the verdict says it all."""
    refusal: str | None = final["cause"].get("refusal")
    if refusal is not None:
        limit = str(job["spec"].get("max_restarts"))
    else:
        refusal, limit = refusal_in(job["reason"]) or (None, "")
    if refusal is None or refusal not in REFUSALS or refusal == Refusal.OWN_ERROR:
        return ""
    grounds = REFUSALS[Refusal(refusal)]
    return f"{grounds.reason.format(limit=limit)}. {grounds.advice}".strip()


def is_finding(incident: IncidentView) -> bool:
    """Return whether an incident warns that a script does not train as it is meant to, and not just that it is slow."""
    clues = incident["cause"].get("clues") or {}
    finding, not_finite = clues.get("finding"), clues.get("not_finite")
    if repeat := finding and finding.get("repeat"):
        return bool(repeat.get("again"))
    return bool(finding or (not_finite and not_finite["finding"][0] != Course.PASSING))


def is_failure(incident: IncidentView) -> bool:
    """Return whether an incident interrupted the ranks, as opposed to a warning."""
    return incident.get("ends_generation", True)


def hosts_of(job: JobView) -> int:
    """Return the number of hosts with ranks. A brief job lists only some ranks, and an older node counts no hosts."""
    generation = job.get("current_generation")
    listed = len({worker["node"] for worker in job.get("workers", ())})
    return max(listed, generation.get("nodes", 0) if generation else 0)


def is_partial(job: JobView) -> bool:
    """Return whether a job lists fewer ranks than its generation has, as the brief one of a large run does."""
    generation = job.get("current_generation")
    return generation is not None and len(job["workers"]) < generation.get("world_size", 0)


def after_step(step: int) -> str:
    """Return `` after step N``, or nothing for a script whose steps have not begun or cannot be seen."""
    return f" after step {step:,}" if step else ""


def repeated(steps: int) -> str:
    """Return the cost in steps, as in ``15 steps repeated``."""
    return f"{counted(steps, 'step') if steps else 'no step'} repeated"


def price(incident: IncidentView, timeline: TimelineView | None) -> str:
    """Return what is known of a failure's cost, as in ``15 steps repeated, 4.2 s lost``."""
    costs = []
    if incident["steps_lost"] is not None and incident["highest_step"]:
        costs.append(repeated(incident["steps_lost"]))
    for failure in timeline["failures"] if timeline else ():
        if failure["number"] == incident["number"] and failure["lost_s"]:
            costs.append(f"{duration(failure['lost_s'])} lost")
    return ", ".join(costs)


def _outcome(job: JobView) -> str:
    status = job["status"].lower()
    return status if job["finished_at"] else f"was last seen {status}"


def _totals(job: JobView, incidents: Sequence[IncidentView], timeline: TimelineView | None) -> str:
    final = final_failure(job, incidents)
    text = after_step(max(job["step"], final["highest_step"] if final else 0))
    until = job["finished_at"] or (timeline["as_of"] if timeline else None)
    if job["started_at"] and until:
        lasted = datetime.fromisoformat(until) - datetime.fromisoformat(job["started_at"])
        text += f" {'and' if text else 'after'} {duration(lasted.total_seconds())}"
    growths = sum(
        cause_code(incident) == CauseCode.GROWS and incident["next_generation"] is not None
        for incident in incidents
    )
    counts = {"restart": _restarts(job, incidents, growths), "growth": growths}
    if stops := " and ".join(counted(count, what) for what, count in counts.items() if count):
        losses = timeline["losses"] if timeline else []
        steps = round(sum(loss["steps"] for loss in losses))
        lost = [counted(steps, "step")] if steps else []
        lost_s = sum(loss["seconds"] for loss in losses)
        for failure in timeline["failures"] if timeline else ():
            if final and failure["number"] == final["number"]:  # no restart has followed it
                lost_s = round(lost_s - (failure["lost_s"] or 0.0), 2)
        if lost_s > 0:
            lost.append(duration(lost_s))
        text += f"; {stops}" + (f" cost {' and '.join(lost)}" if lost else "")
    return text


def _restarts(job: JobView, incidents: Sequence[IncidentView], growths: int) -> int:
    recoveries = sum(incident["next_generation"] is not None for incident in incidents)
    return max(recoveries - growths, job["restarts"] - (job["status"] == "FAILED"))


def _entry(incident: IncidentView, timeline: TimelineView | None) -> str:
    summary = verdict_of(incident)["summary"]
    if not is_failure(incident):
        return f"warning: {summary}"
    cost = price(incident, timeline) if incident["next_generation"] is not None else ""
    when = after_step(incident["highest_step"]).lstrip()
    return (f"{when}: " if when else "") + summary + (f" ({cost})" if cost else "")
