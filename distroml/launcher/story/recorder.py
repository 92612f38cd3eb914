"""Keeps the record of a run up to date, from the launcher's start to its end."""

from __future__ import annotations

import contextlib
import http.client
import os
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

from distroml.cli.report.page.requests import job_request, story_requests
from distroml.cli.report.record import format, liveness, short
from distroml.cli.report.record.fetching import each_bulk_request
from distroml.cli.report.record.format import Answer, Ending, Launcher, Record
from distroml.cli.report.record.joining import all_incidents
from distroml.cli.report.record.secrets import without_arguments, words_in
from distroml.cli.report.summary import hosts_of
from distroml.cli.report.verdicts import Omitted
from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE
from distroml.launcher import console
from distroml.launcher.cluster import Cluster, Ended, Host
from distroml.launcher.story import copies
from distroml.model.nodes.names import host_of
from distroml.runtime.control.masking import Mask
from distroml.security.secret_values import Secrets, values_in
from distroml.spec import FEW_HOSTS
from distroml.spec.frameworks.torchrun import Line

if TYPE_CHECKING:
    from distroml.client.types import JobView
    from distroml.launcher.state.directory import StateDirectory

STORY_EVERY_S, BULK_EVERY_S = 10.0, 60.0
"""The shortest periods for the small and the big answers while nothing happens."""
REST: Final = 500
"""The ratio of a period to the time that its work takes, for the launcher and its node together."""
REST_AFTER_NEWS: Final = 20
WRITTEN_BYTES_PER_S: Final = 50e6
"""The speed that a write is assumed to have, since it takes place in another thread."""
EAGER_HOSTS: Final = 3
"""The number of hosts that fetch the big answers often. Each further host does so more rarely, and at its end."""
SHORT_SLOWDOWN: Final = 12
"""How much more rarely a short record is written while nothing happens. A thousand hosts may share its folder."""
VOTERS: Final = "/api/cluster/voters"
REQUEST_TIMEOUT_S: Final = 10.0
LAST_FETCH_S: Final = 2.0
LAST_OUTPUT_S: Final = 0.22
"""The time in which the node reads what the ranks have printed on a signal, such as where Ctrl-C has found them."""
OVERDUE_S: Final = 60.0
"""The allowance for slow writes and different clocks before a launcher on another host counts as gone."""
MAX_BULK_ANSWERS: Final = 24
MAX_SAID_CHARACTERS: Final = 200_000
MAX_REASON_CHARACTERS: Final = 2000


class Pace:
    """The pauses between the rounds of a periodic work, which grow with its cost and with the time since any news."""

    def __init__(self, least_period_s: float) -> None:
        self._least_period_s, self._calm_s = least_period_s, 1.0
        self._costs_s: deque[float] = deque(maxlen=3)

    def note_cost(self, cost_s: float) -> None:
        self._costs_s.append(cost_s)

    def note_news(self) -> None:
        self._calm_s = 1.0

    @property
    def gap_s(self) -> float:
        """The pause that even news must wait for."""
        return REST_AFTER_NEWS * self._cost_s

    @property
    def period_s(self) -> float:
        """The longest pause."""
        return max(self._least_period_s, REST * self._cost_s)

    def next_pause_s(self) -> float:
        """Return the next pause. The first ones after news are short, since a recovery is still under way."""
        pause_s = min(self.period_s, max(self._calm_s, self.gap_s))
        self._calm_s = 2 * pause_s
        return pause_s

    @property
    def _cost_s(self) -> float:
        return min(self._costs_s, default=0.0)  # one slow round says more about the host's load


