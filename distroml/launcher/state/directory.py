"""A run's use of its state directory, from taking the lease to the last write."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from distroml import __version__
from distroml.cli.report.record.format import StateUse, tag_of
from distroml.errors import DistroMLError
from distroml.launcher import options
from distroml.launcher.cluster import Cluster, Host
from distroml.launcher.console import say
from distroml.launcher.signals import Signalled
from distroml.launcher.state import (
    admission,
    arguments,
    failures,
    requeue,
    retention,
    scheduler,
    timing,
)
from distroml.launcher.state.admission import Admitted
from distroml.launcher.state.timing import Cost
from distroml.launcher.state.writer import Writer, Written
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.layout.script_facts import Writing
from distroml.runtime.checkpoint.kept.format import Origin
from distroml.runtime.script.inside.restore.rollback.kept import wire
from distroml.runtime.script.worker.memory import costs
from distroml.runtime.script.worker.memory.listener import Listener
from distroml.runtime.script.worker.memory.writing import Destination
from distroml.security.secret_values import Secrets, values_in
from distroml.spec.frameworks.torchrun import Line

TICK_S: Final = 0.25
_NOT_HELD: Final = (
    "--state-dir keeps nothing of this script; mark its loops with 'distroml drill --mark', "
    "or add --in-place for Trainer, Lightning and Accelerate"
)


class StateDirectory:
    """This host's part in keeping a run's state. ``close`` gives up the directory.

    The host of rank 0 decides when a state is due. Every host writes its part of the snapshot that the ranks then take,
    and the directory's owner commits and prunes.

    Raises:
        Ended: another run uses the directory, or this run has another number of ranks.
        StoreError: the directory cannot be used.
    """

    def __init__(self, line: Line, host: Host, cluster: Cluster, admitted: Admitted) -> None:
        folder = self.folder = admitted.directory.folder
        self._lease = lease = admission.enter(line, host, cluster, admitted)
        self._has_few_hosts = admitted.found is not None
        self._failure_before, self._finish = lease.failure_before(), admission.finish_for(line)
        state = admitted.found.usable if admitted.found else lease.start.state
        self._admitted_step = state.name.step if state else None
        self.has_state = state is not None or folder.ledger.saved() is not None
        self._secrets = Secrets(values_in(host.environ, line.script_args))
        self._environ, self._every_s = host.environ, options.duration_s(line, "state_every")
        self._grace_s = float(options.shutdown_timeout_s(line))
        self._cost: Cost | None = None
        self._directory = host.directory
        self._step, self._step_before_write, self._waiting_s = 0, 0, 0.0
        self._stepped_s = self._written_s = time.monotonic()
        self._left_s: float | None = None
        self._requeues = bool(line.extra.get("requeue"))
        self._is_near_deadline = self._has_last_write = self._is_suspect = False
        self._is_warned = self._is_closing = self._has_said_not_held = self._is_refused = False
        self._said_step: int | None = None
        origin = Origin(version=__version__, arguments=arguments.of_line(line))
        destination = Destination(folder, lease.number, origin, lease.check)
        self._committer = retention.Committer(folder, lease, line.extra.get("keep_every_n_steps"))
        self._writer = Writer(
            destination, self._committer, self._written, timing.others_s(self._grace_s)
        )
        terms = wire.Terms(
            place=folder.place,
            run=lease.number,
            token=lease.token,
            patience_s=timing.patience_s(self._grace_s, None),
            holds_signals=True,
            accepts_changes=line.extra.get("accept_changes", False),
            branched_run=lease.start.branched_run,
            failure=self._failure_before,
        )
        self._listener = self._writer.listener = Listener(host.directory / wire.SOCKET, terms, self._writer.write)  # fmt: skip
        threading.Thread(target=self._keep_time, name="state-clock", daemon=True).start()

    def use(self) -> StateUse:
        """Return this run's number and the step that it continues from, which is older if a state was unusable."""
        resumed, step = self._listener.resumed, self._admitted_step
        if resumed is not None and step is not None:
            step = resumed.step
        return StateUse(directory=tag_of(self.folder.place), number=self._lease.number, from_step=step)  # fmt: skip

    @property
    def slack_s(self) -> float:
        """The part of the grace period that writing the state does not need."""
        return timing.slack_s(self._grace_s, self._cost)

    def note_step(self, step: int, *, is_first_start: bool) -> None:
        """Follow the job's progress, and warn once if it trains without a loop whose state DistroML holds."""
        if step != self._step:
            self._step, self._stepped_s = step, time.monotonic()
        is_held = self._listener.node.ranks or self._has_said_not_held
        if step > 1 and is_first_start and not is_held:
            self._has_said_not_held = True
            say(_NOT_HELD)

    def warn(self) -> None:
        """Have a state written soon, since the scheduler has announced an end. A signal's handler may call this."""
        self._is_warned = True

    def note_failure(self, code: str | None, error: str, step: int) -> None:
        """Record that the run has failed after ``step``, before its ranks are shut down."""
        self._is_refused = code == CauseCode.STATE_REFUSED
        if (resumed := self._listener.resumed) is None or self._is_refused:
            return
        error = self._secrets.within(error)
        failure = failures.judge(self._failure_before, code, error, step, resumed)
        # Its newest state would push out the one that the next run should try.
        self._is_suspect = failure.suspect_step is not None
        with suppress(DistroMLError):  # the next run would only try the same state once more
            self._lease.fail(failure)

    def before_signal(self, *, may_step: bool) -> None:
        """Begin to write the newest state, after a fresh snapshot if the ranks may still complete a step."""
        self._is_closing = True
        if not may_step:
            self._listener.withdraw()
        elif self._listener.ask(timing.patience_s(self._grace_s, self._cost), is_last=True):
            return
        self._write_newest()

    def end(self, *, has_completed: bool) -> None:
        """Write the newest state once the ranks have ended, and say how the same command would go on."""
        self._is_closing = True
        self._write_newest()
        _despite_signals(self._writer.wait)
        if has_completed and not self._listener.is_ending:
            try:
                self._lease.finish(replace(self._finish, step=self._step))
            except DistroMLError as error:
                say(f"the end of the run could not be recorded, so the same command would continue it. {error.detail}")  # fmt: skip
        elif self._is_suspect:
            say("the state may be the cause, so the same command goes back to an older one if there is any, unless you change the code")  # fmt: skip
        elif self._listener.node.ranks and not self._is_refused:
            self._say_what_is_kept()
        _despite_signals(self._committer.wait)

    def close(self) -> None:
        self._is_closing = True
        self._listener.close()
        self._lease.close()

    def _write_newest(self) -> None:
        if not self._is_suspect:
            self._writer.write()

    def _written(self, written: Written) -> None:
        is_first, self._written_s = self._cost is None, time.monotonic()
        self._cost = Cost(written.size_bytes, self._waiting_s, written.writing_s)
        cost = Writing(size_bytes=written.size_bytes, took_s=self._cost.total_s, grace_s=self._grace_s, step=written.name.step)  # fmt: skip
        costs.announce(self._directory, cost)
        if self._is_closing or self._listener.is_ending:
            self._say_step(written.name.step)
        elif is_first:
            outlook = timing.outlook(self._cost, self._grace_s, has_deadline=self._left_s is not None)  # fmt: skip
            say(f"the state of step {written.name.step} is in {self.folder.place}; {outlook}")

    def _say_step(self, step: int) -> None:
        if step != self._said_step:
            self._said_step = step
            say(f"the state of step {step} is in {self.folder.place}")

    def _say_what_is_kept(self) -> None:
        if not (self._has_few_hosts or self._lease.ownership.is_owner):
            return  # a listing has an entry for each rank
        with suppress(DistroMLError):  # the writer has reported it
            if states := self.folder.whole_states():
                say(f"the same command continues from step {states[0].name.step}")
            else:
                say(f"{self.folder.place} has no whole state, so the same command starts over")

    def _keep_time(self) -> None:
        """Ask for a snapshot at each interval, before a deadline, and after a warning."""
        self._grace_s = scheduler.kill_wait_s(self._environ) or self._grace_s
        self._sleep(lambda: self._listener.is_training)
        if self._requeues and self._leads():
            requeue.warn_if_refused(self._environ)
        self._stepped_s = time.monotonic()
        while self._await_turn():
            began_s, self._step_before_write = time.monotonic(), self._step
            if not self._is_stalled() and self._listener.ask(timing.STALL_S):
                self._waiting_s = time.monotonic() - began_s
            else:
                self._writer.write()
            self._writer.wait()

    def _await_turn(self) -> bool:
        """Sleep until this host has to act, or return False once the run ends.

        Without steps no request is answered, so then each host acts by itself.
        """
        began_s, known = time.monotonic(), (scheduler.announced_at(self._environ), self._leads())
        last_s = self._time_of_last_write()
        if self._requeues and self._has_last_write:
            self._requeues = False
            requeue.requeue(
                self.folder, self._admitted_step, self._step_before_write, self._environ
            )

        def is_turn() -> bool:
            nonlocal known, last_s
            if known != (known := (scheduler.announced_at(self._environ), self._leads())):
                self._is_near_deadline = False
                last_s = self._time_of_last_write()
            now_s, interval_s = time.monotonic(), timing.interval_s(self._every_s, self._cost)
            is_due = now_s >= max(began_s, self._written_s) + interval_s
            is_due &= not self._committer.is_pruning  # or the states could pile up
            is_last = last_s is not None and now_s >= last_s
            return self._is_warned or is_last or (is_due and (self._leads() or self._is_stalled()))

        self._sleep(is_turn)
        self._is_warned = False
        return not self._is_closing

    def _leads(self) -> bool:
        return 0 in self._listener.node.ranks

    def _is_stalled(self) -> bool:
        return time.monotonic() - self._stepped_s >= timing.STALL_S

    def _time_of_last_write(self) -> float | None:
        if self._is_closing or not self._leads():
            return None
        self._left_s = left_s = scheduler.time_left_s(self._environ)
        if left_s is None:
            return None
        ahead_s, was_near = left_s - timing.lead_s(self._cost), self._is_near_deadline
        self._is_near_deadline = ahead_s <= timing.interval_s(self._every_s, self._cost)
        self._has_last_write = ahead_s <= 0 and was_near
        return None if self._has_last_write else time.monotonic() + ahead_s

    def _sleep(self, is_over: Callable[[], bool]) -> None:
        while not (self._is_closing or is_over()):
            time.sleep(TICK_S)


def _despite_signals(wait: Callable[[], None]) -> None:
    """Wait until a write has ended. Only a signal from the keyboard abandons it, since a scheduler may repeat its own."""
    while True:
        try:
            return wait()
        except Signalled as received:
            if received.number in (signal.SIGINT, signal.SIGQUIT):
                say("the write is abandoned, and the earlier state stays")
                raise
