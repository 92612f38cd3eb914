"""The story of a job on a terminal, told by ``distroml-run`` and ``distroml submit --follow``. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from distroml.cli.report.exposure import Exposure
from distroml.cli.report.standby import Rehearsals
from distroml.cli.report.summary import (
    after_step,
    cause_code,
    final_failure,
    is_failure,
    is_partial,
    price,
    summary_lines,
    why_final,
)
from distroml.cli.report.verdicts import INDENT, verdict_lines, verdict_of, wrapped
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.nodes.names import in_users_words

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, JobView, TimelineView

Message = list[str]
"""Lines that are printed together."""
_UNSETTLED: Final = ("QUEUED", "STARTING", "RECOVERING")


class Story:
    """A source of messages about a job's protection, failures, recoveries and end, each of which comes once.

    Args:
        subject: what the summary calls the job.
        launcher_host: this host's name under ``distroml-run``.
    """

    def __init__(self, subject: str, columns: int, launcher_host: str = "") -> None:
        self._subject, self._columns, self._launcher_host = subject, columns, launcher_host
        self.exposure = Exposure(columns)
        self._rehearsals = Rehearsals(columns, launcher_host)
        self._told: set[tuple[str, int]] = set()
        self._seen: tuple[object, ...] | None = None
        """What the job showed when its incidents were last passed in."""
        self._is_recovering = False
        self._last_advice = ""

    def needs_incidents(self, job: JobView) -> bool:
        """Return whether the job's incidents may have changed since they were last passed to ``about``."""
        if not job.get("incidents"):
            return False
        return self._seen != _outline(job) or (self._is_recovering and job["step"] > 0)

    def needs_timeline(self, incidents: Sequence[IncidentView] | None) -> bool:
        """Return whether a recovery has just ended, whose cost only the job's timeline has."""
        ended = (incident for incident in incidents or () if incident["first_step_at"])
        return any(("ended", incident["number"]) not in self._told for incident in ended)

    def about(
        self,
        job: JobView,
        incidents: Sequence[IncidentView] | None,
        now_s: float,
        timeline: TimelineView | None = None,
    ) -> list[Message]:
        """Return the new messages about a job. ``incidents`` is None if they were not fetched."""
        if self._seen is None and incidents:  # a host that joins late skips what is over
            past = [incident for incident in incidents if _is_over(incident, job)]
            self._told.update((what, i["number"]) for i in past for what in ("began", "ended"))
        messages: list[Message] = []
        if incidents is not None or self._seen is None:
            self._seen = _outline(job)
            messages += self._of(incidents or (), job, timeline)
            last = next(filter(is_failure, reversed(incidents or ())), None)
            self._is_recovering = last is not None and last["first_step_at"] is None
        messages += self.exposure.about(job if self._is_settled(job) else None, now_s)
        return messages + self.about_standbys(job)

    def about_standbys(self, job: JobView) -> list[Message]:
        """Return the new messages about standby processes and spares, if the job lists all ranks."""
        return self._rehearsals.about(job) if self._is_settled(job) and not is_partial(job) else []

    def ending(
        self,
        job: JobView,
        incidents: Sequence[IncidentView],
        timeline: TimelineView | None,
        outcome: str = "",
    ) -> Message:
        """Return the summary and the verdict on a final failure, or nothing if nothing has happened.

        ``outcome`` is as in ``summary_lines``.
        """
        has_failed = bool(job["finished_at"]) and job["status"] != "COMPLETED"
        incidents, timeline = _without_trials(incidents, timeline)
        if not incidents and not has_failed:
            return []
        final = final_failure(job, incidents)
        lines = summary_lines(
            job,
            incidents,
            timeline,
            columns=self._columns,
            subject=self._subject,
            outcome=outcome,
            omits=final,
        )
        if final is not None:
            lines += verdict_lines(verdict_of(final), "cause: ", columns=self._columns)
            if why := why_final(job, final):
                lines += wrapped(f"{INDENT}No restart follows: {why}", self._columns)
        elif has_failed:
            reason = in_users_words(job["reason"], self._launcher_host)
            lines += wrapped(f"cause: {reason}", self._columns)
        return lines

    def _of(
        self, incidents: Sequence[IncidentView], job: JobView, timeline: TimelineView | None
    ) -> Iterator[Message]:
        for count, incident in enumerate(incidents, 1):
            is_recovery = incident["next_generation"] is not None or job["status"] == "RECOVERING"
            if (is_recovery or not is_failure(incident)) and self._is_new("began", incident):
                yield self._beginning(incident)
            if incident["first_step_at"] is not None and self._is_new("ended", incident):
                failures, costs = _without_trials(incidents[:count], timeline)
                if failures and failures[-1]["first_step_at"] == incident["first_step_at"]:
                    yield wrapped(_resumption(failures[-1], costs), self._columns)

    def _is_settled(self, job: JobView) -> bool:
        return job["status"] not in _UNSETTLED and not (self._is_recovering and job["step"])

    def _is_new(self, what: str, incident: IncidentView) -> bool:
        is_new = (what, incident["number"]) not in self._told
        self._told.add((what, incident["number"]))
        return is_new

    def _beginning(self, incident: IncidentView) -> Message:
        verdict = verdict_of(incident)
        lead = f"recovering from a failure{after_step(incident['highest_step'])}: "
        if not is_failure(incident):
            lead = "warning: "
        elif verdict["kind"] == "planned" and not verdict.get("hosts"):
            lead = ""
        advice, last = verdict.get("advice", ""), self._last_advice
        self._last_advice = advice
        verdict = {**verdict, "advice": "" if advice == last else advice}
        return verdict_lines(verdict, lead, columns=self._columns)


