"""Turns the records of a story into the lines of ``distroml report``. Pure, apart from the local time zone."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from distroml.cli.report.record.format import Launcher, Record
from distroml.cli.report.record.messages import Message, messages_of
from distroml.cli.report.summary import (
    after_step,
    checked_text,
    final_failure,
    hosts_of,
    is_failure,
    repeated,
    summary_lines,
    why_final,
)
from distroml.cli.report.verdicts import COLUMNS, INDENT, verdict_lines, verdict_of, wrapped
from distroml.cli.terminal import log_line
from distroml.common.text.printable import printable
from distroml.common.text.quantities import counted, duration, first_of
from distroml.model.nodes.names import in_users_words
from distroml.spec import FEW_HOSTS

if TYPE_CHECKING:
    from distroml.client.types import IncidentView

MAX_HOSTS: Final = 4
MAX_MESSAGES: Final = 20
MAX_ODD_HOSTS: Final = 2
"""The most hosts whose message comes first in a large run. The voters, which keep older messages, are more."""


class Fate(NamedTuple):
    """What has become of a run."""

    kind: Literal["finished", "running", "ended", "silent"]
    """``ended`` if its launcher has left before the job had finished, and ``silent`` if it has just stopped writing."""
    outcome: str
    """A clause such as ``is still running``, or nothing if the job's status tells."""
    remark: str


class Totals(NamedTuple):
    """The sums over the runs of a story."""

    runs: int
    step: int
    running_s: float
    restarts: int
    steps_repeated: int


def fate_of(record: Record, is_running: Callable[[Launcher], bool]) -> Fate:
    """Judge a run by its job and its launchers. The launcher that was heard last speaks for the others."""
    job, launchers = record.job, sorted(record.launchers, key=lambda each: each.heard_at)
    running = [launcher for launcher in launchers if is_running(launcher)]
    silent = [each for each in launchers if each.ending is None and not is_running(each)]
    remarks = [_about_silence(silent)] if silent else []
    if record.keepers is not None:
        remarks.append(_about_shortness(record.keepers))
    if job is not None and job["finished_at"]:
        return Fate("finished", "", " ".join(remarks))
    if not launchers:
        return Fate("running", "", "The job has not finished.")
    last = (running or launchers)[-1]
    if running:
        still = f"The run was still going at {_zoned(last.heard_at)}, when it last wrote its record."  # fmt: skip
        return Fate("running", "is still running", " ".join([still, *remarks]))
    if (hosts := hosts_of(job) if job else 0) > len(launchers):
        remarks.append(
            f"This report has the records of {len(launchers):,} of {hosts:,} hosts; the others may have gone on."
        )
    if last.ending is None:
        remarks.append("The run may have got further than this report shows.")
        return Fate("silent", "was last heard of", " ".join(remarks))
    outcome, reason = last.ending.outcome or "was interrupted", last.ending.reason
    ended = f"On {last.host}, the run {outcome} at {_zoned(last.ending.at)}"
    ended += f": {reason.rstrip('.')}." if reason else "."
    return Fate("ended", outcome, " ".join([ended, *remarks]))


def totals_of(story: Sequence[Record]) -> Totals:
    """Sum up a story. A run that continues from an earlier step than the one before had reached repeats steps."""
    spans, losses = _spans(story), [loss for run in story if run.timeline for loss in run.timeline["losses"]]  # fmt: skip
    between = sum(max(0, spans[at][1] - spans[at + 1][0]) for at in range(len(spans) - 1))
    return Totals(
        runs=len(story),
        step=spans[-1][1],
        running_s=sum(map(_lasted_s, story)),
        restarts=sum(entry["next_generation"] is not None for run in story for entry in run.incidents),
        steps_repeated=between + round(sum(loss["steps"] for loss in losses)),
    )  # fmt: skip