class Recorder:
    """Writes the record of this host's launcher in background threads. Nothing in it fails a run.

    In a large run only the voters keep the whole record: they are few, are spread over the racks, and have all reports.

    Args:
        url: that of this host's node.
        log_root: this launcher's folder in ``--log-dir``, if there is one.
    """

    def __init__(
        self,
        line: Line,
        host: Host,
        cluster: Cluster,
        url: str,
        log_root: Path | None = None,
        state: StateDirectory | None = None,
    ) -> None:
        self._address, self._token = urlsplit(url).netloc, cluster.token
        self._node, self._state = cluster.settings.get("name"), state
        self._secrets = _secrets_of(line, host, cluster)
        self._launcher = Launcher(
            host=console.host_name(),
            started_at=time.time(),
            heard_at=0.0,
            process=liveness.identity(os.getpid()),
            script=line.script,
        )
        named = []
        if state is not None:
            named.append(copies.in_state(line.extra["state_dir"], state.folder.place, state.folder.store))  # fmt: skip
        if line.log_dir and log_root is not None:
            named.append(copies.in_logs(line.log_dir, log_root))
        name = format.new_name(self._launcher.started_at, cluster.key, secrets.token_hex(4))
        is_large = max(cluster.rank_counts or [0]) > FEW_HOSTS * host.ranks
        self._copies = copies.Copies(name, named, host.environ, is_large=is_large)
        self._keepers: list[str] | None = [] if is_large else None
        """The hosts that keep the whole record, or None once this is one of them."""
        self._job: JobView | None = None
        """The job as the launcher has last seen it."""
        self._fetched: tuple[JobView | None, JobView | None] = None, None
        """The job as last fetched here, and as the launcher had seen it before."""
        self._story: dict[str, Answer] = {}
        self._bulk: dict[str, Answer] = {}
        self._incidents: dict[str, Any] = {}
        self._nodes: list[str] = []
        self._ending: Ending | None = None
        self._news: object = None
        self._is_closing = self._has_failed = False
        self._writing = threading.Lock()
        self._story_rounds = _Rounds(self._keep_story, Pace(STORY_EVERY_S), self._complain)
        self._bulk_rounds = _Rounds(self._keep_bulk, Pace(BULK_EVERY_S), self._complain)
        self._story_rounds.start()
        self._bulk_rounds.start()

    def note(self, job: JobView | None) -> None:
        """Take the result of a poll, and have the record written at once if the job or the terminal has news."""
        if job is not None:
            before, self._job = self._job, job
            self._nodes = [*dict.fromkeys(worker["node"] for worker in job["workers"])] or self._nodes  # fmt: skip
            is_eager = self._node in self._nodes[:EAGER_HOSTS] or 0 < len(self._nodes) < EAGER_HOSTS
            self._bulk_rounds.slowdown = 1 if is_eager else max(2, len(self._nodes))
            if is_eager and _milestone(job) != _milestone(before):
                self._bulk_rounds.hurry()
        news = _milestone(self._job), console.said()[-1:]
        if news != self._news:
            self._news = news
            self._story_rounds.hurry()

    def end(self, job: JobView | None, outcome: str, error: BaseException | None) -> None:
        """Record how the run ends, before this host's ranks are shut down.

        Args:
            job: the job if it has finished. If not, the ranks' ends from now on are no failures, and stay out.
            outcome: what has become of a run whose job has not finished.
        """
        reason = "" if error is None else str(error) or type(error).__name__
        if isinstance(error, Ended) and error.exit_code == 0:
            outcome = "completed on its other hosts"
        self._job = job or self._job
        self._ending = Ending(at=time.time(), outcome="" if job else outcome, reason=reason)
        self._story_rounds.hurry()

    def hint(self) -> str:
        """Return the command that reports on this run, or nothing if its record could not be written."""
        return self._copies.hint()

    def close(self) -> None:
        """Fetch and write everything once more. The node must not have been stopped yet."""
        self._is_closing, rounds = True, (self._story_rounds, self._bulk_rounds)
        deadline_s = time.monotonic() + LAST_FETCH_S
        for each in rounds:
            each.finish()
        for each in rounds:
            each.join(max(0.0, deadline_s - time.monotonic()))
        try:
            with self._writing:
                data = self._encoded()
            self._copies.close(data, is_whole=self._keepers is None)
        except Exception as error:
            self._complain(error)

    def _keep_story(self) -> float | None:
        cost_s = None
        if (known := self._job) is not None:
            began_s, job_path = time.monotonic(), job_request(known["job_id"])
            self._review_role(known)
            is_short = self._keepers is not None
            paths = short.requests(job_path) if is_short else story_requests(known["job_id"])
            bodies = {}
            for path in paths:
                if (body := self._get(path)) is not None:
                    bodies[path] = body
                elif path == paths[0]:
                    break  # the others would wait in vain too
            is_whole = len(bodies) == len(paths)
            if self._ending is not None and self._job and not self._job["finished_at"]:
                bodies = as_of(self._job, ({job_path: known} if is_short else {}) | bodies)
            if is_short:
                bodies = short.short_story(job_path, bodies)
            if (job := bodies.pop(job_path, None)) is not None:
                self._fetched = job, known
            if not is_short and (listed := bodies.get(path := f"{job_path}/incidents")):
                bodies[path] = all_incidents(listed, self._incidents.get(path, listed))
                self._incidents = {path: bodies[path]}
            self._story = self._story | {path: self._answer(body) for path, body in bodies.items()}
            cost_s = time.monotonic() - began_s if is_whole else None
        writing_s = self._write()
        return cost_s and cost_s + writing_s

    def _review_role(self, job: JobView) -> None:
        """Begin to keep the whole record if this node votes or the run is small. A keeper stays one.

        Once the launcher ends, its role is fixed, since voters that leave together pass their votes on and on.
        """
        if self._keepers is None:
            return
        is_keeper = 0 < hosts_of(job) <= FEW_HOSTS
        if not is_keeper and self._ending is None and (listed := self._get(VOTERS)):
            voters = [voter["name"] for voter in listed["voters"]]
            is_keeper = self._node in voters
            self._keepers = [host_of(name, self._launcher.host) for name in voters]
        self._story_rounds.slowdown = 1 if is_keeper else SHORT_SLOWDOWN
        if is_keeper:
            self._keepers = None
            self._bulk_rounds.hurry()

    def _keep_bulk(self) -> float | None:
        if self._job is None or self._keepers is not None:
            return None
        if self._is_closing and not self._job["finished_at"]:
            time.sleep(LAST_OUTPUT_S)
        began_s, bodies, is_whole = time.monotonic(), dict(self._incidents), True
        for path in each_bulk_request(self._job["job_id"], bodies):
            if (body := self._get(path)) is None:
                is_whole = False
                continue
            bodies[path] = body
            older = [item for item in self._bulk.items() if item[0] != path][-MAX_BULK_ANSWERS:]
            self._bulk = dict([*older, (path, self._answer(body))])
        if is_whole:
            self._bulk = {path: answer for path, answer in self._bulk.items() if path in bodies}
        cost_s = time.monotonic() - began_s + self._write()
        return cost_s if is_whole else None

    def _get(self, path: str) -> Any:
        """Return the node's answer, or None. Unlike the client it never retries, so a dead node delays no exit."""
        connection = http.client.HTTPConnection(self._address, timeout=REQUEST_TIMEOUT_S)
        with contextlib.suppress(OSError, http.client.HTTPException, *UNDECODABLE), contextlib.closing(connection):  # fmt: skip
            connection.request("GET", path, headers={"Authorization": f"Bearer {self._token}"})
            if (response := connection.getresponse()).status == 200:
                return decode_json(response.read())
        return None

    def _answer(self, body: Any) -> Answer:
        """Mask an answer, and encode it once for all later writes."""
        return Answer(200, msgspec.Raw(msgspec.json.encode(self._secrets.within(body))))

    def _write(self) -> float:
        """Hand the record to its writers, unless ``close`` will, and return what that costs."""
        with self._writing:
            if self._is_closing:
                return 0.0
            began_s, data = time.thread_time(), self._encoded()
            self._copies.put(data, is_whole=self._keepers is None)
        return time.thread_time() - began_s + len(data) / WRITTEN_BYTES_PER_S

    def _encoded(self) -> bytes:
        now, job, keepers = time.time(), newest_of(self._job, *self._fetched), self._keepers
        responses: dict[str, Answer] = {}
        if job is not None:
            body = without_arguments(job)
            body = body if keepers is None else short.short_job(body)
            responses = {job_request(job["job_id"]): self._answer(body)}
        ending = self._ending
        said, reason, script = self._secrets.within(
            [self._said(), ending.reason if ending else "", self._launcher.script]
        )
        launcher = msgspec.structs.replace(
            self._launcher,
            heard_at=now,
            due_at=now + 2 * self._story_rounds.longest_pause_s + OVERDUE_S,
            script=script,
            ending=msgspec.structs.replace(ending, reason=reason[:MAX_REASON_CHARACTERS]) if ending else None,
            said=[(message["at"], message["lines"]) for message in said],
        )  # fmt: skip
        record = Record(
            job_id=job["job_id"] if job else "",
            recorded_at=format.timestamp(now),
            launchers=[launcher],
            state=None if self._state is None else self._state.use(),
            keepers=keepers,
            responses=responses | self._story | self._bulk,
        )
        return msgspec.json.encode(record)

    def _said(self) -> list[dict[str, Any]]:
        """Return the newest messages on the terminal, without the dashboard's address, which may open it."""
        messages = []
        room = MAX_SAID_CHARACTERS if self._keepers is None else short.MAX_SAID_CHARACTERS
        for at, shown in reversed(console.said()):
            lines = [line for text in shown for line in (text.lines if isinstance(text, Omitted) else [text])]  # fmt: skip
            if (room := room - sum(map(len, lines))) < 0:
                break
            if not any(self._address in line for line in lines):
                messages.append({"at": at, "lines": lines})
        return messages[::-1]

    def _complain(self, error: Exception) -> None:
        if not self._has_failed:
            self._has_failed = True
            console.say(f"the run's record may be incomplete ({type(error).__name__}: {error})")