def pointer_to(command: str, columns: int) -> Message:
    """Return the closing line that leads to a run's report."""
    return wrapped(f"'{command}' shows more, and writes a page that you can share", columns)


def _is_trial(incident: IncidentView) -> bool:
    """Return whether an incident is only the second run of a script's setup, which is no failure and repeats no step."""
    return cause_code(incident) == CauseCode.SETUP_REPEATED


def _without_trials(
    incidents: Sequence[IncidentView], timeline: TimelineView | None
) -> tuple[list[IncidentView], TimelineView | None]:
    """Return the other incidents and their timeline. A trial within a recovery gives that its outcome and its cost."""
    kept: list[IncidentView] = []
    owners: dict[int, int] = {}
    for incident in incidents:
        if not _is_trial(incident):
            kept.append(incident)
        elif kept and is_failure(last := kept[-1]) and last["first_step_at"] is None:
            step, owners[incident["number"]] = incident["resume_step"], last["number"]
            kept[-1] = {
                **last,
                "first_step_at": incident["first_step_at"],
                "resume_step": step,
                "steps_lost": None if step is None else max(0, last["highest_step"] - step),
            }
    if timeline is None or not owners:
        return kept, timeline
    failures = {failure["number"]: failure.copy() for failure in timeline["failures"]}
    for number, owner in owners.items():
        if number in failures and owner in failures:
            lost_s = (failures[each]["lost_s"] or 0.0 for each in (number, owner))
            failures[owner]["lost_s"] = sum(lost_s)
    return kept, {**timeline, "failures": list(failures.values())}


def _outline(job: JobView) -> tuple[object, ...]:
    return job.get("incidents"), job.get("generation"), job["status"]


def _is_over(incident: IncidentView, job: JobView) -> bool:
    """Return whether a recovery has ended. That of a script without steps is known to have only once another follows."""
    following = incident["next_generation"]
    is_followed = following is not None and (
        following < job["generation"] or job["status"] == "RECOVERING"
    )
    return is_followed or incident["first_step_at"] is not None


def _resumption(incident: IncidentView, timeline: TimelineView | None) -> str:
    """Describe where a job has resumed, and what that cost."""
    step = incident["resume_step"]
    where = f"from step {step}" if step else "from the beginning"
    text = f"training again {'from an unknown step' if step is None else where}"
    return ": ".join(filter(None, (text, price(incident, timeline))))
