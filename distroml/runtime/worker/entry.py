"""The main loop of a worker process.

The worker connects to its agent, and builds the adapter, the data and the model. For each generation that it is
assigned to, it connects to the other ranks, agrees with them on the state, and trains.

If a collective breaks, another rank was lost, so the worker parks: it keeps its state and waits for the next
generation. Any other exception makes it send one ``Failed`` message and exit.
"""

from __future__ import annotations

import gc
import os
import socket
import sys
import time

from distroml.model.jobs.health import Anomaly
from distroml.model.jobs.job import refuses_nondeterminism
from distroml.model.reports import CHECKPOINT_ERRORS, WorkerFailure, WorkerPhase, kind_of
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import (
    AnomalyFound,
    Exec,
    Failed,
    Finished,
    Hello,
    Join,
    Parked,
    Rendezvous,
    ToWorker,
    WorkerPlan,
)
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.error_text import clip, printed, summary_of, traceback_of
from distroml.runtime.control.worker_side.link import ControlLink, Position, end_process, hello_of
from distroml.runtime.control.worker_side.user_code import loaded
from distroml.runtime.datasets.cache.address import variables_of
from distroml.runtime.script.inside.injected.evidence import stacks
from distroml.runtime.script.worker.execs import own_launch, start_exec
from distroml.runtime.training.adapter.ddp_hints import explaining_ddp_leftovers
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken, NoStateHolder
from distroml.runtime.training.communication.threads import skip_at_exit
from distroml.runtime.training.state.initialization.initial_weights import OtherWeights
from distroml.runtime.training.state.initialization.spilled import spill_to
from distroml.runtime.training.step.stop_request import VACATE
from distroml.runtime.worker import program
from distroml.runtime.worker.first_checkpoint import first_checkpoint
from distroml.runtime.worker.membership import Membership
from distroml.runtime.worker.orders import Orders
from distroml.runtime.worker.prepared import Prepared, prepare
from distroml.runtime.worker.program_end import END_LIMIT_S, ProgramEnd
from distroml.runtime.worker.startup.kernels import configure_torch, explaining_refusals
from distroml.runtime.worker.startup.memory_check import MemoryCheck
from distroml.runtime.worker.startup.patient_store import PatientStore
from distroml.runtime.workspace.secrets import secrets_of
from distroml.runtime.workspace.workdir.code import unpack_code

MAX_REASON_BYTES = 400
FAILED_EXIT = 1
FAILURE_LIMIT_S = 0.25
"""How long a failure report may wait for the program to end. The coordinator blames other ranks'
broken collectives if the real cause does not show up within half a second."""
MOVE_LIMIT_S = 2.0
"""How long the final report may wait if the run resumes elsewhere. The stopping node waits for that report."""


def main(plan: WorkerPlan, heir: socket.socket) -> int:
    """Run the worker and return the process's exit code.

    The agent is notified only after the user's code has shut down, so the files of a completed job are complete.

    Args:
        heir: a socket to the forkserver, which forwards the final message if this process dies during shutdown.
    """
    strict = refuses_nondeterminism(plan.spec, plan.arithmetic)
    configure_torch(plan.threads, is_strict=strict)
    stacks.install(os.environ.get("TMPDIR", "/tmp"))
    spill_to(os.path.dirname(plan.log_path))
    worker = Worker(plan)
    last: Finished | Failed
    end = ProgramEnd()
    try:
        with explaining_refusals(is_strict=strict), explaining_ddp_leftovers():
            last = worker.live()
        code, limit_s = 0, MOVE_LIMIT_S if worker.orders.flags & VACATE else END_LIMIT_S
    except BaseException as error:
        if os.getpid() != worker.pid:
            raise  # a process that the user's code forked, which is nobody's worker
        say(printed(error))
        last = Failed(failure=worker.failure(error), step=worker.step)
        code, limit_s = FAILED_EXIT, FAILURE_LIMIT_S
        end.error = error
    worker.link.leave_behind(heir, last)
    worker.prepared = None  # the user's objects are finalized as well
    skip_at_exit()
    end.run(loaded().modules.values(), lambda: worker.tell(last), overdue_s=limit_s, exit_code=code)
    worker.tell(last)
    if worker.link.dropped_metrics:
        say(f"{worker.link.dropped_metrics} metrics were dropped: the agent did not read them")
    return code


