"""A rank's membership in successive generations, for the lifetime of its process.

Whenever a generation ends, a background thread performs the next rendezvous, regardless of where the script is. The
script's collectives just wait for it. The script's timeout does not apply to that, because a replacement may wait for a slot and then
load for a long time; the workers abort an attempt that makes no progress. They cannot detect a deadlock between the two
threads, so this module does.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import NoReturn

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import GivenUp, Obstacle
from distroml.model.reports import Marks, WorkerPhase
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import Progress
from distroml.runtime.control.relay_wire import Waiting
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import end_process
from distroml.runtime.script.inside import log, rehearsal
from distroml.runtime.script.inside.groups.plain import plain_groups
from distroml.runtime.script.inside.groups.timeouts import Watchdog, timed_out, was_host_silent
from distroml.runtime.script.inside.groups.worker_link import (
    ORDER_TIMEOUT_S,
    WorkerLink,
    place_in_environment,
)
from distroml.runtime.script.inside.injected.hooks.imports import awaited_by
from distroml.runtime.script.inside.injected.line import AMONG_SURVIVORS, LAUNCHER
from distroml.runtime.script.inside.options import options_in
from distroml.runtime.script.inside.restore.replay.collectives.journal import (
    OPENING,
    Entry,
    Journal,
    Section,
)
from distroml.runtime.script.inside.restore.replay.collectives.transport import Transport
from distroml.runtime.script.inside.restore.replay.recovery.holdings import WORLD, Holdings, Part
from distroml.runtime.script.inside.restore.replay.recovery.plan import RankSummary, Resume, plan
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshots
from distroml.runtime.script.inside.state.capture.digests import checksum_of
from distroml.runtime.training.communication.backends.gloo import SLOWEST_TIMEOUT_S, RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.communication.threads import inside_torch

LOOK_S = 1.0
"""The interval at which a waiting script checks the recovery thread for a deadlock."""
IMPORT_LOCK_LIMIT_S = 30.0
"""The longest time that the recovery thread may wait for an import lock while the script is blocked."""
FLUSH_TIMEOUT_S = 1.0
CATCH_UP_LIMIT_S = 2 * 3600.0
"""The timeout for a replacement process's setup and replay.