class _Rounds(threading.Thread):
    """A thread that repeats a work at its pace, sooner after news, and once more at the end.

    Args:
        work: returns the seconds that it has cost, or None if they say nothing about the next round.
    """

    def __init__(
        self, work: Callable[[], float | None], pace: Pace, on_error: Callable[[Exception], None]
    ) -> None:
        super().__init__(name="recorder", daemon=True)
        self._work, self.pace, self._on_error = work, pace, on_error
        self.slowdown = 1
        self._has_news, self._is_ending = threading.Event(), threading.Event()

    @property
    def longest_pause_s(self) -> float:
        return self.slowdown * self.pace.period_s

    def hurry(self) -> None:
        self._has_news.set()

    def finish(self) -> None:
        self._is_ending.set()
        self._has_news.set()

    def run(self) -> None:
        while True:
            self._has_news.clear()
            is_last = self._is_ending.is_set()
            try:
                if (cost_s := self._work()) is not None:
                    self.pace.note_cost(cost_s)
            except Exception as error:  # training matters more
                self._on_error(error)
            if is_last:
                return
            if not self._is_ending.wait(self.pace.gap_s):
                pause_s = self.pace.next_pause_s() if self.slowdown == 1 else self.longest_pause_s
                if self._has_news.wait(pause_s):
                    self.pace.note_news()


