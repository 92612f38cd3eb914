"""Runs the job on the private node: submits it, watches it, and shuts this host's ranks down."""

from __future__ import annotations

import contextlib
import json
import signal
import sys
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from distroml.cli.report.summary import cause_code, is_failure, is_finding
from distroml.client.blocking import Client
from distroml.common.host.process_tree import state_of
from distroml.common.wakeups import until_calm_round_s
from distroml.errors import Unavailable
from distroml.launcher import options
from distroml.launcher.cluster import Cluster, Ended, Host, RendezvousRestart
from distroml.launcher.console import FAILED_EXIT, say, tell
from distroml.launcher.private_node.directory import note_success
from distroml.launcher.private_node.handle import PrivateNode
from distroml.launcher.ranks.commands import greeting_for
from distroml.launcher.ranks.logs import Logs
from distroml.launcher.ranks.server import RankServer
from distroml.launcher.ranks.suspension import Suspension
from distroml.launcher.ranks.warnings import WarningRelay
from distroml.launcher.signals import Signalled, leave_to_ranks, note_relayed
from distroml.launcher.story.recorder import Recorder
from distroml.launcher.story.teller import Teller
from distroml.runtime.script.inside.fronts.loops.stored.reading import text_in
from distroml.runtime.script.inside.injected.line import LEAVING, MARKS, SILENCE
from distroml.spec.frameworks.torchrun import Line

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, JobView
    from distroml.launcher.state.directory import StateDirectory

CALL_TIMEOUT_S: Final = 2.0
POLL_S, LARGE_POLL_S = 0.5, 1.0
"""How often the job is polled. The ranks of a large run wait for whichever host a poll delays."""
URGENT_POLL_S, URGENT_S = 0.05, 1.0
"""How often and for how long the job is polled after a script has ended."""
AFTER_NODE_S: Final = 0.01
"""While all scripts are calm, it is polled in the node's rounds, this long after the node has taken their steps."""
GRACE_SHARE: Final = 1 / 3
"""How long SIGTERM may wait for spares, as a share of ``--shutdown-timeout``, which is taken for the scheduler's grace."""


