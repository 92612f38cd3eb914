"""Gives all ranks of an adapter job the same training state at the start of a generation.

The ranks exchange their statuses, choose a source with ``plan_recovery``, and load the state from it: the rank that is
furthest ahead, a checkpoint, or rank 0's initial weights.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import NoReturn

from distroml.model import Checkpoint
from distroml.model.layout.pieces import COMMON
from distroml.model.layout.recovery_plan import (
    Expected,
    FromCheckpoint,
    FromPeers,
    Lost,
    Position,
    RecoveryPlan,
    Saved,
    furthest_rank,
    plan_recovery,
)
from distroml.runtime.checkpoint.format.manifest import STRATEGY_PREFIX, Manifest
from distroml.runtime.checkpoint.format.shard_file import SHARDED_FORMAT
from distroml.runtime.control.messages import Join, MetricRecord
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.control.worker_side.user_code import (
    Sources,
    check_unchanged,
    digest_of,
    loaded,
)
from distroml.runtime.training.checkpointing.checkpointer import (
    check_same_model,
    model_of,
    read_checkpoint,
)
from distroml.runtime.training.checkpointing.former_names import renamed
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken, NoStateHolder
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.drift.replicas import Replicas
from distroml.runtime.training.recovery.holdings import Handover
from distroml.runtime.training.recovery.resume.executor import RecoveryExecutor
from distroml.runtime.training.recovery.resume.rank_status import (
    RankStatus,
    check_agreement,
    check_same_code,
    gather_statuses,
)
from distroml.runtime.training.recovery.rounding import this_platform
from distroml.runtime.training.recovery.state_transfer import (
    PackedState,
    Transfer,
    pack,
    worth_striping,
)
from distroml.runtime.training.recovery.striped_transfer import choose_senders
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.recovery.variables import VARIABLE_FLAGS
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.initialization.initial_weights import first_weights_of
from distroml.runtime.training.state.modules.model_state import cache_paths
from distroml.runtime.training.state.serialization import model_sha256, with_model
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes
from distroml.runtime.training.step.notes import BUSY
from distroml.runtime.training.strategies.sharding.pieces import saved_names
from distroml.runtime.worker.first_checkpoint import supplied
from distroml.runtime.worker.prepared import Prepared
from distroml.runtime.worker.startup.settings import notices
from distroml.runtime.worker.startup.settings.continuation import Continuation
from distroml.runtime.worker.startup.settings.record import adapter_values, settings_in


class StateRecovery(RecoveryExecutor):
    """One rank's part in recovering the replicated state of an adapter job.

    Args:
        flags: returns this rank's requests for the step boundary at which the generation starts.
        on_progress: called with byte counts as a transfer proceeds; see ``Delivery``.
    """

    def __init__(
        self,
        join: Join,
        group: RankGroup,
        prepared: Prepared,
        link: ControlLink,
        flags: Callable[[], int],
        on_progress: Callable[[int], None],
    ) -> None:
        self._join, self._group, self._link = join, group, link
        self._prepared, self._flags = prepared, flags
        self._delivery = Delivery(prepared.adapter.device, on_progress)
        self._statuses: list[RankStatus] = []
        self.busy = self.any_busy = False
        """Whether this rank, or any rank, was still writing a checkpoint shard when the generation started."""
        self.requested_flags = 0
        """The union of the flags that the ranks requested at the start of the generation."""
        self.is_source = False
        """Whether this rank supplied the state that all ranks resume from."""
        self.loaded_checkpoint = False
        """Whether the ranks read the state from a checkpoint, and so may finish at different times."""
        self.replicas = Replicas()
        self.handover = Handover()

    def recover(self, dataset: str, total_steps: int) -> str:
        """Recover the state together with the other ranks, and store it in ``prepared.run``.

        Args:
            dataset: the digest of this rank's data.

        Returns:
            The origin of the state, as shown to users.

        Raises:
            DistroMLError: the ranks differ in their code, data or model.
            CollectiveBroken: a rank has failed, or the state is lost.
        """
        prepared, group = self._prepared, self._group
        self.busy = prepared.checkpointer is not None and prepared.checkpointer.busy
        has_variables = prepared.run is not None and prepared.run.variables.are_any
        self._statuses = statuses = gather_statuses(
            group,
            RankStatus(
                position=self._position(),
                total_steps=total_steps,
                dataset=hashlib.sha256(dataset.encode()).digest(),
                model=self._model_sha256(),
                flags=self._flags() | BUSY * self.busy | VARIABLE_FLAGS * has_variables,
                former=prepared.former,
                code=digest_of(loaded().sources),
                may_have_drifted=bool(prepared.run and prepared.run.control.may_have_drifted),
                platform=this_platform(prepared.adapter.device),
            ),
        )
        # The ranks may still have the same modules.
        if len({status.code for status in statuses}) > 1:
            sources = gather_values(group, loaded().sources, Sources)
            with contextlib.suppress(CollectiveBroken):  # lets every rank report the real reason
                group.barrier()
            reference = furthest_rank([status.position for status in statuses]) or 0
            check_same_code(sources, reference, group.rank)
        check_agreement(statuses)
        self.replicas = Replicas(
            [status.platform for status in statuses if status.platform],
            have_drifted=any(status.may_have_drifted for status in statuses),
        )
        for status in statuses:
            self.requested_flags |= status.flags & ~(BUSY | VARIABLE_FLAGS)
            self.any_busy |= bool(status.flags & BUSY)
        initial, is_new = first_weights_of(prepared.adapter), prepared.run is None
        has_begun = any(status.position is not None for status in statuses)
        if initial.derived is not None and not has_begun and self._join.checkpoint is None:
            initial.derived.compare(lambda mine: gather_values(group, mine, int))
        expected = Expected(self._join.resume_step, self._join.generation)
        origin = self.execute(self._plan(self._saved(), expected))
        assert prepared.run is not None
        prepared.run.variables.peers_have_any = any(
            status.flags & VARIABLE_FLAGS for status in statuses
        )
        if initial.derived is not None and is_new:
            initial.derived.check()
        initial.close()
        prepared.landing.release()
        return origin

    def _model_sha256(self) -> bytes:
        prepared = self._prepared
        return model_sha256(prepared.run.state if prepared.run else prepared.fresh)

    def _position(self) -> Position | None:
        run = self._prepared.run
        return Position(run.state.step, run.evaluated == run.state.step) if run else None

    def _saved(self) -> Saved | None:
        join = self._join
        return Saved(join.steps_done, weights_only=join.weights_only) if join.checkpoint else None

    def _plan(self, saved: Saved | None, expected: Expected) -> RecoveryPlan:
        """Collect what each rank has in memory, and return the recovery plan."""
        memories = [status.memory() for status in self._statuses]
        return plan_recovery(memories, None, saved, expected=expected)

    def _from_peers(self, plan: FromPeers) -> str:
        self.is_source = plan.source == self._group.rank
        self._share(plan.source, plan.behind, self._oldest_step())
        self.handover = Handover({(COMMON, rank) for rank in plan.behind})
        return f"rank {plan.source}"

    def _from_checkpoint(self, plan: FromCheckpoint) -> str:
        checkpoint = self._join.checkpoint
        assert checkpoint is not None
        read = partial(self._load_checkpoint, checkpoint)
        supplied(read, self._prepared.plan, checkpoint, self._link, self._group.check)
        self.loaded_checkpoint = True
        return f"checkpoint of step {checkpoint.step}"

    def _from_scratch(self) -> str:
        origin = self._load_initial_weights()
        self._share(0, list(range(1, self._group.world_size)))
        return origin

    def _abandon(self, plan: Lost) -> NoReturn:
        if plan.needs_new_processes:
            self._prepared.needs_rebuild = self._prepared.run is not None
        with contextlib.suppress(CollectiveBroken):  # lets every rank report the real reason
            self._group.barrier()
        raise NoStateHolder(plan.reason)

    def _oldest_step(self) -> int:
        """Return the step of the rank that is furthest behind, or -1 if a rank has no state.

        Metric records since that step are sent with the state. A new rank gets all of them, because
        the ranks that reported them may have died before they were delivered.
        """
        return min(status.position.step if status.position else -1 for status in self._statuses)

    def _load_initial_weights(self) -> str:
        """Load ``init_from.file`` on rank 0 if it is set, and return the origin of the initial weights."""
        start = self._prepared.adapter.spec.init_from
        if start is None or start.file is None:
            return "scratch"
        if self._group.rank == 0:
            count = self._prepared.strategy.load_weights(self._prepared.fresh, start.file)
            say(f"begins with the {count} tensors of {start.file}")
        self.wait_for_slow_ranks()
        return "a file of weights"

    def _share(self, holder: int, behind: list[int], since_step: int = 0) -> None:
        """Send the state of rank ``holder`` to the ranks ``behind`` it, with the records since ``since_step``."""
        rank, strategy = self._group.rank, self._prepared.strategy
        if not behind:
            self._ensure_run()
            return
        peers = sorted(set(range(self._group.world_size)) - {holder, *behind})
        transfer = self._transfer(holder, behind, peers)
        if rank == holder:
            run = self._ensure_run()
            records = run.records_since(since_step)
            transfer.send(self._pack(run.blob(strategy), run.state.step, records))
        elif rank in behind:
            # Create the run only after the transfer, so that a failed one leaves the old state, or none.
            arrived = transfer.receive(partial(self._prepared.landing.offer, strategy.adapter))
            self._ensure_run().take(strategy, *arrived)
        else:
            transfer.attend(lambda: self._ensure_run().blob(strategy))

    def _transfer(self, holder: int, behind: list[int], peers: Sequence[int] = ()) -> Transfer:
        """Plan a transfer from ``holder``, with the help of the ``peers`` that are at the same step."""
        senders = []
        if behind:
            are_equal = self.replicas.round_alike and not self.replicas.have_drifted
            holders = [holder, *peers] if are_equal else [holder]
            senders = choose_senders(holders, behind[0], self._join.nodes)
        return Transfer(self._group, holder, behind, self._delivery, senders)

    def _pack(self, blob: StateBlob, step: int, records: Sequence[MetricRecord]) -> PackedState:
        device = self._delivery.device
        return pack(blob, step, records, device, striped=worth_striping(blob, device))

    def wait_for_slow_ranks(self) -> None:
        """Wait without a timeout for ranks that are still reading or initializing weights.

        The coordinator aborts a start that makes no progress.
        """
        self._group.wait_for_slowest()

    def _load_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Load the run from a checkpoint of this job, or of the job that ``init_from`` names."""
        store = self._prepared.stores.of(self._prepared.plan.store_for(checkpoint.store))
        strategy = self._prepared.strategy
        manifest, blob = read_checkpoint(store, checkpoint)
        if manifest.format == SHARDED_FORMAT:  # in other formats, such names belong to the user
            for name in [key for key in blob.tensors if key.startswith(STRATEGY_PREFIX)]:
                del blob.tensors[name]
        if self.is_own(checkpoint) and not self._join.weights_only:
            check_unchanged(blob.values, manifest.step)
            self._ensure_run().take(strategy, blob, manifest.step)
            return
        blob, fresh = self._adopted(blob), Run(self._prepared.fresh).blob(strategy)
        check_same_model(model_of(blob), model_of(fresh), checkpoint, self._suspects(manifest))
        if self._join.weights_only:
            caches = cache_paths(self._prepared.fresh.model)
            self._ensure_run().take(strategy, with_model(fresh, blob, caches), 0)
        elif (continuation := self._continuation(blob)) is not None:
            self._ensure_run().take(strategy, continuation.blob, manifest.step)
            continuation.apply(strategy, self._ensure_run())
        else:
            self._ensure_run().take(strategy, blob, manifest.step)
        self._adopt_run(manifest)

    def _continuation(self, saved: StateBlob) -> Continuation | None:
        """Plan how to apply this job's settings to another job's state, or return None to use it unchanged."""
        beginning = self._prepared.beginning
        return None if beginning is None else Continuation(beginning, saved, self._log_on_rank_zero)

    def _suspects(self, manifest: Manifest) -> str:
        """Describe the changed settings that may explain why a checkpoint's model does not match."""
        now = self._prepared.settings
        return "" if now is None else notices.suspects(settings_in(manifest.values), now)

    def _adopt_run(self, manifest: Manifest) -> None:
        """Adopt a run that was loaded from another job, and log how the two jobs' settings differ."""
        prepared, run = self._prepared, self._ensure_run()
        run.reset_for_new_job()
        before, now = settings_in(manifest.values), prepared.settings
        if before is not None and now is not None:
            restored = adapter_values(prepared.adapter, run.state) if now.values else {}
            changes = notices.of_fields(before, now, continues=not self._join.weights_only)
            for line in (*changes, *notices.of_kept_values(before, now, restored)):
                self._log_on_rank_zero(line)

    def _log_on_rank_zero(self, line: str) -> None:
        if self._group.rank == 0:
            say(line)

    def _adopted(self, blob: StateBlob) -> StateBlob:
        """Return another job's checkpoint data under the current tensor names, checking tied weights.

        Raises:
            DistroMLError: weights that this job ties differ in the checkpoint, and the job is strict.
        """
        blob = renamed(blob)
        tied = (
            saved_names(self._prepared.fresh.model)
            if arithmetic_flags.checks_tied_weights()
            else {}
        )
        for names in tied.values():
            saved = [(name, blob.tensors[name]) for name in names if name in blob.tensors]
            for (name, tensor), (other, other_tensor) in pairwise(saved):
                if tensor.shape == other_tensor.shape and not flat_bytes(tensor).equal(
                    flat_bytes(other_tensor)
                ):
                    guesses.unsure(
                        "tied weights",
                        f"init_from: {name} and {other} differ in the checkpoint, and are one tensor in this job's model.",
                        "It gets the values of only one of them.",
                        "To keep both, do not tie them in build_model.",
                    )
        return blob

    def is_own(self, checkpoint: Checkpoint) -> bool:
        """Return whether this job wrote ``checkpoint``."""
        return checkpoint.directory.startswith(f"{self._prepared.plan.job_id}/")

    def _ensure_run(self) -> Run:
        """Return this process's run, creating it from the initial state if there is none yet."""
        prepared = self._prepared
        if prepared.run is None:
            prepared.run = Run(prepared.fresh)
        return prepared.run