def newest_of(
    polled: JobView | None, fetched: JobView | None, before: JobView | None
) -> JobView | None:
    """Return the job for the record. In a large run a poll has only this host's ranks, so the fetched ones stay. Pure.

    Args:
        before: what had been polled when ``fetched`` was requested.
    """
    if polled is before or polled is None:  # the launcher has seen nothing newer
        return fetched
    if fetched is None or _milestone(polled)[:2] != _milestone(fetched)[:2]:
        return polled
    return {**polled, "workers": max(polled["workers"], fetched["workers"], key=len)}


def as_of(job: JobView, bodies: dict[str, Any]) -> dict[str, Any]:
    """Return the answers without what has happened to the job since the launcher began to end its ranks. Pure."""
    path, kept = job_request(job["job_id"]), dict(bodies)
    if listed := kept.get(f"{path}/incidents"):
        known = [entry for entry in listed["incidents"] if entry["number"] <= job["incidents"]]
        kept[f"{path}/incidents"] = listed | {"incidents": known}
    failures = kept.get(f"{path}/timeline", {}).get("failures", ())
    has_failed = any(failure["number"] > job["incidents"] for failure in failures)
    if has_failed or _milestone(kept.get(path))[:3] != _milestone(job)[:3]:
        kept.pop(path, None)
        kept.pop(f"{path}/timeline", None)
    return kept


def _milestone(job: JobView | None) -> tuple[object, ...]:
    return (job["status"], job["generation"], job["incidents"], job["step"] > 0) if job else ()


def _secrets_of(line: Line, host: Host, cluster: Cluster) -> Secrets:
    arguments = [*line.script_args, *words_in(line.extra.get("on_restart", ""))]
    values = values_in(host.environ, arguments) | {cluster.token, cluster.key}
    if path := line.extra.get("key_file"):
        with contextlib.suppress(OSError):
            if Path(path).is_file():  # a pipe has been read
                lines = Path(path).read_text(errors="replace").splitlines()
                values |= {text.strip() for text in lines if text.strip()[:1] not in ("", "#")}
    return Secrets(values, Mask(values).text)