It is needed because workers never time out a process that keeps printing.
"""


class Member:
    """A rank's connection to its peers, which a background thread rebuilds after each failure."""

    _worker: WorkerLink

    def __init__(self) -> None:
        self.group = RankGroup(0, *place_in_environment(), "", lambda key, value: None)
        self.holdings = Holdings()
        self.step = 0
        """The highest step that the script is known to have completed."""
        self._common_step = 0
        """The highest step that all ranks have completed, which no failure can undo.

        Only this step is reported; otherwise a rank that dies ahead of the others would appear to lose a step.
        """
        self._resumed_step = -1
        """The value of ``_common_step`` when a process was last replaced."""
        self.is_behind = False
        """Whether this process replaces a lost rank and is still replaying collectives from the journal."""
        self.has_recovered = False
        """Whether a recovery has taken place, which leaves torch's own process groups unusable."""
        self.last_recovery = self.group, OPENING
        """The group of the last recovery, and a step boundary before which all ranks learn of it.

        No newcomer replays that boundary, so all ranks can begin there to exchange messages that no journal has.
        """
        self.all_keep_state = False
        """Whether each rank of the last rendezvous takes memory snapshots, for a writer or for other ranks."""
        self._obstacle: Obstacle | None = None
        """Why a failure would currently force a restart."""
        self._changed = threading.Condition()
        self._is_new = True
        self._is_meeting = self._is_open = self._has_left = False
        self._wanted: set[Part] = set()
        """The parts that a newcomer's script has asked for."""
        self._has_opening = False
        self._rehearsed: list[tuple[str, int | None]] | None = None
        """The ``_opening`` against which this process has rehearsed, if it has."""
        self._marks, self._transferred_bytes = Marks(), 0
        self._restarting = threading.Lock()
        """The lock that the first thread to request a restart acquires and never releases."""
        self._thread = threading.Thread(
            target=self._run_recoveries, name="in-place-member", daemon=True
        )
        self._watchdog = Watchdog()
        log.rank().show_pending(lambda: getattr(self.group.device_group, "pending", None))

    # --- for the script's threads ------------------------------------------------------------------------------

    def rehearse(self, opening: Mapping[Section, list[Entry]]) -> None:
        """Be a newcomer that has not met the others yet, and has their journal up to the first step."""
        self.holdings.journal.merge(opening)
        self._rehearsed = self._opening()
        self.has_recovered = self.is_behind = self._has_opening = True

    def connect(self, address: str, timeout_s: float | None) -> None:
        """Begin to take part in generations, and block until the first rendezvous.

        A newcomer's script then sets itself up while the state arrives.

        Args:
            address: the address of the worker's relay.
            timeout_s: the script's timeout for ``init_process_group``.

        Raises:
            DistroMLError: the worker cannot be reached.
        """
        self._worker = WorkerLink(address, self._progress)
        self.holdings.journal, self._has_opening, self._is_meeting = Journal(), False, True
        self._thread.start()
        limit_s = None if AMONG_SURVIVORS in os.environ else timeout_s
        with self.within(limit_s, "init_process_group"), self._changed:
            self._await(lambda: not self._is_meeting or self.is_behind)

    @contextmanager
    def steady(self) -> Iterator[Holdings]:
        """Wait until no recovery is in progress, then yield the journal and memory snapshots with the lock held."""
        with self._changed:
            self._await(lambda: not self._is_meeting)
            yield self.holdings

    @contextmanager
    def unrecoverable(self, obstacle: Obstacle) -> Iterator[None]:
        """Make a failure within the block restart all ranks. After a recovery, this has no effect."""
        if self.has_recovered:
            yield
            return
        with self.steady():
            before = self._obstacle
            if not self.has_recovered:
                self._obstacle = obstacle
        try:
            yield
        finally:
            self._obstacle = before

    def receive_opening(self) -> None:
        """Wait until a newcomer has the results of the GPUs' collectives before the first step."""
        self._ask_for({Part.OPENING}, lambda: self._has_opening or not self._is_new)

    def receive_state(self, snapshots: Snapshots) -> None:
        """Wait until a newcomer has the snapshot and all results. The weights may arrive in its parameters."""
        self.holdings.landing = self.holdings.gpu.landing(snapshots)
        self._ask_for({*Part}, lambda: not self._is_new)
        self.holdings.landing = None
        with self.steady():
            is_outdated = self._rehearsed is not None and self._rehearsed != self._opening()
        if is_outdated:
            self.restart(GivenUp.OTHER_SETUP())

    def _opening(self) -> list[tuple[str, int | None]]:
        """Return the signatures of the default group's collectives before the first step, with their results' checksums."""
        return [
            (entry.signature, None if entry.result is None else checksum_of([entry.result]))
            for entry in self.holdings.journal.sections.get((WORLD, OPENING), [])
        ]

    def _ask_for(self, parts: set[Part], has_arrived: Callable[[], bool]) -> None:
        with self._changed:
            self._wanted |= parts
            self._changed.notify_all()
            self._await(has_arrived)

    def open_group(self) -> RankGroup:
        """Mark this rank as caught up, wait until all others are too, and return the generation's group.

        Raises:
            CollectiveBroken: the group is broken, and this rank no longer takes part in recoveries.
        """
        with self._changed:
            if self.is_behind:
                self.is_behind = False
                self._changed.notify_all()
            self._await(lambda: self._has_left or (self._is_open and not self.group.broken))
            self.group.check()
            return self.group

    def within(self, timeout_s: float | None, awaited: str) -> AbstractContextManager[None]:
        """Return a context that restarts all ranks if it lasts longer than the script's ``timeout_s``.

        Raising an error instead would replace this rank, and keep the hung one as a survivor. If a silent host
        explains the wait, or all ranks have come and wait for their GPUs, no script hangs. The ranks then only leave
        their generation, and keep their state.
        """
        if timeout_s is not None and self._common_step <= self._resumed_step:
            timeout_s += CATCH_UP_LIMIT_S  # a new process may still compile what it did not replay
        began_s, group, gpus_before = time.time(), self.group, self.group.device_group
        launches = gpus_before.launches if isinstance(gpus_before, DeviceGroup) else 0

        def expire() -> None:
            reason = timed_out(timeout_s or 0.0, awaited)
            gpus = gpus_before or group.device_group
            if isinstance(gpus, DeviceGroup) and gpus.launches > launches:
                group.abort(f"the GPUs have not exchanged {awaited} within {timeout_s:g} s")
            elif self._is_open and was_host_silent(began_s):
                self.group.abort(reason)
            else:
                self._restart(GivenUp.TIMED_OUT(error=reason))

        return self._watchdog.limit(timeout_s, expire)

    def restored(self, step: int) -> None:
        """Report that this rank has its state and resumes at ``step``."""
        self._mark(restored_at=host_time(), resume_step=max(step, self.step))

    def stepped(self, step: int) -> None:
        """Record that the script has completed ``step`` steps."""
        has_advanced, self.step = step > self.step, max(step, self.step)
        if has_advanced and self._is_open and self._marks.stepped_at is None:
            self._mark(stepped_at=host_time())

    def all_reached(self, step: int) -> None:
        """Record that every rank has completed ``step`` steps, as a collective of all of them has shown."""
        self._common_step = max(step, self._common_step)

    def leave(self) -> None:
        """Stop taking part in recoveries, and free the recovery data. The current generation's group stays usable."""
        with self._changed:
            self._await(lambda: self._has_left or self._is_open)
            self._has_left = True
            self.holdings.close()
            self._changed.notify_all()
        self._worker.leave()

    def finish(self) -> None:
        """Stop the recovery thread and notify the worker, once all ranks have reached the end of the script."""
        with self._changed:
            self._has_left = True
            self._changed.notify_all()
        self._worker.finish()

    def restart(self, obstacle: Obstacle) -> NoReturn:
        """Restart all ranks, regardless of what the other threads of this process are doing.

        A process that has rehearsed only ends itself until it has caught up, since one that has not may still succeed.
        """
        if self.is_behind and self._rehearsed is not None:
            _flush_output()
            rehearsal.refuse(obstacle)
        if self.is_behind and self._changed.acquire(timeout=ORDER_TIMEOUT_S):
            # The recovery thread notifies the survivors if it can. Otherwise their workers do.
            self._obstacle = obstacle
            self._changed.notify_all()
            self._changed.release()
            time.sleep(ORDER_TIMEOUT_S)
        self._restart(obstacle)

    def _await(self, condition: Callable[[], object]) -> None:
        """Wait for the recovery thread to make ``condition`` true. The caller must hold the lock.

        Restart if that thread is deadlocked on a module that the script is still importing.
        """
        module, since_s = None, 0.0
        while not self._changed.wait_for(condition, LOOK_S):
            if (awaited := awaited_by(self._thread.ident)) != module:
                module, since_s = awaited, time.monotonic()
            elif module and time.monotonic() - since_s >= IMPORT_LOCK_LIMIT_S:
                self._restart(GivenUp.STILL_IMPORTING(module=module))

    # --- the recovery thread -----------------------------------------------------------------------------------

    def _run_recoveries(self) -> None:
        try:
            while self._await_failure():
                with suppress(CollectiveBroken):
                    group = self._next_group()
                    with inside_torch():
                        self._join_generation(group)
        # Catch SystemExit too, or the script would wait for a thread that is gone.
        except BaseException as error:
            if not isinstance(error, DistroMLError):
                say(traceback.format_exc())
            self._restart(GivenUp.RECOVERY_FAILED(error=str(error)))

    def _await_failure(self) -> bool:
        """Wait until a rendezvous is needed and return True, or return False once this rank has left."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_left or self.group.broken or self._is_new)
            if self._has_left:
                return False
            self._is_open, self._is_meeting = False, True
        if not self._is_new and (self._obstacle or not self.holdings.snapshots):
            self._restart(self._obstacle or self.holdings.lack)
        return True

    def _next_group(self) -> RankGroup:
        old = self.group
        waiting, left_at = Waiting(reason=old.broken or "", pinned=True), old.broken_at
        old.close()
        with nullcontext() if self._is_new else plain_groups.aborting():
            if (group := self._worker.next_group(waiting)) is None:
                self._restart(GivenUp.RANKS_CHANGED())
        self._marks = Marks(left_at=left_at)
        # A rank may wait for hours at its exit. The script's timeouts are applied by ``within``.
        group.patience_s, group.on_abort = SLOWEST_TIMEOUT_S, self._wake
        self.group = group
        return group

    def _join_generation(self, group: RankGroup) -> None:
        """Connect to the new generation, agree on a plan, transfer state, and wait for replacement processes to catch
        up.
        """
        group.open()
        met_at, transport = host_time(), Transport(group, group.ranks, "meeting")
        summary = self.holdings.standing(is_new=self._is_new, obstacle=self._obstacle)
        keeps_state = options_in(os.environ).needs_snapshots
        own = msgspec.structs.replace(summary, keeps_state=keeps_state), self.step
        # Between all pairs, as in every version, so that ranks of different versions can read it.
        messages = transport.peers.gather_directly(msgspec.msgpack.encode(own))
        rows = [decode_msgpack(message, type=tuple[RankSummary, int]) for message in messages]
        if len({standing.format for standing, _ in rows}) > 1:
            # Ranks of an older version do not detect this; their workers notify them.
            self._restart(GivenUp.MIXED_VERSIONS())
        decision = plan([standing for standing, _ in rows])
        if isinstance(decision, Obstacle):
            self._restart_together(transport, decision)
        if decision is None and self.is_behind:  # its script has skipped torch's own rendezvous
            self._restart(GivenUp.SURVIVORS_LOST())
        self.all_keep_state = all(standing.keeps_state for standing, _ in rows)
        source = "scratch"
        if isinstance(decision, Resume):
            # A rank may have come to the boundary after its last one, but cannot pass it during the rendezvous.
            self.last_recovery = group, max(standing.step_boundary for standing, _ in rows) + 2
            if self._is_new:
                with self._changed:
                    self.has_recovered = self.is_behind = True
                    self._changed.notify_all()
            self.holdings.exchange(group, decision, self._count)
            self.has_recovered, source = True, f"rank {decision.source}"
            self._common_step = max(step for _, step in rows)
            if decision.newcomers:
                self._resumed_step = self._common_step
            self.step = max(self.step, self._common_step)
        self._mark(met_at=met_at, source=source)
        if not self.is_behind:
            self.restored(self.step)
        if isinstance(decision, Resume) and decision.through_gpus:
            self._hand_over(transport, decision)
        with self._changed:
            self._is_new = self._is_meeting = False
            self._await_script(lambda: not self.is_behind)
        if decision is not None:
            self._restart_at_obstacle(transport)
        if self._marks.restored_at is None:
            self.restored(self.step)
        with self._changed:
            self._is_open = True
            self._changed.notify_all()

    def _hand_over(self, transport: Transport, decision: Resume) -> None:
        """Send the newcomers each part when their scripts ask for it, and so have chosen their GPUs.

        The survivors' scripts stay out of their holdings meanwhile.
        """
        transport.gather(b"")  # all survivors now have what a later plan needs to choose this step
        for part in Part:
            if self._is_new:
                with self._changed:
                    self._is_meeting = False
                    self._await_script(partial(self._wanted.__contains__, part))
            self._restart_at_obstacle(transport)
            self.holdings.hand_over(self.group, decision, part, transport.gather, self._count)
            self._has_opening = True

    def _await_script(self, condition: Callable[[], bool]) -> None:
        """Let a newcomer's script run until ``condition`` holds, or the recovery cannot go on. The lock must be held."""
        self._changed.notify_all()
        if not self._changed.wait_for(
            lambda: condition() or self._obstacle or self.group.broken, CATCH_UP_LIMIT_S
        ):
            self._obstacle = GivenUp.TOO_SLOW(minutes=round(CATCH_UP_LIMIT_S / 60))

    def _restart_at_obstacle(self, transport: Transport) -> None:
        """Restart all ranks if any of them has an obstacle."""
        own = msgspec.msgpack.encode(obstacle) if (obstacle := self._obstacle) else b""
        if found := max(transport.gather(own)):
            self._restart_together(transport, decode_msgpack(found, type=Obstacle))

    def _restart_together(self, transport: Transport, obstacle: Obstacle) -> NoReturn:
        with suppress(CollectiveBroken):
            transport.gather(b"")  # an uninformed rank would wait for another attempt
        self._restart(obstacle)

    def _restart(self, obstacle: Obstacle) -> NoReturn:
        if self._restarting.acquire(blocking=False):
            snapshot = "a snapshot or " * (self.all_keep_state and LAUNCHER in os.environ)
            say(
                f"distroml: no recovery in place; all ranks restart from {snapshot}the script's own save: {obstacle}"
            )
            _flush_output()
            self._worker.restart(obstacle)
        time.sleep(ORDER_TIMEOUT_S)
        end_process(str(obstacle))

    def _wake(self, reason: str) -> None:
        with self._changed:
            self._changed.notify_all()

    # --- reporting ---------------------------------------------------------------------------------------------

    def _count(self, size_bytes: int) -> None:
        self._transferred_bytes += size_bytes

    def _mark(self, **marks: object) -> None:
        self._marks = msgspec.structs.replace(self._marks, **marks)
        self._worker.report()

    def _progress(self) -> Progress:
        group, marks = self.group, self._marks
        blocked_s = group.blocked_since_s
        return Progress(
            generation=group.generation,
            phase=WorkerPhase.TRAINING if marks.restored_at else WorkerPhase.CONNECTING,
            step=self.step if self._has_left else self._common_step,
            epoch=0,
            total_steps=None,
            marks=marks,
            signs_of_life=self._transferred_bytes,
            timing=None,
            waiting_s=0.0 if blocked_s is None else time.monotonic() - blocked_s,
        )


def _flush_output() -> None:
    """Flush ``sys.stdout`` within a time limit: it may be any object of the script, and a stuck thread may hold its lock."""

    def flush() -> None:
        with suppress(Exception):
            sys.stdout.flush()

    with suppress(RuntimeError):  # no thread starts while the interpreter ends
        thread = threading.Thread(target=flush, name="in-place-flush", daemon=True)
        thread.start()
        thread.join(FLUSH_TIMEOUT_S)
