"""Follows the job through the node's API, and tells its story on the launcher's terminal."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from distroml.cli.report.story import Story, pointer_to
from distroml.cli.report.summary import hosts_of, is_partial
from distroml.cli.report.verdicts import wrapped
from distroml.errors import Conflict, NotFound, TooManyRequests, Unauthorized, Unavailable
from distroml.launcher.console import COLUMNS, host_name, say, tell
from distroml.launcher.story.notices import Notices
from distroml.launcher.story.stalls import Stalls

if TYPE_CHECKING:
    from distroml.client.blocking import Client
    from distroml.client.types import IncidentView, JobView, StacksView

_NO_ANSWER: Final = (Unavailable, TooManyRequests, NotFound, Unauthorized)
"""The errors of a node that does not respond, or has yet to receive the state of a revived cluster."""
ALL_RANKS_EVERY_S: Final = 15.0
"""How often the host of rank 0 fetches all ranks of a large run, of which a poll has only this host's."""
HOSTS_PER_ATTEMPT: Final = 512
"""The leader's look at this many hosts may outlast one request. The next request waits for the same look."""


class Teller:
    """The launcher's voice while its job runs, and at the end.

    Args:
        script: the script as the command line names it.
        has_other_narrator: returns whether another launcher prints the same news to the same file.
    """

    def __init__(self, script: str, has_other_narrator: Callable[[Client], bool]) -> None:
        self._has_other_narrator = has_other_narrator
        host = host_name()
        self._story, self._notices = Story(script, COLUMNS, host), Notices(host)
        self._script, self._stalls = script, Stalls(COLUMNS)
        self._job: JobView | None = None
        self._all_ranks_due_s = 0.0
        self.incidents: Sequence[IncidentView] = ()
        """The job's incidents, as of the last poll."""

    def poll(self, client: Client, job_id: str) -> JobView | None:
        """Fetch and return the job, and print what is new about it. Return None if the node has no answer."""
        try:
            job = client.job(job_id, brief=True)
            is_due = self._story.needs_incidents(job)
            incidents = client.incidents(job_id)["incidents"] if is_due else None
            timeline = client.timeline(job_id) if self._story.needs_timeline(incidents) else None
        except _NO_ANSWER:
            return None
        self._job, self.incidents = job, self.incidents if incidents is None else incidents
        for message in self._story.about(job, incidents, time.monotonic(), timeline):
            self._tell(client, message)
        self._tell_of_all_ranks(client, job)
        for text in self._notices.about_wait(job, time.monotonic()):
            self._tell(client, wrapped(text, COLUMNS))
        # The run may be healthy, so nothing is risked for a look at it.
        stall = self._stalls.about(job, time.monotonic(), lambda: self._stacks(client, force=False))
        self._tell(client, stall)
        return job

    def note_signal(self, client: Client) -> None:
        """Print where the ranks stand if they have stalled, before a signal is passed on to them."""
        tell(self._stalls.at_signal(time.monotonic(), lambda: self._stacks(client, force=True)))

    def note_suspended(self, pids: Sequence[int]) -> None:
        """Take the pids of the ranks that a signal from outside has suspended, and report those that remain so."""
        for text in self._notices.about_suspended(pids, time.monotonic()):
            say(text)

    def warn(self, text: str, kind: str) -> None:
        """Print a worker's warning about its script, unless one of its kind was printed."""
        if self._notices.is_new_warning(kind or text):
            self._story.exposure.overhear(text)
            say(text)

    def sum_up(self, client: Client, outcome: str, hint: str) -> None:
        """Print the run's summary, if anything has happened.

        Args:
            outcome: what ended the run if its job has not finished.
            hint: the command that shows the run's record, if it has one.
        """
        job, timeline = self._job, None
        if job is None:
            return
        if self.incidents:
            with contextlib.suppress(*_NO_ANSWER):
                timeline = client.timeline(job["job_id"])
        lines = self._story.ending(job, self.incidents, timeline, outcome)
        if self._stalls.closing:
            why = f"{self._script} {outcome}, which has caused the tracebacks above, if any"
            lines = (lines or wrapped(why, COLUMNS)) + self._stalls.closing
        if lines and hint:
            lines += pointer_to(hint, COLUMNS)
        self._tell(client, lines)

    def _tell(self, client: Client, lines: Sequence[str]) -> None:
        if lines:
            tell(lines, is_repetition=self._has_other_narrator(client))

    def _tell_of_all_ranks(self, client: Client, job: JobView) -> None:
        """Tell of a large run's standby processes and spares on one host, since that takes the reports of all."""
        is_teller = is_partial(job) and any(worker["rank"] == 0 for worker in job["workers"])
        if is_teller and time.monotonic() >= self._all_ranks_due_s:
            self._all_ranks_due_s = time.monotonic() + ALL_RANKS_EVERY_S
            with contextlib.suppress(*_NO_ANSWER):
                for message in self._story.about_standbys(client.job(job["job_id"])):
                    tell(message)

    def _stacks(self, client: Client, *, force: bool) -> StacksView | None:
        if (job := self._job) is None:
            return None
        with contextlib.suppress(Conflict, *_NO_ANSWER):
            for _ in range(1 + hosts_of(job) // HOSTS_PER_ATTEMPT):
                with contextlib.suppress(Unavailable):
                    return client.stacks(job["job_id"], force=force, brief=True)
        return None
