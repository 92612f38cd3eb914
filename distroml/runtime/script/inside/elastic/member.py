"""The training loop of one elastic rank, across all generations that its process takes part in.

A step is committed by a final exchange, in which each rank sends the others its per-rank state: random generators,
buffers and values. A rank that has committed a step can therefore restore any other rank. If the exchange fails, a rank
rolls back to its memory snapshot, or receives that of a rank that did commit. ``recovery.protection`` decides when a
snapshot is a real copy. With ``zero`` or error feedback, no rank has the whole state; see ``recovery.sharded``.

An iterator cannot abort the body of a ``for`` loop. After a failure the body therefore runs to its end without the
other ranks, and its effects are rolled back.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NoReturn

import msgspec
import torch
from torch import nn

from distroml.errors import DistroMLError
from distroml.model.reports import Marks, StepTiming, WorkerPhase
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import Progress
from distroml.runtime.control.relay_wire import Waiting
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.data_waits import DATA_WAIT
from distroml.runtime.control.worker_side.link import end_process
from distroml.runtime.control.worker_side.step_clock import StepClock
from distroml.runtime.datasets.stores.retrying import AWAY_LIMIT_S
from distroml.runtime.script.inside.elastic.batches import reads_registered
from distroml.runtime.script.inside.elastic.device_mean import DeviceMean
from distroml.runtime.script.inside.elastic.gradients import BackwardWatch, GradientMean, SumOptions
from distroml.runtime.script.inside.elastic.launchers import Standalone, Worker
from distroml.runtime.script.inside.elastic.options import tell_worker
from distroml.runtime.script.inside.elastic.overlap import ThreadedMean
from distroml.runtime.script.inside.elastic.peers import compare, gather
from distroml.runtime.script.inside.elastic.recovery.agreement import (
    SCRATCH,
    RecoveryContext,
    StateLost,
)
from distroml.runtime.script.inside.elastic.recovery.pieces import FeedbackPieces, ShardedOptimizers
from distroml.runtime.script.inside.elastic.recovery.protection import StepProtection
from distroml.runtime.script.inside.elastic.recovery.replicated import ReplicatedState
from distroml.runtime.script.inside.elastic.recovery.sharded import ShardedState
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.state.copying import SMALL_STATE_BYTES, CopyPolicy
from distroml.runtime.script.inside.elastic.state.saving import Saver
from distroml.runtime.script.inside.groups.worker_link import ORDER_TIMEOUT_S
from distroml.runtime.script.inside.log import log
from distroml.runtime.script.inside.log import rank as this_rank
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback
from distroml.runtime.training.loop.traffic_meter import TrafficMeter
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.spec import JobSpec

STOPPED_EXIT = 128 + signal.SIGTERM
"""The exit code of any script that ends on SIGTERM."""
COMPARE_EVERY = 100
"""The steps between checks that all ranks have equal parameters. The first and last step are checked too."""
LEAST_PART_BYTES = 2**20
_STOP, _SAVE, _BUFFERS, _PARAMETERS = "#stop", "#save", "#buffers", "#parameters"
_DATA_WAIT, _COPY = "#data_wait", "#copy"


class Member:
    """One rank's loop behind ``Run.steps``, which commits steps and recovers from failures.

    Args:
        address: the address of the worker's relay, or an empty string outside a job.
        is_pinned: returns whether the script may have cached its rank.
        options: the strategy and compression that the script requests.
    """

    def __init__(
        self,
        state: State,
        total_steps: int,
        address: str,
        saver: Saver | None,
        is_pinned: Callable[[], bool],
        options: JobSpec,
        copies: CopyPolicy,
    ) -> None:
        self._state, self._total_steps = state, total_steps
        self._saver, self._is_pinned = saver, is_pinned
        self.step = 0
        """The number of committed steps."""
        self.in_step = False
        self.syncs = True
        """Whether a backward pass averages gradients over the ranks. It is False within ``no_sync``."""
        self.group = RankGroup(0, 0, 1, "", lambda key, value: None)
        self._devices: DeviceGroup | None = None
        self._transferred_bytes = 0
        self._spec, self._feedback = options, ErrorFeedback()
        self._gradients = self._alone = self._new_mean()
        self._watch = BackwardWatch(state.parameters, self._on_gradient, self._after_backward)
        self._store = ReplicatedState(state, saver)
        self._copies = copies
        self._protection = self._new_protection()
        self._marks = Marks()
        self._timing: StepTiming | None = None
        self._waited_s = 0.0
        self._data_wait_s: float | None = None
        """The current step's wait for data, or None if it has read no batch of a registered dataset."""
        self._can_exchange = True
        """Whether collectives are safe to start. After an error inside one, other ranks may still be waiting in it."""
        self._pid = os.getpid()
        self._launcher = Worker(address, self._progress) if address else Standalone()

    def steps(self) -> Iterator[int]:
        """Yield each remaining step, repeating any that was not committed.

        Raises:
            SystemExit: the job is stopped or moved, and the state is saved.
        """
        # A ``break`` does not close this generator while something, such as a progress bar, references it.
        atexit.register(self._save_on_leaving)
        try:
            self._await_generation()
            self._apply_options()
            while True:
                with suppress(CollectiveBroken):
                    self._connect_and_recover()
                    yield from self._train()
                    break
                if self._launcher.recovers:
                    self._protection.rescue()
                    self._restart_if_ahead_of(self._store.newest_step)
                self._await_generation()
        except StateLost as lost:
            self.step = 0
            self._hand_over(str(lost))
        except GeneratorExit:  # a ``break`` or an error
            self._save_on_leaving()
            # The code after the loop must not see the effects of an uncommitted step.
            if self.group.broken and self._launcher.recovers and self._has_threads():
                self._hand_over("it left its loop in a step that a failure cut short")
            raise
        finally:
            atexit.unregister(self._save_on_leaving)
            this_rank().loop_ended()
            self._watch.close()
            self._gradients.close()
            self._protection.close()
            if self._has_threads():
                self._launcher.leave()
        if self.step < self._total_steps:
            raise SystemExit(STOPPED_EXIT)

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Wrap the collectives of the loop's body, so that it never sees a recoverable failure."""
        began_s = time.monotonic()
        try:
            yield
        except CollectiveBroken:
            if not (self.in_step and self._launcher.recovers):
                raise
        except BaseException:
            self._can_exchange = False
            raise
        self._waited_s += time.monotonic() - began_s

    def gather(self, occasion: str, data: bytes) -> list[bytes]:
        """Gather ``data`` from all ranks for the loop body. After a failure, return only this rank's.

        ``occasion`` labels the call, such as ``"run.mean()"``, and must match on all ranks.
        """
        rows = [data]
        with self.exchanging(), torch.no_grad():
            self._gradients.flush()  # the script may have caught an error within backward
            rows[:] = gather(self.group, occasion, data)
        return rows

    def before_update(self, *_: object) -> None:
        """Release the uncopied (live) memory snapshot, which the update will invalidate.

        Torch calls this hook before any optimizer step.
        """
        self._protection.before_update(self.group)

    def waited_for_data(self, seconds: float) -> None:
        """Add ``seconds`` to the time that the current step has waited for data."""
        self._data_wait_s = (self._data_wait_s or 0.0) + seconds

    def _save_on_leaving(self) -> None:
        """Save the last copy of the state, if possible, when a ``break`` or an error exits the loop."""
        if self._has_threads():
            if self._can_exchange:  # otherwise the device may be blocked in a reduction
                self._protection.rescue()
            # An error within backward, such as a lack of memory, leaves the others waiting for its gradients.
            can_exchange = self._can_exchange and not self._gradients.is_awaited
            self._store.save_on_leaving(self.group, self.step, can_exchange=can_exchange)

    def _has_threads(self) -> bool:
        """Return whether the background threads still run, unlike in a forked child or at interpreter exit.

        The loop is closed in those cases too, but locks that other threads held are never released.
        """
        return not sys.is_finalizing() and os.getpid() == self._pid

    # --- between generations -----------------------------------------------------------------------------------

    def _await_generation(self) -> None:
        """Close the current group, and wait until the launcher provides the next one."""
        old = self.group
        waiting, left_at = Waiting(reason=old.broken or "", pinned=self._is_pinned()), old.broken_at
        old.close()
        self._gradients.close()
        if self._devices is not None:
            self._devices.drain()
        self._gradients = self._alone  # frees the buckets before a state arrives
        group = self._launcher.next_group(waiting)
        if group is None:
            self._hand_over("its rank or the world size changes, which it may have in a variable")
        self._marks, self._timing = Marks(left_at=left_at), None
        self.group, self._can_exchange = group, True

    def _apply_options(self) -> None:
        """Apply the job's options, and choose between replicated and sharded state."""
        state, saver = self._state, self._saver
        self._spec = spec = self._launcher.options(self._spec)
        if spec.distributed.kind == "zero":
            self._store = ShardedState(
                state, saver, ShardedOptimizers(state, spec, self._after_update)
            )
        elif spec.compression.has_error_feedback:
            self._store = ShardedState(state, saver, FeedbackPieces(state, spec, self._feedback))
        self._protection = self._new_protection()
        tell_worker(spec)

    def _new_protection(self) -> StepProtection:
        every, is_default = self._copies.every, bool(self._copies.reason)
        has_feedback = self._spec.compression.has_error_feedback
        if has_feedback and every != 1 and not is_default:
            raise DistroMLError(
                "With error feedback, compression.copy_every_n_steps says how often the state is copied. Leave copy_every "
                "out of distroml.elastic."
            )
        if has_feedback or self._saver is None:
            every = 1  # ``commit`` then decides whether to copy
        return StepProtection(self._state, self._store, every, partial(tell_worker, self._spec))

    def _connect_and_recover(self) -> None:
        """Connect to the other ranks of the new generation, and recover the state together."""
        group, launcher = self.group, self._launcher
        group.patience_s = AWAY_LIMIT_S if reads_registered() else 0.0
        group.patience_s += self._spec.hang_limit_s or 0.0
        group.open()
        if self._state.device != CPU and group.world_size > 1:
            self._devices = DeviceGroup(group, self._state.device)
            self._devices.open()
        met_at = host_time()
        nodes = launcher.nodes or ("",) * group.world_size
        context = RecoveryContext(
            self._total_steps, self._spec, nodes, launcher.handover_path, self._delivery()
        )
        step, source = self._store.resume(group, context)
        self._restart_if_ahead_of(step)
        self.step, self._protection.skipped_copy = step, False
        self._gradients = self._new_mean()
        if source != SCRATCH:
            say(f"distroml: rank {group.rank} resumes after step {self.step}, from {source}")
        elif group.rank == 0 and self._saver and not self._spec.compression.has_error_feedback:
            self._explain_copies()
        self._mark(met_at=met_at, restored_at=host_time(), resume_step=self.step, source=source)

    def _explain_copies(self) -> None:
        if self._copies.reason and self._store.size_bytes > SMALL_STATE_BYTES:
            say(f"distroml: {self._copies.reason}.")

    def _new_mean(self) -> GradientMean:
        group, state, spec = self.group, self._state, self._spec
        is_fast = spec.distributed.reduction == "fast"
        options = SumOptions(spec.compression, self._feedback, is_fast)
        if group.world_size == 1:
            return GradientMean(group, state.parameters, options)
        if state.device == CPU:
            return ThreadedMean(group, state.parameters, options)
        return DeviceMean(group, state.parameters, options)

    def _delivery(self) -> Delivery:
        """Return the state transfer settings: use the model's device, in chunks of about a quarter of the model."""

        def count(size_bytes: int) -> None:
            self._transferred_bytes += size_bytes

        state = self._state
        most_bytes = max(
            LEAST_PART_BYTES, sum(parameter.nbytes for parameter in state.parameters) // 4
        )
        return Delivery(state.device, count, is_on_host=True, most_bytes=most_bytes)

    def _restart_if_ahead_of(self, step: int) -> None:
        """Restart the script if resuming from ``step`` would repeat steps that were committed without a copy.

        Those steps may have changed unregistered objects, which only a new process resets.
        """
        if self._protection.skipped_copy and step < self.step:
            self.group.abort("completed steps are repeated by new processes")
            self._hand_over(
                f"a failure came after step {self.step + 1} had changed the state, and this was its last copy (copy_every)",
                writes=self._store.is_needed_on_disk(self.group.rank, self._launcher.nodes),
            )

    def _hand_over(self, why: str, *, writes: bool = True) -> NoReturn:
        """Leave the loop so that the worker restarts the script, and wait to be killed.

        If ``writes`` is set, the memory snapshot is first written to a file for the new process. ``why`` is logged.
        """
        say(
            f"distroml: the script restarts with the state of step {self._store.newest_step}: {why}"
        )
        if writes and self._launcher.handover_path is not None:
            try:
                self._store.hand_over(self._launcher.handover_path)
            except DistroMLError as error:
                say(str(error))
        self._launcher.leave()
        time.sleep(ORDER_TIMEOUT_S)
        end_process(self.group.broken or why)

    # --- within a generation -----------------------------------------------------------------------------------

    def _train(self) -> Iterator[int]:
        """Yield and commit steps until the run is complete or a stop is requested."""
        clock, meter, stop = StepClock(), TrafficMeter(self.group, self._spec), False
        while self.step < self._total_steps and not stop:
            began_s, self._waited_s, self._data_wait_s = time.monotonic(), 0.0, None
            self.in_step = True
            try:
                yield self.step
            finally:
                self.in_step = False
            self._average()  # gradients left by no_sync would be lost with their rank
            self._gradients.end_step()
            stop = self._commit(time.monotonic() - began_s)
            meter.step()
            clock.add(time.monotonic() - began_s, 0.0, self._waited_s, self._waited_s)
            self._timing = meter.added_to(clock.timing())
            if self._marks.stepped_at is None:
                self._mark(stepped_at=host_time())
        if self._marks.stepped_at is None:
            self._store.save(self.group)
        self.group.barrier()  # no rank drops its snapshot before the file is written
        if stop and self.step < self._total_steps:
            self._launcher.stop.wait(ORDER_TIMEOUT_S)

    def _on_gradient(self, index: int) -> None:
        if self.in_step and self.syncs and self._gradients.overlaps:
            with self.exchanging(), torch.no_grad():
                self._gradients.arrived(index)

    def _after_backward(self) -> None:
        if self.syncs:
            self._average()

    def _average(self) -> None:
        if touched := self._watch.take():
            if self._spec.compression.has_error_feedback:
                self._feedback.loss_scale = self._state.loss_scale()
            with self.exchanging(), torch.no_grad():
                self._gradients.average(touched)
            self._protection.after_sum(self.group)

    def _after_update(self, sharded: ShardedOptimizers, changed: list[nn.Parameter]) -> None:
        if not self.in_step or self._watch.has_touched(changed):
            raise DistroMLError(
                "With the strategy 'zero' each rank updates a part of the model for all. So optimizer.step() belongs in the loop "
                "over run.steps(), after a backward() outside of run.no_sync()."
            )
        with self.exchanging():
            sharded.gather_weights()

    def _commit(self, step_s: float) -> bool:
        """Commit the step, save it if that is due, and return whether any rank was asked to stop."""
        state, group, done = self._state, self.group, self.step + 1
        group.check()
        state.check_unchanged()
        local = state.own() | {_STOP: b"!" * self._launcher.stop.is_set()}
        local[_SAVE] = b"!" * bool(group.rank == 0 and self._saver and self._saver.is_due(done))
        local[_DATA_WAIT] = b"" if self._data_wait_s is None else b"%f" % self._data_wait_s
        local[_COPY] = b"!" * self._protection.wants_copy(step_s)
        if group.world_size > 1:
            local[_BUFFERS] = state.buffers()
            if done in (1, self._total_steps) or done % COMPARE_EVERY == 0:
                local[_PARAMETERS] = state.fingerprint()
        with self.exchanging():
            by_rank = compare(group, "the end of the step", local)
        if len(by_rank.pop(_PARAMETERS, ())) > 1:
            raise DistroMLError(
                f"The ranks have different parameters after step {done}. What changes them must be the same on all: get "
                "gradients from backward() outside of run.no_sync(), and give schedulers run.mean(loss), not a rank's own."
            )
        if len(buffers := by_rank.pop(_BUFFERS, [])) > 1:
            state.average_buffers(buffers)
        if (
            waits_s := [float(wait) for wait in by_rank.pop(_DATA_WAIT) if wait]
        ) and group.rank == 0:
            log({DATA_WAIT: max(waits_s)}, step=done)
        stop = any(by_rank.pop(_STOP))
        saves = any(by_rank.pop(_SAVE)) or stop or done == self._total_steps
        copies = any(by_rank.pop(_COPY))
        self._protection.commit(group, done, by_rank, copies=copies, saves=saves)
        self.step = done
        if saves:
            self._store.save(group)
        this_rank().step_committed()
        return stop

    # --- reporting----------------------------------------------------------------------------------------------

    def _mark(self, **marks: object) -> None:
        self._marks = msgspec.structs.replace(self._marks, **marks)
        self._launcher.report()

    def _progress(self) -> Progress:
        group = self.group
        marks, blocked_s = self._marks, group.blocked_since_s
        return Progress(
            generation=group.generation,
            phase=WorkerPhase.TRAINING if marks.restored_at else WorkerPhase.CONNECTING,
            step=self.step,
            epoch=0,
            total_steps=self._total_steps,
            marks=marks,
            signs_of_life=self._transferred_bytes,
            timing=self._timing,
            waiting_s=0.0 if blocked_s is None else time.monotonic() - blocked_s,
        )
