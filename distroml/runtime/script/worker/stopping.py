"""Stops a running script on request: its last snapshot, then a hand-over to warm spares, or a signal and a grace period."""

from __future__ import annotations

import time
from collections.abc import Callable

from distroml.runtime.control.messages import Join
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import deadline
from distroml.runtime.script.worker.context import IDLE_S, POLL_S, WorkerContext
from distroml.runtime.script.worker.memory.saver import PATIENCE_S
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.progress.observer import Observer
from distroml.runtime.script.worker.progress.status import Status
from distroml.runtime.script.worker.survivors.survival import Survival


class GracefulStop:
    """The stop of one generation's script. The caller kills what is left of it.

    Args:
        poll: reads and reports the script's progress.
        check: raises ``NotMet`` if the generation is over.
    """

    def __init__(
        self,
        context: WorkerContext,
        join: Join,
        status: Status,
        survival: Survival,
        poll: Callable[[], None],
        check: Callable[[], None],
    ) -> None:
        self._context, self._join, self._status = context, join, status
        self._survival, self._poll, self._check = survival, poll, check
        self._usual_s = deadline.GRACE_S if context.orders.stops else deadline.MOVE_GRACE_S
        """How long each stage may take without a notice."""

    def await_last_snapshot(self, program: Program, *, is_expected: bool) -> None:
        """Let a script whose state DistroML holds finish its step and take a snapshot, before it learns of its end.

        Args:
            is_expected: whether a script that has not connected to the saver yet will do so.
        """
        saver, began_s = self._context.saver, time.monotonic()
        if saver is None:
            return
        while program.exit_code() is None and saver.awaits_last(POLL_S, is_expected=is_expected):
            self._check()
            noticed_s = self._context.orders.deadline_s(self._join.generation)
            patience_s = min(PATIENCE_S, (noticed_s - began_s) / 2) if noticed_s else self._usual_s
            if time.monotonic() >= began_s + patience_s:
                saver.listener.withdraw()
                break
            self._poll()

    def hand_over(self) -> bool:
        """Return whether this rank leaves its last snapshot to a warm spare, while other ranks stay.

        It then ends without a signal, since its handler may wait for those of the others.

        Raises:
            NotMet: the generation has ended as after a failure, so a rank that stays keeps its script.
        """
        context, saver = self._context, self._context.saver
        if saver is None or not (leaving := context.orders.leaving(self._join.generation)):
            return False
        self._poll()  # the snapshot supersedes an earlier save
        leaves = self._join.rank in leaving
        if saver.agree_to_hand_over(is_able=leaves or context.warm.arm()):
            if leaves:
                return True
            saver.await_carry(self._check, self._status.report_storing)
        saver.listener.withdraw()  # the script waits at its snapshot
        return False

    def await_exit(self, observer: Observer, *, signals: bool) -> int:
        """Tell the script its deadline, and wait until it has exited or that has passed.

        With ``signals``, it gets a signal too. Return the time of that signal in nanoseconds, or 0.
        """
        context, generation = self._context, self._join.generation
        manager, orders, saver = context.manager, context.orders, context.saver
        deadline_file = deadline.file_of(context.plan.run_dir, context.plan.worker)
        manager.standby.dismiss("the script was stopped")
        began_s = time.monotonic()
        ends_s = orders.deadline_s(generation) or began_s + self._usual_s
        deadline.announce(deadline_file, ends_s - began_s)
        if signals:
            manager.terminate()
        asked_ns = time.time_ns() if signals else 0
        while not manager.has_terminated():
            # Without its peers, waiting is pointless. Only a script that recovers in place may still be saving.
            is_busy = self._survival.in_place and time.monotonic() - observer.busy_s < IDLE_S
            if context.relay.broken and not is_busy:
                break
            self._check()
            if (noticed_s := orders.deadline_s(generation)) is not None:
                observer.signs_of_life += 1  # a silent save within the notice is not a hang
                if noticed_s != ends_s:
                    ends_s = noticed_s
                    deadline.announce(deadline_file, ends_s - time.monotonic())
                # Until then, the script's own save has the disk and the network to itself.
                if saver is not None and time.monotonic() >= (began_s + ends_s) / 2:
                    saver.store()
            if time.monotonic() >= ends_s:
                waited_s = max(0.0, ends_s - began_s)
                say(f"distroml: the script was asked to end {waited_s:.0f} s ago, and is killed")
                break
            self._poll()
            context.alarm.wait(POLL_S)
        return asked_ns
