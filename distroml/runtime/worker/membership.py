"""Runs one generation on a worker: connect to the other ranks, recover the state, train, and finish.

Everything that outlives a generation is in ``Prepared``: the adapter, the data, the state and the checkpoint buffers.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import msgspec

from distroml.common import step_ranges
from distroml.common.host.memory import own_memory
from distroml.model.jobs.health import Anomaly, Remedy
from distroml.model.layout.placement import layout_of
from distroml.model.reports import Marks, WorkerOutcome, WorkerPhase
from distroml.runtime.accelerators.interfaces import interface_of, nccl_defaults
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import AnomalyFound, Join
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.data_waits import WaitMeter
from distroml.runtime.control.worker_side.link import ControlLink, Position, end_process
from distroml.runtime.datasets.reading import waits
from distroml.runtime.datasets.stores.retrying import AWAY_LIMIT_S
from distroml.runtime.training.batches.indexed import BatchSource
from distroml.runtime.training.checkpointing.checkpointer import Checkpointer
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.checks import checks_of
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.loop.training import Boundary, Training
from distroml.runtime.training.recovery.sharded_digest import gathered_digest
from distroml.runtime.training.state.values.seeding import seed_build
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.observer import StepObserver
from distroml.runtime.training.step.stop_request import STOP, VACATE
from distroml.runtime.training.strategies.asynchronous.checks import DecoupledChecks
from distroml.runtime.training.strategies.registry import stepper_of
from distroml.runtime.worker.batch_sources import open_source, resume
from distroml.runtime.worker.prepared import Prepared
from distroml.runtime.worker.recovery import StateRecovery
from distroml.runtime.worker.sharded_recovery import ShardedRecovery
from distroml.runtime.worker.startup.settings import ineffective
from distroml.runtime.worker.startup.settings.record import SETTINGS_VALUE
from distroml.spec.frameworks.fine_tunes.schedule import total_steps

UNKNOWN_STEPS = 0
"""The step count that a rank sends to the others if the true count is known only when the data ends."""
TRANSFER_REPORT_S = 0.25
"""How often a rank reports that state is still arriving. Most recoveries are over sooner."""


class Membership:
    """A worker's participation in one generation, as one rank.

    Args:
        flags: returns this rank's requests for the next step boundary, such as ``STOP``.
        save_request: returns the latest checkpoint request that this rank has received.
        on_stuck: see ``DeviceGroup``.
    """

    def __init__(
        self,
        join: Join,
        group: RankGroup,
        prepared: Prepared,
        link: ControlLink,
        flags: Callable[[], int],
        save_request: Callable[[], int] = lambda: 0,
        on_stuck: Callable[[str], None] = end_process,
    ) -> None:
        self._join, self._group, self._link = join, group, link
        self._prepared, self._flags = prepared, flags
        self._save_request = save_request
        device = prepared.adapter.device
        has_line = device != CPU and group.world_size > 1
        self._line = DeviceGroup(group, device, on_stuck) if has_line else None
        self._spec = prepared.plan.spec
        self._dist = Dist(
            group,
            self._spec.resources.workers,
            meetings=link.meetings,
            local_rank=join.local_rank,
            device=device,
            owners=join.owners,
        )
        group.patience_s = AWAY_LIMIT_S if prepared.may_wait_for_data else 0.0
        group.patience_s += self._spec.hang_limit_s or 0.0
        group.on_abort = partial(link.meetings.end, join.generation)
        self._marks = Marks(left_at=prepared.left_at)
        self._total_steps: int | None = None
        self._leaves_as_planned = False
        self._runner: StepRunner | None = None
        self._observers: list[StepObserver] = []
        self.damage: Anomaly | None = None
        """An anomaly found by this rank that forbids continuing from this generation's state."""
        nodes = join.nodes or ("",) * join.world_size
        self._layout = layout_of(self._spec, nodes, join.owners, join.rank_locations)
        kind = ShardedRecovery if self._layout.holders else StateRecovery
        self._recovery = kind(join, group, prepared, link, flags, self._on_transfer)
        self._transferred_bytes, self._reported_s = 0, time.monotonic()

    def close(self) -> None:
        """Leave the generation and release its resources, even if the group is broken."""
        try:
            self._group.close()  # first, because that aborts operations in flight
        finally:
            for observer in self._observers:
                observer.close()
            if self._runner is not None:
                self._runner.close()
            self._prepared.strategy.leave()
            HostLine.forget(self._group)

    def drain(self) -> None:
        """Wait until the GPU is ready for another generation. This follows ``close``, and a failing worker skips it."""
        if self._line is not None:
            self._line.drain()

    def live(self) -> WorkerOutcome | None:
        """Run the generation, and return the run's outcome, or None if the ranks move to a new generation.

        Raises:
            CollectiveBroken: another rank is gone, or the agent ended the generation.
        """
        with waits.checking(self._group.check):
            return self._live()

    def _live(self) -> WorkerOutcome | None:
        self._link.meetings.join(self._group.generation)
        self._report_phase(WorkerPhase.CONNECTING)
        self._group.open()
        if self._line is not None:
            for name, value in nccl_defaults(interface_of(self._group.host)).items():
                os.environ.setdefault(name, value)
            self._line.open()
        strategy = self._prepared.strategy
        strategy.join(RankContext(self._group, self._dist.shards, self._layout, self._line))
        self._mark(met_at=host_time())
        self._report_phase(WorkerPhase.RESTORING)
        # set_up cannot run earlier: it may wait for the other ranks, which start a planned change only once the new
        # ranks are ready to connect.
        seed_build(self._spec.seed, "set_up")
        self._prepared.set_up(self._dist)
        self._prepared.note_settings()
        source = open_source(self._prepared, self._dist)
        self._total_steps = total_steps(self._spec, source.batches_per_epoch)
        run = self._recover_state(source)
        self._warn_of_ineffective_fields(run)
        runner = self._new_runner(run)
        self._report_phase(WorkerPhase.TRAINING)
        training = self._training(runner, run, source)
        flags = training.train(stepper_of(training))
        if flags and not flags & (STOP | VACATE):
            self._leave_together()
            return None
        asked = "worker was asked to stop" if flags else "worker trained to its last step"
        say(self._why_it_ended(training, stopped=bool(flags)) or asked)
        self._report_phase(WorkerPhase.FINISHING)
        moves = bool(flags & VACATE and not flags & STOP)
        if moves and training.checkpointer is None:
            training.checkpointer = self._checkpointer()
        return self._finish(training, stopped=bool(flags), moves=moves)

    def _new_runner(self, run: Run) -> StepRunner:
        context = StepContext(
            self._dist,
            self._spec,
            count_units=run.control.count_units,
            least_samples=self._prepared.least_samples,
            rounds_alike=not self._recovery.replicas.drift,
        )
        self._runner = StepRunner(self._prepared.strategy, context)
        self._attach(context, run)
        return self._runner

    def _attach(self, context: StepContext, run: Run) -> None:
        """Hook the step context into the run's current model, replacing any earlier one."""
        strategy = self._prepared.strategy
        also, optimizers = strategy.adapter.trained_beside(run.state)
        context.attach(
            run.state, strategy, also=also, optimizers=optimizers, line=strategy.rank_context.line
        )

    # --- the state ---------------------------------------------------------------------------------------------

    def _recover_state(self, source: BatchSource) -> Run:
        """Recover the state from which all ranks resume, and position ``source`` accordingly."""
        prepared, recovery = self._prepared, self._recovery
        self._reported_s = time.monotonic()
        origin = recovery.recover(source.digest, self._total_steps or UNKNOWN_STEPS)
        run = prepared.run
        assert run is not None
        start = self._join.checkpoint
        is_foreign = start is not None and not recovery.is_own(start)
        resume(source, run, is_of_another_job=is_foreign, rank=self._group.rank)
        prepared.former, prepared.began_step = self._join.generation, run.state.step
        run.state.epoch = source.cursor(max(0, run.state.step - 1)).epoch
        if recovery.loaded_checkpoint:
            recovery.wait_for_slow_ranks()
        prepared.strategy.begin(run)
        self._mark(restored_at=host_time(), resume_step=run.state.step, source=origin)
        if recovery.is_source and run.records:
            # Rank 0's last records may have been lost with it; duplicates are ignored.
            self._link.retell(list(run.records))
        return run

    # --- training and after ------------------------------------------------------------------------------------

    def _training(self, runner: StepRunner, run: Run, source: BatchSource) -> Training:
        recovery = self._recovery
        self._observers = self._new_observers(runner, run, source)
        return Training(
            runner=runner,
            run=run,
            source=source,
            link=self._link,
            checkpointer=self._checkpointer() if self._spec.checkpointing.enabled else None,
            total_steps=self._total_steps,
            flags=self._flags,
            first_boundary=Boundary(
                recovery.requested_flags, is_busy=recovery.busy, any_busy=recovery.any_busy
            ),
            save_request=self._save_request,
            on_first_step=self._on_first_step,
            data_waits=WaitMeter(self._link.data_waits.waited_s),
            replicas=replace(
                self._recovery.replicas,
                attach=partial(self._attach, runner.context, run),
                inspectors=[
                    observer for observer in self._observers if isinstance(observer, Check)
                ],
            ),
            observers=self._observers,
            logged_skips=self._join.health.skips if self._join.health else (),
        )

    def _new_observers(
        self, runner: StepRunner, run: Run, source: BatchSource
    ) -> list[StepObserver]:
        if self._join.health is None:
            return []
        context = CheckContext(
            runner=runner,
            run=run,
            source=source,
            effects=self._prepared.side_effects,
            health=self._join.health,
            platforms=self._recovery.replicas.platforms,
            send=self._report,
            handover=self._recovery.handover,
        )
        checks = checks_of(context)
        if runner.strategy.repeats_steps:
            return [context.backups, *checks]
        return [DecoupledChecks(context), *(check for check in checks if not check.repeats_steps)]

    def _report(self, anomaly: Anomaly) -> None:
        if anomaly.remedy in (Remedy.ROLL_BACK, Remedy.STOP):
            self.damage, self._prepared.needs_rebuild = anomaly, anomaly.remedy is Remedy.ROLL_BACK
        self._link.send(AnomalyFound(anomaly=anomaly))

    def _checkpointer(self) -> Checkpointer:
        """Return this process's checkpointer, configured for the current rank and generation."""
        prepared = self._prepared
        if prepared.checkpointer is None:
            store = prepared.stores.of(prepared.plan.store_for(self._spec.checkpointing.store))
            record = {SETTINGS_VALUE: prepared.settings.encoded()} if prepared.settings else {}
            prepared.checkpointer = Checkpointer(
                prepared.plan, store, self._link, prepared.committed, record
            )
        prepared.checkpointer.join(self._join, self._has_failed)
        return prepared.checkpointer

    def _has_failed(self) -> bool:
        return self._group.broken is not None and not self._leaves_as_planned

    def _on_first_step(self) -> None:
        self._mark(stepped_at=host_time())
        self._report_phase(WorkerPhase.TRAINING)
        # Memory is released only now, because that takes time and the first step can reuse what the recovery left.
        own_memory.release_unused()
        prepared = self._prepared
        if prepared.checkpointer is not None and prepared.run is not None:
            run, strategy = prepared.run, prepared.strategy
            prepared.checkpointer.make_room(run.blob(strategy), pieces=strategy.owned(run.state))

    def _leave_together(self) -> None:
        """Wait at a barrier, so that no rank sees a closed socket before it has completed the step."""
        self._leaves_as_planned = True
        with contextlib.suppress(CollectiveBroken):  # its own step is done, and that is what counts
            self._group.barrier()
        self._prepared.left_at = host_time()

    def _finish(self, training: Training, *, stopped: bool, moves: bool) -> WorkerOutcome:
        """Save the final checkpoint, synchronize with the other ranks, and return the run's outcome.

        Store failures are retried unless ``moves`` is set, which means that the run is being paused or moved to other
        nodes.
        """
        checkpoint_step = training.save_last(None if moves else self._group.check)
        self._group.wait_for_slowest()  # a store outage may have delayed only some ranks
        run, strategy = training.run, training.strategy
        common = run.blob(strategy)
        if self._layout.holders:
            digest = gathered_digest(self._group, common, strategy.owned(run.state))
        else:
            digest = state_digest(common)
        training.before_handing_on()  # saving and hashing take long enough for a bit to flip
        self._group.barrier()
        return WorkerOutcome(
            step=run.state.step,
            epoch=run.state.epoch,
            state_digest=digest,
            sample_digest=run.ledger,
            metrics=run.metrics,
            stopped=stopped,
            ended_early=self._why_it_ended(training, stopped=stopped),
            checkpoint_step=checkpoint_step,
            platforms=run.control.platforms,
            not_finite_step=run.control.losses.at_the_end,
            skipped_steps=step_ranges.until(run.control.skips, run.state.step),
        )

    # --- reporting----------------------------------------------------------------------------------------------

    @property
    def _first_step(self) -> int:
        """The step at which this job began; 0 once it resumes from a checkpoint of its own."""
        start = self._join.checkpoint
        return 0 if start is None or self._recovery.is_own(start) else self._join.steps_done

    def _warn_of_ineffective_fields(self, run: Run) -> None:
        adapter, settings = self._prepared.adapter, self._prepared.settings
        if self._group.rank == 0 and settings is not None and run.state.step == self._first_step:
            for line in ineffective.warnings_for(self._spec, adapter, settings, self._total_steps):
                say(line)

    def _why_it_ended(self, training: Training, *, stopped: bool) -> str:
        """Return why the run finished early or without training a step, or an empty string if it did neither."""
        if training.ended_early or stopped:
            return training.ended_early
        step, skips = training.state.step, training.run.control.skips
        return ineffective.why_nothing_is_trained(self._spec, self._first_step, step, skips)

    def _on_transfer(self, size_bytes: int) -> None:
        """Report the bytes transferred so far, so that a long state transfer is not mistaken for a hang."""
        self._transferred_bytes += size_bytes
        if time.monotonic() - self._reported_s >= TRANSFER_REPORT_S:
            self._reported_s, position = time.monotonic(), self._position(WorkerPhase.RESTORING)
            self._link.progress(position._replace(signs_of_life=self._transferred_bytes))

    def _mark(self, **marks: object) -> None:
        self._marks = msgspec.structs.replace(self._marks, **marks)

    def _report_phase(self, phase: WorkerPhase) -> None:
        self._link.phase(self._position(phase), self._marks)

    def _position(self, phase: WorkerPhase) -> Position:
        run, checkpoint = self._prepared.run, self._join.checkpoint
        step = self._join.steps_done
        epoch = checkpoint.epoch if checkpoint and step else 0
        if run is not None:
            step, epoch = run.state.step, run.state.epoch
        return Position(self._group.generation, phase, step, epoch, self._total_steps)