class Run:
    """The local host's part of a job: its node, ranks and logs, from submission to shutdown."""

    def __init__(
        self,
        line: Line,
        host: Host,
        cluster: Cluster,
        node: PrivateNode,
        state: StateDirectory | None = None,
    ) -> None:
        self._line, self._host, self._cluster, self._node = line, host, cluster, node
        self._state, has_state = state, state is not None and state.has_state
        root = state.folder.root if state else None
        greeting = greeting_for(
            line, host, cluster, sys.executable, has_state=has_state, state_root=root
        )
        self._logs = Logs(line, host, cluster.run_id)
        self._teller, self._suspension = (
            Teller(line.script, cluster.has_other_narrator),
            Suspension(),
        )
        self._ranks = RankServer(
            host.directory,
            greeting,
            self._logs,
            are_wrapped=line.no_python,
            on_end=node.keeper.mend,
            on_warning=self._teller.warn,
        )
        if "SLURM_JOB_ID" in host.environ:  # there the launcher stands in for the script
            relay = WarningRelay(self._ranks.running, node.supervisor_pid)
            leave_to_ranks(line.signals_to_handle, state.warn if state else None, relay.pass_on)
        # Start the node last: if another host has already submitted the job, its workers connect at once.
        self._settings = options.node_settings(line, host.ranks)
        port = line.extra.get("dashboard_port", 0)
        node.start(self._settings | cluster.settings, cluster.token, port)
        self._client = Client(node.url, token=cluster.token, timeout_s=CALL_TIMEOUT_S)
        self._recorder = Recorder(line, host, cluster, node.url, self._logs.root, state)
        cluster.attach(self)

    def complete(self) -> int:
        """Run the job until it finishes or a signal arrives, and return the launcher's exit code.

        Raises:
            DistroMLError: the node or the cluster cannot continue.
        """
        job, number, outcome = None, signal.SIGTERM, "was interrupted"
        try:
            job = self._watch(self._submit())
            if job is None:
                outcome = "was ended by --fail-on-warning"
                self._cluster.fail(f"the run {outcome}")
            elif job["status"] == "COMPLETED":
                note_success(self._host.directory)
        except Signalled as received:
            number, outcome = received.number, f"was ended by {received.number.name}"
            self._ranks.hold(number)  # at once, since a scheduler may have signalled the ranks too
            say(f"received {number.name}, and passes it on to the ranks")
            with contextlib.suppress(Signalled):
                self._teller.note_signal(self._client)
            with contextlib.suppress(Signalled):
                self._cluster.signalled(number)
                if number == signal.SIGTERM:
                    self._await_spares()
        except Ended as end:
            if (number := end.number) == signal.SIGINT:
                note_relayed(number)
            if end.exit_code == 0:
                note_success(self._host.directory)
            raise
        except RendezvousRestart:
            number = signal.SIGKILL  # a final save could overwrite that of hosts that continued
            outcome = "has lost its other hosts"
            raise
        finally:
            self._recorder.end(job, outcome, sys.exception())
            self._shut_down(number, job)
            self._teller.sum_up(self._client, "" if job else outcome, self._recorder.hint())
        exit_code = 0 if job and job["status"] == "COMPLETED" else FAILED_EXIT
        if job and exit_code:
            self._write_error_file(job)
        elif job and self._has_fatal_warning():
            say("the run fails because of --fail-on-warning, although its script has finished")
            exit_code = FAILED_EXIT
        self._cluster.leave(self._client, job, exit_code)
        return exit_code

    def wake(self) -> None:
        self._ranks.note_news()

    def restart_node(self, settings: Mapping[str, Any]) -> None:
        self._node.move_to({**self._settings, **settings})

    def suspend_ranks(self, is_suspended: bool) -> None:
        self._suspension.apply(self._ranks.running(), is_suspended=is_suspended)

    def note_silence(self) -> None:
        with contextlib.suppress(OSError):
            (self._host.directory / SILENCE).touch()

    def close(self) -> None:
        self._recorder.close()
        self._ranks.close()
        self._client.close()

    def _submit(self) -> str:
        node = self._node
        node.await_api()
        document = options.job_document(self._line, self._host.ranks)
        if marks := text_in(Path.cwd()):
            document.setdefault("env", {})[MARKS] = marks
        try:
            job_id = self._cluster.submit(self._client, document)
        except Unavailable:
            node.check()  # if the node has exited, its log explains more
            raise
        text = f"dashboard at {node.url_with_ticket}, token in {node.token_file}"
        tell([text], is_repetition=self._cluster.has_other_narrator(self._client))
        return job_id

    def _watch(self, job_id: str) -> JobView | None:
        """Return the job once it has finished, or None if a warning is to end it."""
        line, urgent_until_s = self._line, 0.0
        is_given = "monitor_interval" in line.given
        usual_s = LARGE_POLL_S if self._cluster.is_large else POLL_S
        usual_s = max(line.monitor_interval, URGENT_POLL_S) if is_given else usual_s
        poll = partial(self._teller.poll, self._client, job_id)
        while (job := poll()) is None or job["finished_at"] is None:
            self._recorder.note(job)
            if self._has_fatal_warning():
                return None
            self._node.check()
            self._cluster.check(self._client, job)
            if self._state is not None and job is not None:
                is_first_start = job["generation"] == 1 and bool(self._ranks.running())
                self._state.note_step(job["step"], is_first_start=is_first_start)
            # This also forgets the pids of ended scripts before they can be reused.
            others = set(self._ranks.running()) - self._suspension.pids
            suspended = [pid for pid in sorted(others) if state_of(pid) == "T"]
            self._teller.note_suspended(suspended)
            now_s = time.monotonic()
            pause_s = URGENT_POLL_S if now_s < urgent_until_s else usual_s
            calm_s = until_calm_round_s(now_s) + AFTER_NODE_S
            if self._ranks.await_news(pause_s, pause_s if is_given else calm_s):
                urgent_until_s = time.monotonic() + URGENT_S
        return job

    def _has_fatal_warning(self) -> bool:
        is_asked = self._line.extra.get("fail_on_warning", False)
        return is_asked and any(map(is_finding, self._teller.incidents))

    def _await_spares(self) -> None:
        """Let this host's ranks train on while spares rehearse as them. Another signal ends the wait."""
        limit_s = GRACE_SHARE * options.shutdown_timeout_s(self._line)
        if self._state is not None:
            limit_s = min(limit_s, self._state.slack_s)
        ends_s, pids = time.monotonic() + limit_s, self._ranks.running()
        if not (limit_s > 0 and pids and self._cluster.awaits_spares(self._client)):
            return
        say(
            f"the ranks first train on for up to {limit_s:.0f} s, while a spare host rehearses as them"
        )
        with contextlib.suppress(OSError):
            (self._host.directory / LEAVING).touch()
            while time.monotonic() < ends_s and self._ranks.running() == pids:
                time.sleep(2 * URGENT_POLL_S)
                if not self._cluster.awaits_spares(self._client):
                    return

    def _shut_down(self, number: signal.Signals, job: JobView | None) -> None:
        """End this host's ranks, and keep their state. ``job`` is None unless it has finished."""
        timeout_s, state = options.shutdown_timeout_s(self._line), self._state
        if self._suspension.pids:
            number = signal.SIGKILL  # they may have been replaced, and must not save any more
        if state is not None:
            self._ranks.hold(number)
            if job and job["status"] == "FAILED" and (incident := self._last_failure()):
                error = incident["cause"].get("error") or ""
                state.note_failure(cause_code(incident), error, incident["highest_step"])
            try:
                state.before_signal(may_step=job is None and number != signal.SIGKILL)
            except Signalled:
                state.before_signal(may_step=False)
        try:
            self._ranks.shut_down(number, timeout_s)
        except Signalled:  # like torchrun: a second signal sends SIGTERM, and a third exits
            self._ranks.shut_down(signal.SIGTERM, timeout_s)
        self._logs.close()
        if state is not None:
            state.end(has_completed=job is not None and job["status"] == "COMPLETED")

    def _last_failure(self) -> IncidentView | None:
        return next(filter(is_failure, reversed(self._teller.incidents)), None)

    def _write_error_file(self, job: JobView) -> None:
        """Write the cause of a job's failure to ``TORCHELASTIC_ERROR_FILE``, if that is set."""
        path = self._host.environ.get("TORCHELASTIC_ERROR_FILE")
        if path and (incident := self._last_failure()):
            with contextlib.suppress(OSError):
                cause = incident["cause"]
                details = {
                    "py_callstack": cause.get("traceback") or "",
                    "timestamp": str(int(time.time())),
                }
                message = {
                    "message": cause.get("error") or job["reason"],
                    "extraInfo": details,
                    "errorCode": cause.get("exit_code"),
                }
                Path(path).write_text(json.dumps({"message": message}))
