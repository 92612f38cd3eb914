"""One generation of a script rank: the rendezvous, and starting, monitoring and stopping the script."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from distroml.common.host.memory.oom_kills import OomKills
from distroml.common.host.process_tree import state_of
from distroml.errors import InvalidSpec
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.sentences import (
    AGAIN,
    GIVEN_UP,
    HIDES_FILES,
    HOST_LEAVES,
    NO_SAVE_YET,
    PLANNED,
    SHOWS_FILES,
    STARTS_AGAIN,
    STEPS_ASIDE,
    STORE_OUTDATED,
)
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import Handover, ScriptFact
from distroml.model.reports import (
    MISCONFIGURED_EXIT,
    ProgramEnd,
    WorkerOutcome,
    WorkerPhase,
    has_lost_child,
    is_peer_connection_error,
)
from distroml.runtime.accelerators.health.device_errors import device_error_in, network_error_in
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import MAX_METRIC_NAMES, Join, Progress, Rendezvous
from distroml.runtime.control.protocol import rendezvous_prefix
from distroml.runtime.control.relay_wire import ADDRESS_VARIABLE
from distroml.runtime.control.worker_side.barriers import NotMet
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.data_waits import WaitMeter
from distroml.runtime.script.inside import deadline
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.restore.rollback import notes
from distroml.runtime.script.worker.calm import Calm, calm_pause_s, may_be_calm
from distroml.runtime.script.worker.compiled.carrier import Carrier
from distroml.runtime.script.worker.compiled.transfer import lists_of
from distroml.runtime.script.worker.context import IDLE_S, POLL_S, WorkerContext
from distroml.runtime.script.worker.memory import costs
from distroml.runtime.script.worker.memory.rank_info import rank_info_of
from distroml.runtime.script.worker.processes import torchrun_env
from distroml.runtime.script.worker.processes.addresses import LastStart, Offer, RankEndpoints
from distroml.runtime.script.worker.processes.file_server import list_nodes
from distroml.runtime.script.worker.processes.on_restart import lacked_save
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.processes.standby.slot import Activity, is_due
from distroml.runtime.script.worker.progress.ends.witness import Witness
from distroml.runtime.script.worker.progress.failure import end_of
from distroml.runtime.script.worker.progress.native_output import NativeOutput
from distroml.runtime.script.worker.progress.observer import Observer
from distroml.runtime.script.worker.progress.resuming import restart_outcome
from distroml.runtime.script.worker.progress.second_setup import Setup, setup_after
from distroml.runtime.script.worker.progress.status import Status
from distroml.runtime.script.worker.progress.tracker import ScriptProgress
from distroml.runtime.script.worker.spares.handover import Publisher
from distroml.runtime.script.worker.stopping import GracefulStop
from distroml.runtime.script.worker.survivors.outlook import RecoveryEvidence
from distroml.runtime.script.worker.survivors.survival import Survival
from distroml.runtime.training.communication.metrics import first_of
from distroml.runtime.workspace.workdir.detection.leases import file_time_ns
from distroml.runtime.workspace.workdir.layout import RunDirectory
from distroml.runtime.workspace.workdir.restoring import Restart

PARK_S = 90.0
"""The timeout for a survivor to finish its loop iteration."""
MAX_KIND_CHARACTERS = 100
_HALTED = ("T", "t", "Z", "")
"""The states of a process that is suspended or has ended."""
_JOINING = (WorkerPhase.CONNECTING, WorkerPhase.RESTORING)


class Departure(NamedTuple):
    """The reason why a rank left its generation before finishing its work."""

    reason: str
    program_end: ProgramEnd | None = None


class _Stopped(Exception):
    """The rank was asked to shut down gracefully before its script had started."""


_STILL_FAILS = (
    "the setup fails also with the run's own files hidden, so the script cannot reach its snapshot"
)


class Membership:
    """The supervisor of one rank's script during one generation.

    Args:
        left_at: the time at which this worker left its previous generation.
        before: the worker's membership in the previous generation.
    """

    def __init__(
        self, join: Join, context: WorkerContext, left_at: float | None, before: Membership | None
    ) -> None:
        self._join = replace(join, host=join.host or context.plan.host)
        self._context, self._manager, self._relay = context, context.manager, context.relay
        self._last_observer: Observer | None = (
            (before._observer or before._last_observer) if before else None
        )
        self._endpoints: RankEndpoints | None = None
        self._carrier: Carrier | None = None
        self._publisher: Publisher | None = None
        self._store_suits: bool = before._store_suits if before else True
        self._has_survivors = self._has_warned = self._lacked_save = self._is_from_memory = False
        self._setup = Setup.ONLY
        self._owes_outcome = join.generation > 1 and join.rank == 0
        """Whether the outcome of this restart still has to be logged."""
        self._said_outcome = ""
        self._observer: Observer | None = None
        self._native: NativeOutput | None = before._native if before else None
        if self._native is None and (launcher := context.manager.launcher) is not None:
            self._native = NativeOutput(context.plan.log_path, launcher.streams[2])
        self._kills: OomKills = before._kills if before else OomKills()
        self._witness: Witness | None = before._witness if before else None
        deadline.announce(deadline.file_of(context.plan.run_dir, context.plan.worker), None)
        if context.saver is not None:
            context.saver.begin(join)
        context.link.meetings.join(join.generation)
        self.progress: ScriptProgress = ScriptProgress(
            before.progress.saves if before else None,
            restarted=join.generation > 1,
            reports_waits=join.rank == 0,
        )
        if before is not None:
            self.progress.save_times = before.progress.save_times
            self.progress.appended = before.progress.appended
        self._outlook: RecoveryEvidence = (
            before._outlook if before else RecoveryEvidence(self._manager.folder)
        )
        in_place = before._survival.in_place if before else context.plan.spec.in_place
        self._survival: Survival = Survival(
            self._join, self._manager, self._relay, self.progress, self._kill, in_place=in_place
        )
        self._ranks_before: int = before._join.world_size if before else join.world_size
        self.status = Status(
            context.link, join.generation, left_at, holds_state=self._survival.holds_state
        )
        self._data_waits = WaitMeter(context.link.data_waits.waited_s)
        self._calm = Calm()

    def run(self) -> WorkerOutcome | Departure:
        """Run the script until it finishes, fails or is stopped. Call ``leave`` before the next generation.

        Raises:
            DistroMLError: the script cannot be started.
            KillFailed: a process from an earlier generation could not be killed.
        """
        try:
            with suppress(_Stopped):
                return self._watch(*self._start(*self._rendezvous()))
            self._kill()  # an installer may be running
            self._store_state()
            return self._outcome(stopped=True)
        except NotMet as error:
            return Departure(str(error))
        finally:
            self._manager.folder.pause()

    def leave(self) -> None:
        """Kill the script, unless it keeps its state and waits for the next generation."""
        manager = self._manager
        if self._has_spoiled_save:
            manager.last_start = replace(manager.last_start, hides_files=True)
        parks = manager.program is not None and self._wait_until_parked()
        if self._survival.in_place and manager.program is not None and self._observer is not None:
            self._poll(self._observer)  # the script will not send these reports again
            self._survival.kill_if_restart_needed()
        if parks and manager.program is not None:
            manager.program.generation_lock.mark_idle()
        elif not self._holds_loop():
            self._kill()
        if self._endpoints is not None:
            self._endpoints.close()
        self._store_suits &= not self._has_outdated_store

    def _holds_loop(self) -> bool:
        """Keep a loop alive until the next rendezvous if it may stay in its process, and return whether it is kept."""
        orders, program = self._context.orders, self._manager.program
        if program is None or orders.stops:
            return False
        if program.can_stay and self._observer is not None:
            self._poll(self._observer)
        return self._context.warm.hold(is_planned=orders.should_stop(self._join.generation))

    def await_late_failure(self) -> Departure | None:
        """Watch a script that has left the generation with its state, and return its failure if it dies first.

        Its peers can notice a dying rank before it is dead. Its recovery thread then leaves with theirs.
        """
        program, observer, orders = self._manager.program, self._observer, self._context.orders
        if not self._survival.in_place or program is None or observer is None:
            return None
        generation = self._join.generation
        while not (orders.is_over(generation) or orders.should_stop(generation)):
            if exit_code := program.exit_code():
                with suppress(NotMet):
                    end = self._failed(program, observer, exit_code)
                    return end if isinstance(end, Departure) else None
            self._context.alarm.wait(POLL_S)
        return None

    @property
    def _is_on_trial(self) -> bool:
        """Whether the script has not restarted, and has yet to pass the check of its first step."""
        return self._context.warm.is_under_way and not self.progress.counted

    @property
    def _has_spoiled_save(self) -> bool:
        """Whether the script goes back to before a save of its own, from which its setup must then not resume."""
        good_step = self.progress.warnings.comparisons.goes_back_to
        return good_step is not None and max(self.progress.saves.values(), default=0) > good_step

    @property
    def _has_outdated_store(self) -> bool:
        return self._endpoints is not None and self._endpoints.has_outdated_store

    # --- before it starts --------------------------------------------------------------------------------------

    def _rendezvous(self) -> tuple[Join, dict[str, str]]:
        """Rendezvous with the other ranks and prepare the working directory.

        Return the rank assignment as the script should see it, and the generation's environment variables.
        """
        join, manager = self._join, self._manager
        warm = self._context.warm
        if manager.program is not None and not (warm.holds_script or self._survival.keeps_script()):
            self._kill()
        manager.install(self._while_preparing)
        store_at = manager.launcher.greeting.store if manager.launcher else None
        keeps_store = join.rank == 0 and self._store_suits
        run = RunDirectory(Path(self._context.plan.run_dir))
        keeps_files = join.local_rank == 0 and not self._context.plan.script_dir
        served = run if join.local_rank == 0 else None
        self._endpoints = RankEndpoints(
            join.host, keeps_store=keeps_store, store_at=store_at, serves=served
        )
        is_survivor = manager.program is not None and not warm.holds_script
        own_offer = self._endpoints.offer(self.progress.saves, is_survivor, manager.last_start)
        is_warm, objection = warm.offer(join)
        own_offer = replace(
            own_offer, is_warm=is_warm, objection=objection, is_held=warm.holds_script
        )
        own_offer = replace(
            own_offer, local_rank=manager.local_rank, has_fallen_back=manager.has_fallen_back
        )
        role = manager.launcher.greeting.role if manager.launcher else 0
        own_offer = replace(own_offer, role=role, has_arenas=self._context.keeper.has_arenas)
        own_offer = replace(own_offer, compiled=lists_of(run) if served else {})
        offers = self._exchange(replace(own_offer, holds_state=self._survival.holds_state))
        if manager.launcher:
            manager.launcher.learn_roles([offer.role for offer in offers], join.rank)
        if keeps_files:
            list_nodes(run, [offer.files for offer in offers if offer.files], join.node_rank)
        failed_at_start = any(offer.last_start.failed_at_start for offer in offers)
        self._context.keeper.rank_info = partial(
            rank_info_of, join, self._context.plan.spec, offers[0].store, offers
        )
        is_warm = warm.settle(join, offers, self._while_preparing, self._kill)
        offers, script_join = self._survival.decide(offers, self._ranks_before)
        server = offers[join.nodes.index(self._context.plan.node)].files if join.nodes else ""
        place = Handover(server=server, role=role, local_rank=script_join.local_rank)
        self._publisher = Publisher(run, join.rank, place) if self._manager.wants_standby else None
        self._lacked_save = any(offer.last_start.lacked_save for offer in offers)
        self._has_survivors = any(offer.survivor for offer in offers)
        recovers_in_place = self._survival.in_place and self._has_survivors
        self._owes_outcome &= not recovers_in_place
        for offer in offers:
            self.progress.learn(offer.saves)
        self.status.mark(met_at=host_time(), has_survived=self._survival.holds_state or is_warm)
        restart = Restart(
            survivors=self._nodes_with_survivors(offers),
            failed_at_start=failed_at_start,
            is_joined=recovers_in_place and self._has_newcomer_here(offers),
            keeps_saves=self._survival.in_place,
            is_from_memory=not self._has_survivors and any(offer.has_arenas for offer in offers),
        )
        self._is_from_memory = restart.is_from_memory
        if restart.is_from_memory:  # the rollback cuts the logs, so nothing comes twice
            self.progress.appended = set()
        self._carrier = Carrier(run, join, offers)
        manager.prepare(join, self._while_preparing, restart)
        if self._context.orders.should_stop(join.generation) and not self._has_survivors:
            raise _Stopped
        if manager.program is None:
            self._carrier.fetch(self._while_preparing)
        variables = torchrun_env.of_generation(
            join, offers[0].store, [offer.address for offer in offers]
        )
        has_state = manager.launcher.greeting.has_state if manager.launcher else join.has_kept_state
        if self._has_survivors:
            variables[line.AMONG_SURVIVORS] = "1"
        if restart.is_from_memory or (has_state and not self._has_survivors):
            variables[line.FROM_MEMORY] = str(join.generation)
        is_from_snapshot = line.FROM_MEMORY in variables and not is_warm
        self._setup = setup_after(
            (offer.last_start for offer in offers), is_from_snapshot=is_from_snapshot
        )
        if self._setup is Setup.SECOND:
            variables[line.HIDES_FILES] = "1"
        return script_join, variables | {ADDRESS_VARIABLE: self._relay.address}

    def _nodes_with_survivors(self, offers: list[Offer]) -> set[str]:
        """Return the nodes whose files must not be replaced, because a script keeps them open."""
        # An external folder's files are never replaced, and a loop's interrupted save is undone as for a restart.
        keeps_files = self._context.warm.is_under_way and not self._context.plan.script_dir
        places = zip(self._join.nodes, offers, strict=False)
        return {node for node, offer in places if offer.survivor or (keeps_files and offer.is_held)}

    def _has_newcomer_here(self, offers: list[Offer]) -> bool:
        places = zip(self._join.nodes, offers, strict=False)
        return any(node == self._context.plan.node and not offer.survivor for node, offer in places)

    def _exchange(self, own: Offer) -> list[Offer]:
        """Publish this rank's addresses and status (``Offer``), and wait for those of all ranks.

        There is no timeout here, because the coordinator enforces one.
        """
        join, context = self._join, self._context
        prefix = rendezvous_prefix(join.generation)
        keys = [f"{prefix}place/{rank}" for rank in range(join.world_size)]
        context.orders.feed(keys[join.rank], own.encode())
        context.link.send(Rendezvous(key=keys[join.rank], value=own.encode()))
        while (values := context.orders.published(keys)) is None:
            self._check_start()
            context.alarm.wait(POLL_S)
        return [Offer.decode(value) for value in values]

    def _start(self, join: Join, variables: dict[str, str]) -> tuple[Program, Observer]:
        manager = self._manager
        log = Path(self._context.plan.log_path)
        observer = Observer(self.progress, log, manager.folder, reads=join.rank == 0)
        if self._has_survivors and self._survival.in_place and (last := self._last_observer):
            self.progress.continues(last.progress, survived=not self._survival.is_newcomer)
            if not self._survival.is_newcomer:
                observer.continues(last)
        if manager.program is None:
            self.progress.save_times.start(file_time_ns())
            self._witness = None
            if self._native is not None:
                self._native.begin()
        if join.generation == 1 and join.rank == 0:
            self._warn_if_spread(join)
        is_restart = join.generation > 1 or self._context.plan.spec.continues is not None
        self._outlook.begin(self.progress, is_restart=is_restart, has_survivors=self._has_survivors)
        program = manager.start(
            join,
            variables,
            lacked_save=self._lacked_save,
            joins=self._survival.is_newcomer,
            is_warm=self._context.warm.is_under_way,
        )
        self._context.warm.begin()
        manager.last_start = LastStart(manager.last_start.error, step=manager.last_start.step)
        observer.begin(program)
        self._witness = self._witness or Witness(
            program, self._kills, manager.standby.rehearsal.killed_pids
        )
        self._observer, self._last_observer = observer, None
        manager.folder.watch(join, program.pid)
        self._relay.begin(join)
        source = "after a cold start" if program.is_cold else "in standby processes"
        source = "in warm processes" if self._context.warm.is_under_way else source
        self.status.mark(restored_at=host_time(), source=source)
        return program, observer

    def _warn_if_spread(self, join: Join) -> None:
        """Log a notice if the ranks span several nodes although the job did not request that."""
        spec = self._context.plan.spec
        is_asked = spec.resources.nodes > 1 or spec.topology.spread or is_dataset_job(spec)
        if join.node_count > 1 and not is_asked:
            say(
                f"distroml: no single node had room for the {join.world_size} ranks, so they run on {join.node_count} nodes, "
                "each with its own disk and its own LOCAL_RANK 0. To wait for one node instead, submit the job with --nodes 1."
            )

    def _check(self) -> None:
        """Raise ``NotMet`` if the generation is over."""
        if self._context.orders.is_over(self._join.generation):
            raise NotMet(f"generation {self._join.generation} is over")

    def _check_start(self) -> None:
        self._check()
        # Later generations may have survivors, whose steps can only be saved after the rendezvous.
        if self._context.orders.should_stop(self._join.generation) and self._join.generation == 1:
            raise _Stopped

    def _while_preparing(self) -> None:
        self._check_start()
        self.status.report_preparing()

    # --- while it runs -----------------------------------------------------------------------------------------

    def _watch(self, program: Program, observer: Observer) -> WorkerOutcome | Departure:
        """Monitor the script until it exits or this rank has to leave the generation."""
        context, launcher, was_woken = self._context, self._manager.launcher, True
        is_watchful = not may_be_calm(
            is_only_host=launcher is not None and not launcher.greeting.takes_spares,
            hang_limit_s=context.plan.spec.hang_limit_s,
        )
        while (exit_code := program.exit_code()) is None:
            self._poll(observer, has_news=is_watchful or program.pipe.has_rung() or was_woken)
            if self._manager.launcher and self._has_outdated_store:
                # Another rank's error would be mistaken for an error of the script, and fail the run.
                return self._failed(program, observer, 1)
            if obstacle := self._survival.kill_if_restart_needed():
                return _giving_up(obstacle)
            self._check()
            if self.progress.counted:
                self._check_options()
            if broken := self._relay.broken or program.link_error:
                return Departure(broken)
            program.ask_for_room(context.orders.should_make_room(self._join.generation))
            if context.orders.should_stop(self._join.generation):
                return self._stop_gracefully(program, observer)
            if self._carrier is not None:
                self._carrier.poll(program.file(line.COMPILED), program.launch.view.real_path)
            activity = Activity(self.progress.stepped_s, observer.busy_s)
            self._manager.maintain_standby(activity)
            if self._publisher and program.can_be_fenced and is_due(program, activity):
                self._publisher.update(program, self._manager.standby.rehearsal.recording)
            was_woken = self._await_next_poll(program)
        if self._survival.in_place:
            self._relay.drain()
            exit_code = 0 if exit_code < 0 and self._relay.done_pid == program.pid else exit_code
        if self._manager.await_shutdown():
            exit_code = -signal.SIGTERM  # whatever its exit code, other hosts take over its work
        if exit_code != 0 and not context.orders.should_stop(self._join.generation):
            return self._failed(program, observer, exit_code)
        if exit_code == 0:
            self._poll(observer)
            if obstacle := self._survival.kill_if_restart_needed(
                "it ended" if self._survival.is_loading else ""
            ):
                return _giving_up(obstacle)
            self._check_options()
        return self._finish(observer, exit_code, stopped=exit_code != 0)

    def _await_next_poll(self, program: Program) -> bool:
        """Wait until the script is to be polled again, and return whether news has ended the wait."""
        alarm = self._context.alarm
        if self.status.position.is_calm:
            ends_s = (now_s := time.monotonic()) + calm_pause_s(now_s)
            while (left_s := ends_s - time.monotonic()) > 0:
                # SIGCHLD also comes each time that a rehearsal is paused.
                if alarm.wait(left_s, [program.pipe.bell]) or state_of(program.pid) in _HALTED:
                    return True
            return False
        # Wake up early only for the first step, so that it is reported without delay.
        urgent = [program.pipe.descriptor] if self.progress.stepped_s is None else []
        return alarm.wait(POLL_S, urgent)

    def _check_options(self) -> None:
        """Reject or warn about strategy and compression options if the script does not use ``distroml.elastic``.

        Call this only once the script is training or has exited.

        Raises:
            InvalidSpec: the script has its own process group, so the options will never take effect.
        """
        spec = self._context.plan.spec
        if self._relay.was_used or not (
            spec.compression.enabled or spec.distributed.kind == "zero"
        ):
            return
        field = "compression" if spec.compression.enabled else "distributed.strategy"
        text = f"{field} has no effect on a script that trains without distroml.elastic. Use that, or leave the field out."
        if self.progress.has_process_group:
            raise InvalidSpec(text, field=field)
        if self._join.rank == 0 and not self._has_warned:
            self._has_warned = True
            say(f"distroml: {text}")

    def _poll(self, observer: Observer, *, final: bool = False, has_news: bool = True) -> None:
        """Poll the script's progress, report it to the agent, and forward queued rendezvous keys.

        Args:
            has_news: whether anything but the time has caused this poll.
        """
        context, standby = self._context, self._manager.standby
        keys = [context.relayed.popleft() for _ in range(len(context.relayed))]
        program, was_loading = self._manager.program, self._survival.is_loading
        if program is not None and program.is_elastic:
            self._survival.in_place = False
        is_plain = self._survival.is_plain
        loop = None if is_plain else self._loop_progress()
        self.progress.waited(self._data_waits.lap_s())
        if loop is not None:
            stepped = loop.marks is not None and loop.marks.stepped_at is not None
            self.progress.follow(loop.step, time.monotonic() if stepped else None)
            if self._survival.in_place and loop.marks is not None:
                self.progress.resume_step = loop.marks.resume_step
        observer.poll(standby.pids, final=final)
        step_s = self.progress.timing.step_s if self.progress.timing else 0.0
        context.warm.watch(step_s)
        has_news |= observer.is_chatty or bool(self._witness and self._witness.is_memory_growing)
        is_calm = self._calm.after_poll(
            time.monotonic(), self.progress.step, step_s, has_news=has_news
        )
        if was_loading and not final:
            self.progress.forget_metrics()
        joins = self._relay.attached and not is_plain and (loop is None or loop.phase in _JOINING)
        script = None
        if program is not None:
            script = self._outlook.fact(program, self.progress, self._survival, has_ended=final)
            script = self._with_state(script, program, observer)
            handover = self._publisher.fact if self._publisher else None
            script = replace(script, handover=handover, has_lost_peer=program.has_lost_peer)
            if self._witness is not None:
                self._witness.poll(observer.pids, standby.pids, self.progress.step)
                raised = None if self._is_on_trial else self._witness.leaving()
                script = replace(script, raised=raised, has_returned=self._witness.has_returned)
            if (launcher := self._manager.launcher) is not None:
                for text, kind in self._outlook.take_warnings(program):
                    launcher.warn(text, kind)
        self.status.report_running(
            observer,
            loop,
            standby.fact,
            script,
            joins=joins or was_loading,
            holds_state=self._survival.holds_state,
            is_calm=is_calm,
        )
        if self._manager.launcher is not None:
            self._manager.launcher.note_calm(is_calm)
        for key in keys:
            context.link.send(key)
        if self._owes_outcome and (final or self.progress.stepped_s is not None):
            # A step that was parsed from output is provisional until optimizer steps are counted.
            self._owes_outcome = not (final or self.progress.counted)
            outcome = restart_outcome(self.progress, has_files=self._manager.folder.saved)
            # distroml.elastic logs the source of its state itself.
            if outcome != self._said_outcome and (
                self._survival.in_place or not self._relay.was_used
            ):
                self._said_outcome = outcome
                say(f"distroml: {outcome}")

    def _with_state(self, script: ScriptFact, program: Program, observer: Observer) -> ScriptFact:
        """Add what the coordinator and the job's protection need to know about keeping the state."""
        saver = self._context.saver
        if saver is None:
            return replace(script, writing=costs.announced())
        observer.signs_of_life += saver.is_fetching
        is_restored = bool(program.snapshot_interval) or self.progress.stepped_s is not None
        is_restoring = self._is_from_memory and not is_restored
        return replace(script, is_restoring=is_restoring, writing=saver.poll())

    def _loop_progress(self) -> Progress | None:
        """Return the latest progress report of the script's loop, with the step from which it resumed."""
        loop, program = self._relay.progress, self._manager.program
        if loop and loop.marks and program and program.first_boundary and not self._has_survivors:
            # The rendezvous took place before the script had loaded its checkpoint.
            return replace(loop, marks=replace(loop.marks, resume_step=program.first_boundary))
        return loop

    def _stop_gracefully(self, program: Program, observer: Observer) -> WorkerOutcome:
        """Ask the script to exit, and kill it when the grace period for saving its state expires.

        A ``distroml.elastic`` loop stops without a signal, and so does a loop that hands over to warm spares.
        """
        poll, survival = partial(self._poll, observer), self._survival
        stop = GracefulStop(self._context, self._join, self.status, survival, poll, self._check)
        # After a recovery in place, the ranks connect only once the newcomers have caught up.
        stop.await_last_snapshot(program, is_expected=survival.in_place and self._has_survivors)
        if stop.hand_over():
            return self._finish(observer, None, stopped=True)
        joins_survivors = self._has_survivors and self._relay.progress is None
        signals = survival.in_place or not (self._relay.attached or joins_survivors)
        asked_ns = stop.await_exit(observer, signals=signals)
        return self._finish(observer, program.exit_code(), stopped=True, asked_ns=asked_ns)

    def _store_state(self) -> None:
        """Store the script's last snapshot together with the other workers, if the generation was asked to stop."""
        saver = self._context.saver
        if saver is not None and self._context.orders.should_stop(self._join.generation):
            if self.progress.stepped_s is None:
                run = RunDirectory(Path(self._context.plan.run_dir))
                notes.excuse(run.memory, self._join.rank, self._join.generation)
            saver.store()
            if self._context.keeper.has_arenas or self._is_from_memory:
                saver.wait(self._check, self.status.report_storing)

    # --- when it has ended -------------------------------------------------------------------------------------

    def _failed(
        self, program: Program, observer: Observer, exit_code: int
    ) -> WorkerOutcome | Departure:
        """Classify the script's failure, and clean up its processes and working directory."""
        self._manager.folder.pause()
        native = self._native.read() if self._native is not None else None
        output = observer.last_output()
        end = end_of(exit_code, host_time(), program.error_file, output, native)
        if self._witness is not None:
            end = replace(end, ending=self._witness.ending(end, self._join.rank, output, native))
        self._poll(observer)
        if (stepped_s := self.progress.last_step_s) is not None:
            end = replace(end, stepped_at=host_time() - (time.monotonic() - stepped_s))
        error = (end.error or end.last_line or f"exit code {exit_code}") if exit_code > 0 else ""
        refusal = self._survival.give_up_rehearsals()
        if not refusal and self._is_on_trial:
            refusal = self._context.warm.give_up_if_failed(program, exit_code, error, end.error)
        if refusal:  # the script is not at fault
            end = replace(end, error=STEPS_ASIDE + str(refusal), code=CauseCode.WARM_FAILED)
        if exit_code > 0:
            end = self._plan_next_setup(program, end, error)
        if end.code in PLANNED:
            exit_code, error = 0, ""
        if obstacle := self._survival.kill_if_restart_needed(error):
            end = _as_given_up(end, obstacle)
        elif self._manager.await_shutdown():
            end = replace(end, error=HOST_LEAVES, code=CauseCode.HOST_LEAVES)
        elif self._has_outdated_store:
            end = replace(end, error=STORE_OUTDATED, code=CauseCode.STORE_OUTDATED)
        self._kill()
        if exit_code > 0:
            by_itself = _is_by_itself(end)
            is_excused = (
                obstacle or device_error_in(end.error) or end.code is CauseCode.STATE_UNUSABLE
            )
            if by_itself and not is_excused:
                self._note_failure(error)
                if self._manager.launcher and self._manager.last_start.lacked_save:
                    end = replace(end, error=NO_SAVE_YET, code=CauseCode.NO_SAVE_YET)
                elif self._manager.last_start.is_again and self._can_go_further_back(program):
                    # Its error must differ from the last one, or the job would end for it.
                    end = replace(end, error=AGAIN + error, code=CauseCode.OWN_ERROR_AGAIN)
            waiting = self._while_committing if self._may_end_the_job(exit_code) else None
            self._manager.folder.leave_failed(by_itself=by_itself, waiting=waiting)
        elif self._may_end_the_job(exit_code):
            self._manager.folder.leave_failed(
                by_itself=True, was_killed=True, waiting=self._while_committing
            )
        # Another rank may have got the stop first.
        if self._context.orders.should_stop(self._join.generation):
            return self._finish(observer, None, stopped=True)
        return Departure("its script failed", end)

    def _plan_next_setup(self, program: Program, end: ProgramEnd, error: str) -> ProgramEnd:
        """Note whether the next start's setup is to see the run's own files, and return the end as it is to be reported."""
        manager = self._manager
        is_in_setup = program.snapshot_interval is None and self.progress.stepped_s is None
        has_refused = is_in_setup and end.code is None and _is_by_itself(end)
        has_refused &= not (device_error_in(end.error) or self._lacks_save(error))
        if self._setup is Setup.SECOND:
            is_trial = end.error == STARTS_AGAIN
            needs_files = has_refused or end.error == SHOWS_FILES
            manager.last_start = replace(
                manager.last_start, hides_files=is_trial, needs_files=needs_files
            )
            if has_refused:
                manager.say(_STILL_FAILS)
        elif self._setup is Setup.FIRST and has_refused and manager.has_own_files():
            manager.last_start = replace(manager.last_start, hides_files=True)
            return replace(end, error=HIDES_FILES, code=CauseCode.SETUP_REPEATED)
        return end

    def _lacks_save(self, error: str) -> bool:
        """Return whether the script was told to resume, and has failed before its first step for lack of a save."""
        manager, at_start = self._manager, self.progress.stepped_s is None
        folder = manager.view.path if manager.view else manager.folder.path
        may_lack = at_start and manager.was_told_to_resume and not self.progress.saves
        return may_lack and lacked_save(error, folder)

    def _can_go_further_back(self, program: Program) -> bool:
        """Return whether the script restarts from memory, and also has a save of its own."""
        return program.snapshot_interval is not None and bool(self.progress.saves)

    def _may_end_the_job(self, exit_code: int) -> bool:
        """Return whether this failure may be final, so that files should be committed before reporting it.

        This is never true with several ranks, where a late report would put the blame on another rank.
        """
        join, spec = self._join, self._context.plan.spec
        is_last = exit_code == MISCONFIGURED_EXIT or join.generation > spec.max_restarts
        return is_last and join.world_size == 1

    def _while_committing(self) -> None:
        self._check()
        self.status.report_preparing()

    def _note_failure(self, error: str) -> None:
        """Record the failure for the next start.

        A script that fails before its first step may have found an incomplete checkpoint, or none.
        """
        manager, at_start = self._manager, self.progress.stepped_s is None
        kind = error.partition(":")[0][:MAX_KIND_CHARACTERS]  # the rest may differ each time
        manager.last_start = LastStart(
            error=kind,
            failed_at_start=at_start and kind != manager.last_start.error,
            lacked_save=self._lacks_save(error),
            step=self.progress.step,
            is_again=kind == manager.last_start.error
            and self.progress.step <= manager.last_start.step,
            has_raised=True,
            needs_files=manager.last_start.needs_files,
        )

    def _finish(
        self, observer: Observer, exit_code: int | None, *, stopped: bool, asked_ns: int = 0
    ) -> WorkerOutcome:
        manager = self._manager
        manager.folder.pause()
        self._poll(observer, final=True)
        self.status.report_finishing()
        # Asked first, while the standby processes can still be told from the script's.
        leaves_processes = not stopped and manager.has_left_processes()
        manager.standby.dismiss("the script had ended")
        manager.standby.rehearsal.forget()
        self._end(manager.leave_running if leaves_processes else manager.kill)
        asked_ns = asked_ns if exit_code in (0, 128 + signal.SIGTERM) else 0
        chose_the_moment = exit_code is not None and exit_code >= 0
        manager.folder.finish(
            self._check, whole=chose_the_moment, stopped=stopped, asked_ns=asked_ns
        )
        manager.discard_undo_log(self._join.rank, has_failed=exit_code != 0)
        self._store_state()
        return self._outcome(stopped=stopped)

    def _wait_until_parked(self) -> bool:
        """Wait for the script to pause for the next generation with its state, and return whether it did in time."""
        began_s = time.monotonic()
        while self._relay.attached:
            if self._relay.await_parked(self._join.generation, POLL_S):
                return True
            if self._observer is None:
                break
            self._observer.poll(self._manager.standby.pids)
            idle_since_s = max(began_s, self._observer.busy_s)
            if time.monotonic() >= min(began_s + PARK_S, idle_since_s + IDLE_S):
                say("distroml: the script does not finish its step, and is killed")
                break
        return False

    def _kill(self) -> None:
        self._end(self._manager.kill)

    def _end(self, end_script: Callable[[], None]) -> None:
        if self._observer is not None:
            self._observer.end()
        end_script()
        self._relay.forget()

    def _outcome(self, *, stopped: bool) -> WorkerOutcome:
        return WorkerOutcome(
            step=self.progress.step,
            epoch=0,
            state_digest="",
            sample_digest="",
            metrics=first_of(self.progress.latest, MAX_METRIC_NAMES),
            stopped=stopped,
            checkpoint_step=None,
            alone=self.progress.alone,
            not_finite_step=self.status.position.not_finite_step,
        )


def _is_by_itself(end: ProgramEnd) -> bool:
    """Return whether a script's error comes neither from a lost peer or child nor from the network."""
    is_cut_off = is_peer_connection_error(end.error) or network_error_in(end.error)
    return not (is_cut_off or has_lost_child(end))


def _giving_up(obstacle: Obstacle) -> Departure:
    return Departure("it gave up", _as_given_up(ProgramEnd(exit_code=1, at=host_time()), obstacle))


def _as_given_up(end: ProgramEnd, obstacle: Obstacle) -> ProgramEnd:
    error = GIVEN_UP + str(obstacle)
    return replace(end, error=error, code=CauseCode.IN_PLACE_FAILED, obstacle=obstacle.code)