def story_lines(story: Sequence[Record], fates: Sequence[Fate], detailed: int) -> list[str]:
    """Return the report: an overview if there are several runs, and then the newest ``detailed`` ones in full."""
    parts = [_overview(story, fates)] if len(story) > 1 else []
    for number, (record, fate) in list(enumerate(zip(story, fates, strict=True), 1))[-detailed:]:
        parts.append(_summary(record, fate, f"Run {number}" if len(story) > 1 else "Run"))
        parts += map(_verdict, record.incidents)
        parts.append(_messages(record))
    return [line for part in parts if part for line in ("", *part)][1:]


def started_at(record: Record) -> float:
    if record.launchers or (job := record.job) is None:
        return min((launcher.started_at for launcher in record.launchers), default=0.0)
    return _unix(job["created_at"])


def _overview(story: Sequence[Record], fates: Sequence[Fate]) -> list[str]:
    totals = totals_of(story)
    restarts = f"{counted(totals.restarts, 'restart')} and " * bool(totals.restarts)
    lines = wrapped(
        f"{totals.runs} runs continued one state up to step {totals.step:,}, in {duration(totals.running_s)} "
        f"with {restarts}{repeated(totals.steps_repeated)}"
    )
    before = None
    for at, (record, fate, (first, last)) in enumerate(zip(story, fates, _spans(story), strict=True)):  # fmt: skip
        assert record.state is not None  # or it would be a story by itself
        number, job = record.state.number, record.job
        if (first and before is None) or (before is not None and number > before + 1):
            lines.append(f"{INDENT}- (earlier runs, which are not counted)")
        outcome = fate.outcome or (job["status"].lower() if job else "")
        if fate.kind == "silent":
            outcome = "ended without a word"
        entry = f"- run {at + 1}, {_local(started_at(record))}: steps {first:,} to {last:,} in {duration(_lasted_s(record))}; {outcome}"  # fmt: skip
        lines += (INDENT + line for line in wrapped(entry, COLUMNS - len(INDENT)))
        before = number
    return lines


def _spans(story: Sequence[Record]) -> list[tuple[int, int]]:
    """Return the first and last step of each run. Its state may be newer than the last step that it has recorded."""
    firsts = [(record.state and record.state.from_step) or 0 for record in story]
    return [
        (first, max(first, following, record.job["step"] if record.job else 0))
        for record, first, following in zip(story, firsts, [*firsts[1:], 0], strict=True)
    ]


def _lasted_s(record: Record) -> float:
    until = max((launcher.heard_at for launcher in record.launchers), default=None)
    if until is None:
        until = _unix((record.job and record.job["finished_at"]) or record.recorded_at)
    return max(0.0, until - started_at(record))


def _summary(record: Record, fate: Fate, title: str) -> list[str]:
    job, use, started = record.job, record.state, _local(started_at(record))
    if record.launchers:
        subject = record.launchers[0].script or "the run"
        head = f"{title} of {subject}, started {started} on {_hosts(record.launchers)}"
        head += f", from the state of step {use.from_step:,}" if use and use.from_step else ""
    else:
        subject = job["name"] if job else "the job"
        head = f"Job {record.job_id}, submitted {started}"
    if job is None:
        return [*wrapped(head), *wrapped(f"{subject} has started no ranks"), *wrapped(fate.remark)]
    incidents = record.incidents
    lines = summary_lines(job, incidents, record.timeline, subject=subject, outcome=fate.outcome)
    if job["status"] not in ("COMPLETED", "RUNNING") and fate.outcome == "":
        lines += wrapped(_reason(record))
    lines += wrapped(checked_text(job))
    if (lacking := job["incidents"] - len(incidents)) > 0:
        lines += wrapped(f"The record lacks {lacking:,} of its failures and warnings.")
    return [*wrapped(head), *lines, *wrapped(fate.remark)]


def _reason(record: Record) -> str:
    """Return why a job has its status, unless a verdict tells."""
    assert record.job is not None
    job = record.job
    if (final := final_failure(job, record.incidents)) is not None:
        return f"It was not restarted: {why}" if (why := why_final(job, final)) else ""
    host = record.launchers[0].host if record.launchers else ""
    return f"Reason: {in_users_words(job['reason'], host)}" if job["reason"] else ""