class Worker:
    """A worker process, which takes part in successive generations of one run."""

    def __init__(self, plan: WorkerPlan) -> None:
        self.plan = plan
        self.pid = os.getpid()
        self.orders = Orders(self._group_of)
        self.join: Join | None = plan.join
        self.prepared: Prepared | None = None
        self._memory = MemoryCheck(plan)
        self._is_program = False
        """Whether the job's working directory and secrets have been set up."""
        self._is_collateral = False
        """Whether the generation was over already when an exception ended this process."""
        self._trained_in = 0
        """The newest generation that ``prepared`` has been part of; 0: none."""
        self._damage: Anomaly | None = None
        """An anomaly that keeps this worker out of all generations until the run has been rolled back."""
        if plan.join is not None:
            self.orders.take(plan.join)
        self.link = ControlLink(plan.control_path, self._take, self._waiting_s, hello=self._hello)
        start_progress.report_to(self.link.start_advanced)

    @property
    def step(self) -> int:
        """Steps completed, those of earlier generations included."""
        prepared = self.prepared  # the link's thread asks too, maybe during ``_prepare_again``
        if prepared is not None and prepared.run is not None:
            return prepared.run.state.step
        return self.join.steps_done if self.join else 0

    def tell(self, last: Finished | Failed) -> None:
        """Send the worker's final message to the agent. Sending it twice is harmless."""
        self.link.send(last)
        self.link.flush()

    def live(self) -> Finished:
        """Build the model, train in each assigned generation, and return the message that reports the run's outcome.

        A broken collective makes the worker wait for the next generation. All other exceptions propagate.
        """
        self._become_program()
        self.prepared = prepare(
            self.plan, self._report_preparing, self._first_weights(), self._memory.check
        )
        self.prepared.committed = lambda: self.orders.committed
        if self.plan.join is None:
            self.prepared.compile_ahead()
            self.prepared.reserve_memory(self.orders.has_join)
            self.link.phase(Position(0, WorkerPhase.SPARE, 0, 0))
        while True:
            self.join, group = self.orders.wait_for_join()
            if self._damage is not None and not self.join.drops_state_of(self._damage.generation):
                self._refuse(group, self._damage)
                continue
            is_rolled_back = self._trained_in > 0 and self.join.drops_state_of(self._trained_in)
            if is_rolled_back or not self.prepared.take_first_weights(self._first_weights()):
                self._prepare_again()
            self._trained_in = self.join.generation
            finished = self._run_generation(self.prepared, self.join, group)
            if finished is not None:
                return finished
            if self.prepared.needs_rebuild:
                self._prepare_again()

    def _refuse(self, group: RankGroup, damage: Anomaly) -> None:
        """Decline a generation that was formed before ``damage`` reached the log, and report the anomaly again.

        The other ranks' states and the checkpoints may be damaged too.
        """
        group.close()
        self._report_preparing()
        self.link.send(AnomalyFound(anomaly=damage))
        reason = clip(damage.reason, MAX_REASON_BYTES)
        say(f"takes no part in generation {group.generation}: {reason}")
        self.link.send(
            Parked(
                generation=group.generation,
                step=self.step,
                at=host_time(),
                reason=reason,
                has_state=False,
            )
        )

    def _prepare_again(self) -> None:
        """Rebuild adapter and model, once the old ones have freed their memory."""
        assert self.prepared is not None
        checkpointer, left_at = self.prepared.checkpointer, self.prepared.left_at
        self.prepared, self._trained_in = None, 0
        gc.collect()
        self.prepared = prepare(self.plan, lambda: None, self._first_weights())
        self.prepared.committed = lambda: self.orders.committed
        self.prepared.checkpointer, self.prepared.left_at = checkpointer, left_at

    def _first_weights(self) -> OtherWeights | None:
        return first_checkpoint(self.plan, self.join, self.link)

    def _become_program(self) -> None:
        """Set up the job's secrets and code, before anything of the user's is imported."""
        spec, code_dir = self.plan.spec, None
        os.environ.update(secrets_of(self.plan) | variables_of(self.plan))
        if spec.code is not None:
            self._report_preparing()
            # It needs the code in whatever generation, so the end of one is no reason to stop.
            code_dir = unpack_code(self.plan, self.link, check=lambda: None)
        program.start_in(code_dir, str(spec.env.get("PYTHONPATH", "")))
        program.run_as(spec.entrypoint)
        self._is_program = True

    def _run_generation(self, prepared: Prepared, join: Join, group: RankGroup) -> Finished | None:
        """Take part in the next generation. Returns the run's outcome if the run ends with it."""
        bereft = False
        membership = Membership(
            join,
            group,
            prepared,
            self.link,
            lambda: self.orders.flags,
            lambda: self.orders.save_request,
            self._give_up,
        )
        try:
            outcome = membership.live()
            if outcome is not None:
                return Finished(generation=group.generation, outcome=outcome)
            reason = "moves to the next generation"
        except CollectiveBroken as error:
            reason, bereft = clip(str(error), MAX_REASON_BYTES), isinstance(error, NoStateHolder)
        except BaseException:
            self._is_collateral = group.broken is not None
            raise
        finally:
            # A forked child shares these sockets and must leave them alone.
            if os.getpid() == self.pid:
                membership.close()
        membership.drain()
        self._damage = membership.damage
        at = group.broken_at or host_time()
        say(f"parked at step {self.step} after generation {group.generation}: {reason}")
        prepared.left_at = at
        self.link.send(
            Parked(
                generation=group.generation,
                step=self.step,
                at=at,
                reason=reason,
                has_state=prepared.run is not None and not prepared.needs_rebuild,
                bereft=bereft,
            )
        )
        return None

    def _give_up(self, reason: str) -> None:
        """Report a failure caused by another rank and exit, from any thread, since the main one may be stuck."""
        self._is_collateral = True
        self.tell(Failed(failure=self.failure(CollectiveBroken(reason)), step=self.step))
        end_process(reason)

    def failure(self, error: BaseException) -> WorkerFailure:
        """Convert ``error`` to a failure report for the agent."""
        kind = kind_of(error)
        unusable = kind in CHECKPOINT_ERRORS
        checkpoint = self.join.checkpoint if self.join else None
        return WorkerFailure(
            kind=kind,
            error=self._memory.explain(summary_of(error)),
            traceback=traceback_of(error),
            at=host_time(),
            collateral=self._is_collateral and not unusable,
            checkpoint_step=checkpoint.step if unusable and checkpoint else None,
        )

    def _take(self, message: ToWorker) -> None:
        if isinstance(message, Exec):
            launch = own_launch if self._is_program else lambda: None
            start_exec(message, self.plan.control_path, launch)
        else:
            self.orders.take(message)

    def _hello(self) -> Hello:
        return hello_of(self.plan, self.join, self.step)

    def _report_preparing(self) -> None:
        if self.join is not None:
            self.link.phase(Position(self.join.generation, WorkerPhase.CONNECTING, self.step, 0))

    def _group_of(self, join: Join) -> RankGroup:
        host = join.host or self.plan.host
        group = RankGroup(join.generation, join.rank, join.world_size, host, self._publish)
        group.store = PatientStore(join.generation, join.world_size, self._publish)
        group.locations = join.rank_locations
        return group

    def _publish(self, key: str, value: bytes) -> None:
        self.link.send(Rendezvous(key=key, value=value))

    def _waiting_s(self) -> float:
        group = self.orders.present()
        since_s = group.blocked_since_s if group else None
        return 0.0 if since_s is None else time.monotonic() - since_s


if __name__ == "__main__":
    sys.exit("workers are forked by distroml.runtime.worker.forkserver")