def _verdict(incident: IncidentView) -> list[str]:
    kind = "Failure" if is_failure(incident) else "Warning"
    when = f"{kind} at {_local(_unix(incident['observed_at']))}{after_step(incident['highest_step'])}"  # fmt: skip
    verdict, cause = verdict_of(incident), incident["cause"]
    if not incident.get("verdict"):
        output = (cause.get("traceback") or "").splitlines() or cause.get("last_lines") or ()
        verdict["evidence"] = [INDENT + log_line(line, colours=False) for line in output]
    return [f"{when}:", *verdict_lines(verdict, is_whole=True)]


def _messages(record: Record) -> list[str]:
    """Return what the launchers have said apart from the verdicts and the summary, with each message only once."""
    told = [_squeezed(verdict_of(incident)["summary"]) for incident in record.incidents]

    def is_wanted(launcher: Launcher, at: float, lines: list[str]) -> bool:
        text, closing_at = _squeezed("".join(lines)), launcher.ending.at if launcher.ending else math.inf  # fmt: skip
        is_summary = at >= closing_at and text.startswith(_squeezed(launcher.script))
        return not (is_summary or any(summary in text for summary in told))

    if not (messages := _once(messages_of(record.launchers, is_wanted))):
        return []
    shown = messages[-MAX_MESSAGES:]
    if len(record.launchers) > FEW_HOSTS:  # what only a few hosts have said would get lost
        odd = [each for each in messages if len(each.speakers) <= MAX_ODD_HOSTS][-MAX_MESSAGES // 2 :]  # fmt: skip
        usual = [each for each in messages if len(each.speakers) > MAX_ODD_HOSTS]
        shown = odd + usual[len(odd) - MAX_MESSAGES :]
    hidden = len(messages) - len(shown)
    result = ["What else distroml-run said" + (f", after {hidden:,} more:" if hidden else ":")]
    for at, lines, speakers in shown:
        clock = _local(at)[-8:]
        if len(speakers) < len(record.launchers):
            result += (INDENT + line for line in wrapped(f"{clock} on {_hosts(speakers)}:", COLUMNS - len(INDENT)))  # fmt: skip
            clock = ""
        for line in lines:
            for piece in wrapped(line, COLUMNS - len(INDENT) - 9):
                result.append(f"{INDENT}{clock:8} {piece}")
                clock = ""
    return result


def _once(messages: Sequence[Message]) -> list[Message]:
    """Return messages without repetitions, each with all who have ever said it."""
    first: dict[str, tuple[Message, dict[int, Launcher]]] = {}
    for message in messages:
        speakers = first.setdefault(_squeezed("".join(message.lines)), (message, {}))[1]
        speakers |= {id(launcher): launcher for launcher in message.speakers}
    return [message._replace(speakers=[*each.values()]) for message, each in first.values()]


def _about_silence(silent: Sequence[Launcher]) -> str:
    return (
        f"On {_hosts(silent)}, the launcher ended without a word, and was last heard at {_zoned(silent[-1].heard_at)}: "
        "it was killed, its host failed, or it could no longer write its record."
    )


def _about_shortness(keepers: Sequence[str]) -> str:
    where = f": {first_of([*map(printable, keepers)], MAX_HOSTS + 1)}" if keepers else ""
    return (
        "This is the short record that most hosts of a large run keep. "
        f"For all evidence, the charts and the log, run the report on one of the voters{where}."
    )


def _hosts(launchers: Sequence[Launcher]) -> str:
    return first_of(sorted({printable(launcher.host) for launcher in launchers}), MAX_HOSTS)


def _squeezed(text: str) -> str:
    """Return a text without its spaces, in which wrapped and unwrapped ones differ."""
    return "".join(text.split())


def _unix(at: str) -> float:
    return datetime.fromisoformat(at).timestamp()


def _zoned(at: float) -> str:
    """Format a time for a remark, which the page shows to readers in other time zones."""
    return f"{_local(at)} {datetime.fromtimestamp(at).astimezone():%Z}"


def _local(at: float) -> str:
    return datetime.fromtimestamp(at).strftime("%Y-%m-%d %H:%M:%S")
