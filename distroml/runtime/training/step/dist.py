"""``Dist``: what a training step sees of the other ranks.

A step is atomic. All that a rank must hear from the others (gradients, the mean loss, running
statistics, flags) is exchanged inside ``backward``, so a step that got as far as the optimizer
needs nobody any more, and one that did not leaves the parameters as they were; ``roll_back`` puts
the rest back.

A rank may have several parts of a batch to compute: several logical shards (fewer ranks than the job asked for), or one in
``accumulate`` parts. ``train_step`` runs once for each: all but the last end at ``backward``, by ``ShardDone``, and the last
one continues with the gradients of all.

On an accelerator the host queues all parts without looking at their losses, and then reads all that their notes need at once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import compress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.exchanges import Exchanges
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.sync import GradientSync
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules.precision import LossScale, at_full_precision
from distroml.runtime.training.state.seeding import seed_all
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step import checks
from distroml.runtime.training.step.backward.accumulation import KeptGradients
from distroml.runtime.training.step.backward.scaled_loss import Scaling, remember_scaling, unscaled
from distroml.runtime.training.step.metrics import as_metrics
from distroml.runtime.training.step.notes import BUSY as BUSY
from distroml.runtime.training.step.notes import Pace, ShardNote, StepTotals
from distroml.runtime.training.step.open_step import CALLED, SKIPPED, NoteRows, OpenStep
from distroml.runtime.training.step.optimizer_watch import OptimizerWatch
from distroml.runtime.training.step.rules import GradientExchange, StepRules
from distroml.runtime.training.step.running_stats import Peers, RunningStatistics
from distroml.runtime.training.step.stop_request import EARLY_STOP, StepWithdrawn
from distroml.runtime.training.step.undo.step_start import StepStart
from distroml.runtime.training.step.weighting.choice import Weighting
from distroml.runtime.training.step.weighting.evidence import Evidence
from distroml.runtime.training.step.weighting.queued import QueuedShare, queue_share, zeroed_if
from distroml.runtime.training.step.weighting.shares import OF_A_SUM, by_samples
from distroml.runtime.training.step.weighting.units import has_parts, weighted
from distroml.runtime.training.step.weighting.weights import Weights, announce
from distroml.spec import JobSpec

if TYPE_CHECKING:
    from distroml.runtime.control.worker_side.barriers import WorkerBarriers
    from distroml.runtime.training.batches.indexed import LocalBatch
    from distroml.runtime.training.communication.backends.pending import Pending
    from distroml.runtime.training.health.way_back import WayBack

STOP, MOVE, VACATE = 1, 2, 4
"""Flags that reach all ranks with the next step: end after it; leave this generation after it; end after it with a
checkpoint in any case, since the run resumes elsewhere."""


class ShardDone(BaseException):
    """Raised to leave ``train_step`` once a part that is not the rank's last one has its gradient."""


class Dist(Exchanges):
    """This rank's place in the world and in the current step.

    Attributes that a train step may read: ``rank``, ``world_size``, ``local_rank`` (among the ranks of its node), ``shard`` (the logical shard that it computes now),
    ``device`` (where model and batches are), ``step`` (steps completed before this one), ``epoch``, ``samples`` (of this call of ``train_step``; 0 for a stand-in batch
    that must not count), and ``batch_samples`` (of the global batch).

    Ranks exchange what they like in ``set_up`` and ``evaluate``. ``train_step`` may do so before ``backward``, on ranks that
    have one logical shard, and not after it: a rank that is lost then would leave states between two steps.
    """

    _trained: TrainedParameters
    _statistics: RunningStatistics
    _notes: NoteRows
    _watch: OptimizerWatch
    _gradients: KeptGradients
    _rules: StepRules
    _has_parts: bool
    _is_attached = False
    """Whether there is a model to train, to which the fields above belong."""
    rounds_alike = True
    """False: the ranks' weights, and what follows from them, differ by rounding; ``recovery.drift.alignment`` compares them instead."""
    _may_repeat = True
    """Whether the next step is the generation's first, which the one before may have cut short."""

    def __init__(
        self,
        group: RankGroup,
        logical_shards: int | None = None,
        *,
        owners: tuple[int, ...] = (),
        meetings: WorkerBarriers | None = None,
        local_rank: int = 0,
        device: torch.device = CPU,
    ) -> None:
        count = logical_shards or group.world_size
        shards = LogicalShards(count, group.rank, group.world_size, owners)
        super().__init__(group, shards, meetings, device)
        self.local_rank = local_rank
        self.shard = self.shards.mine[0]
        self.step = 0
        self.epoch = 0
        self.samples = 0
        self.batch_samples = 0
        self.waited_s = 0.0
        """For how long this rank waited for others in the step before."""
        self.pace = Pace()
        """What this rank's notes tell the others of its last step."""
        self.busy = False
        """Whether this rank still wrote an earlier shard in the step before."""
        self.least_samples = 1
        """The fewest samples that the model needs at a time."""
        self._update_seed: int | None = None
        """The job's seed, if user code may draw random numbers after ``backward``."""
        self._may_shrink = False
        """Whether this job's ranks may become fewer than its logical shards."""
        self._sync: GradientExchange | None = None
        self._scale: LossScale | None = None
        self._versions: list[int] = []
        """How often each trained parameter had been changed in place when its gradient was there."""
        self._current: OpenStep | None = None
        self._waited_before_s = 0.0
        self.count_units: list[tuple[float, ...]] = []
        """The run's weightings (``weighting.choice``), which a complete step changes in place."""
        self._weights = Weights(group, shards)
        self.counted = 0.0
        """What the loss of the last ``backward`` was a mean over."""
        self._readback = Readback(device, group.wait_for)
        self._sent_notes: Pending | None = None
        self.before_update: Callable[[StepTotals], None] = lambda totals: None
        """Called at the end of each ``backward`` that has the gradients of all ranks. It may withdraw the step."""
        self.on_shard: Callable[[], None] = lambda: None
        """Called as each logical shard begins."""
        self.on_further_shard: Callable[[], None] = lambda: None
        """Called before each logical shard of this rank but the first."""
        self.balance = 0
        """Travels with the next step's notes; see ``holders.exchange.Holders.balance``."""
        self.on_backward: Callable[[], None] = lambda: None
        """Called before each backward pass, when it is known which parameters are ``trained`` in it."""
        self.on_drop: Callable[[], None] = lambda: None
        """Called after each pass that does not count."""
        self.way_back: WayBack | None = None
        """What else to undo if the next step is withdrawn."""
        self.has_undo = False
        """Whether the present step can be undone after parameters have moved."""
        self.has_stepped = False
        self.scaling = Scaling()

    def attach(
        self,
        state: TrainState,
        spec: JobSpec,
        *,
        least_samples: int = 1,
        also: Mapping[str, nn.Module] | None = None,
        optimizers: Sequence[Optimizer] = (),
        line: Line | None = None,
        strategy: StepRules | None = None,
    ) -> None:
        """Train ``state`` from now on; to be called before the first step.

        Args:
            least_samples: what the model needs at a time; the same for the whole run.
            also: further modules that the job trains, by name.
            optimizers: those that it uses beside the state's.
            line: exchanges gradients; None: the group does.
            strategy: None: each rank holds everything.
        """
        knobs = spec.hyperparameters
        remember_scaling()
        if self.shards.count > 1:
            checks.warn_of_sync_batch_norm(state.model)
        self.least_samples = least_samples
        self._has_parts = has_parts(spec, self.shards)
        self._update_seed = spec.seed if spec.entrypoint else None
        self._may_shrink = spec.resources.fewest < spec.resources.workers
        self._trained = TrainedParameters({"": state.model, **(also or {})})
        self._known = self._trained.modules
        peers = Peers(self._group, self.shards, self._collectives.total)
        self._statistics = RunningStatistics(
            self._trained.modules, places_of(state.model), self._readback, peers
        )
        self._notes = NoteRows(self.shards, self._statistics)
        self._rules = strategy or StepRules(spec)
        self._watch = OptimizerWatch(knobs.clip_norm, self.device.type, self._rules.clip)
        self._gradients = KeptGradients(
            state, self._trained, optimizers, self._watch, shared=self.shards.count > 1
        )
        self._sync = self._rules.exchange(self._trained, self._group, self.shards, line)
        if isinstance(self._sync, GradientSync):
            self._sync.share_wait(self._readback, lambda: self._send_notes().wait())
        self._is_attached = True

    def close(self) -> None:
        """Let go of the model."""
        if not self._is_attached:
            return
        self._is_attached = False
        self._current = None  # a broken step refers to the loop: a cycle that has all buckets
        self.before_update = lambda totals: None  # the checks refer to this object
        self.on_drop, self.way_back = lambda: None, None
        self.on_further_shard = lambda: None
        self._readback.discard()
        self._watch.close()
        self._gradients.close()
        if self._sync is not None:
            self._sync.close()
            self._sync = None  # an adapter may keep this object, but not its buckets
            # They lie in buckets, which the next generation has no use for.
            for parameter in self._trained.all:
                parameter.grad = None

    # --- for adapters ------------------------------------------------------------------------------------------

    def backward(
        self, loss: Tensor, *, count: Tensor | float | None = None, **metrics: Tensor | float
    ) -> None:
        """Backward pass of ``loss``, a mean over this call's samples or targets, for the mean over the global batch.

        After it, each rank holds the same gradients, and draws the same random numbers. As with ``loss.backward()``,
        gradients are added to those that are there and that no optimizer has used yet, of this step or of earlier ones.

        Args:
            count: what ``loss`` is the mean over, such as the tokens that are no padding; a part with 0 adds nothing. None: the
                adapter's ``loss_count``, or else what the loss was divided by. It is reported as a metric too, and is only that
                if the loss plainly is a mean over something else.
            metrics: further means over the samples, the same names on each rank; they become means over the global batch.

        Raises:
            CollectiveBroken: another rank is gone.
            StepWithdrawn: the run was over before this step.
            DistroMLError: it is called more than once in a step where that is not supported, or a strict job needs ``count``.
        """
        checks.check_loss(loss)
        step = self._step()
        step.calls += 1
        step.flags |= CALLED
        if step.calls > 1 and not self._has_one_part:
            raise checks.needs_one_part("calls dist.backward several times")
        if step.calls > 1:
            shard = step.shards[step.place]
            step.notes[step.place] = ShardNote(shard.ids_digest, shard.data_wait_s)
        parameters = self._trained.all
        self._follow_the_model()
        if self.has_moved or parameters is not self._trained.all:
            if not self._has_one_part:
                self._allow_changes_in_each_part()
            step.has_mixed = True
            # A forward pass may have done it, by the samples of this rank.
            if self.rounds_alike and not self._watch.used:
                step.notes[step.place].parameters = self._trained.fingerprint()
        if count is not None and not arithmetic_flags.weights_loss_by_count():
            metrics["count"] = count
        weighting = self._weights.of_call(step.calls - 1)
        count_of_loss = weighting.count_for(count, step.count, self.samples)
        share = queue_share(loss, count_of_loss, self.samples, step.batch, self._readback)
        share = self._take_note(unscaled(loss), metrics, share)
        if step.place == 0 and not step.adding:
            step.kept = self._gradients.set_aside()
        self.scaling.note(loss)
        self.on_backward()
        self._rules.before_backward(step.state, loss)
        with at_full_precision(self.device.type):
            rows = self._exchange(loss, step, share)
        if not step.last:
            raise ShardDone
        totals = self._normalize(self._read_notes(rows))
        if self._scale is not None:
            self._rules.scale_down(self._trained.all, self._scale)
        self._gradients.add(step.kept)
        self._conclude(totals)
        if self._update_seed is not None:
            # Noise on gradients or weights must be the same on all ranks.
            seed_all(self._update_seed, "update", self.step, step.calls)

    def clip(self, norm: float) -> Tensor:
        """Scale all gradients so that their total norm is at most ``norm``. Returns the norm before
        clipping.

        To be called between ``backward`` and the optimizer's step. ``hyperparameters.clip_norm`` clips without
        a call, separately for each optimizer.
        """
        return self._rules.clip(self._trained.all, norm)

    # --- for the step loop -------------------------------------------------------------------------------------

    def begin_step(
        self,
        state: TrainState,
        shards: Sequence[LocalBatch],
        flags: int,
        ready: Callable[[], int | None] = lambda: 0,
    ) -> StepStart:
        """Begin a step with these logical shards for this rank, and return what it starts from.

        Args:
            flags: this rank's requests; one rank's request is enough.
            ready: the newest request for a checkpoint that this rank could handle after the step,
                None while it still writes an earlier shard; all ranks must be ready. Evaluated at
                the last moment at which it can still be exchanged.
        """
        self.step, self._scale = state.step, state.loss_scale
        self._readback.discard()
        self._follow_the_model()
        if self._trained.modules is not self._known:
            self._known = self._trained.modules
            checks.warn_of_additions(state)
        start = StepStart(state, self._trained.modules.values(), may_repeat=self._may_repeat)
        self._may_repeat = False
        if not self.rounds_alike:
            start.options_digest = 0
        notes = [ShardNote(one.ids_digest, one.data_wait_s) for one in shards]
        notes[0].balance = self.balance
        self._current = OpenStep(state, self.step, shards, flags, ready, start, notes)
        self._gradients.put_back(state)
        self._versions = self._trained.versions()
        self._statistics.remember()
        self._watch.begin()
        self._weights.begin_step(self.count_units)
        self._rules.begin_step()
        if self._sync is not None:
            self._sync.in_step = True
        return start

    def begin_part(
        self, state: TrainState, place: int, samples: int, part: int = 0, parts: int = 1
    ) -> None:
        """``train_step`` is about to run for one of the ``parts`` of the shard at ``place``, with so many ``samples``.

        Each shard starts from what the step started from; its parts follow one another.
        """
        step = self._step()
        shard = step.shards[place]
        if part == 0 and place > 0:
            self._undo_forward(state)
            self.on_further_shard()
        elif part > 0:
            self._begin_again(state)
        self._statistics.begin_part(samples, adding=part > 0)
        step.place, step.adding, step.calls = place, part > 0, 0
        step.is_one = len(step.shards) * parts == 1
        step.last = place == len(step.shards) - 1 and part == parts - 1
        self.shard = self.shards.mine[place] if shard.shard is None else shard.shard
        self.epoch, self.samples, self.batch_samples = shard.epoch, samples, shard.batch_samples
        if part == 0:
            self.on_shard()

    def observing_tables(self) -> AbstractContextManager[object]:
        """Return the context for ``train_step`` that notes which rows of large tables it writes."""
        return self._statistics.observing()

    def describe_part(self, batch: Any, count: object) -> None:
        """The present part's batch, and what the adapter's ``loss_count`` returns for it."""
        step = self._step()
        step.batch, step.count = batch, count

    def end_part(self, loss: Tensor | float | None) -> None:
        """``train_step`` has returned; ``loss`` is used if it did not call ``backward``.

        Raises:
            CollectiveBroken: another rank is gone. DistroMLError: it called ``backward`` for another part of the batch.
        """
        step = self._step()
        if step.calls > 0:
            return
        step.flags |= SKIPPED
        share = QueuedShare.of(by_samples(self.samples))
        self._take_note(0.0 if loss is None else loss, {}, share)
        # Do the same exchange as ranks that called backward, or the collectives would be
        # mismatched.
        kept = self._gradients.set_aside()
        rows = self._exchange(None, step, share)
        for parameter in self._trained.all:
            parameter.grad = kept.get(parameter)
        if step.last:
            self._conclude(self._read_notes(rows))

    @property
    def trained(self) -> Sequence[nn.Parameter]:
        """The parameters that get gradients now."""
        self._follow_the_model()
        return list(self._trained.names)

    @property
    def trained_names(self) -> Mapping[nn.Parameter, str]:
        """The parameters that get gradients in the present backward pass."""
        return self._trained.names

    @property
    def restored_values(self) -> set[tuple[int, str]]:
        """The merged buffers and attributes that ``roll_back`` would put back now, by their owner's id and their name."""
        return self._statistics.restorable

    @property
    def units_of_pass(self) -> Sequence[tuple[float, ...]]:
        """The ``count_units`` with which the last pass over a step has weighted its parts."""
        return self._weights.of_this_step()

    @property
    def _in_step(self) -> bool:
        return self._current is not None

    @property
    def is_concluded(self) -> bool:
        return self._current is not None and self._current.totals is not None

    @property
    def has_gradients(self) -> bool:
        """Whether ``train_step`` has called ``backward`` for the present part."""
        return self._step().calls > 0

    @property
    def has_mixed(self) -> bool:
        """Whether the present step exchanged gradients after parameters had changed: its beginning is kept then."""
        return self._current is not None and self._current.has_mixed

    @property
    def has_moved(self) -> bool:
        """Whether parameters have changed since the present step began or had its gradients, by an optimizer or by hand."""
        return bool(self._watch.used) or self._versions != self._trained.versions()

    @property
    def is_halfway(self) -> bool:
        """Whether the state is between two steps, so that ``roll_back`` alone cannot restore the
        parameters."""
        step = self._step()
        return step.has_mixed or self.has_moved

    @property
    def can_go_back(self) -> bool:
        return self.has_undo or not self.is_halfway

    @property
    def calls(self) -> int:
        """The number of the present backward pass in its step, from 1."""
        return max(1, self._step().calls)

    def end_step(self, state: TrainState) -> StepTotals:
        """The step's totals, after its last part."""
        step = self._step()
        if step.totals is None:
            raise RuntimeError("the step's last shard has not ended")
        self._current, self.way_back, self.has_stepped = None, None, True
        if self._sync is not None:
            self._sync.in_step = False
        state.exchanges_after_moving |= step.has_mixed
        self._watch.end()
        self.count_units[:] = self._weights.of_next_step()
        self._rules.end_step()
        self._gradients.check_optimizers()
        state.gradients = self._gradients.for_next_step(state, self._versions)
        return step.totals

    def roll_back(self, state: TrainState) -> None:
        """Undo what a step changed that ended before the optimizer ran."""
        if self._current is not None:
            self._readback.discard()
            self._undo_forward(state)
            self._gradients.put_back(state)

    def drop_step(self) -> None:
        """After ``roll_back``, on all ranks: the pass does not count."""
        self._current, self._may_repeat = None, True
        if self._sync is not None:
            self._sync.in_step = False
        self._watch.end()
        self.on_drop()

    def _undo_forward(self, state: TrainState) -> None:
        self._statistics.restore()
        self._step().start.schedulers.restore()
        self._begin_again(state)

    def _begin_again(self, state: TrainState) -> None:
        self._step().start.put_back(state)
        self._scale = state.loss_scale

    # --- gradients ---------------------------------------------------------------------------------------------

    def _exchange(self, loss: Tensor | None, step: OpenStep, share: QueuedShare) -> Tensor | None:
        """Run backward. After the rank's last part, also exchange, and return the notes of all
        shards."""
        if loss is not None and self._scale is not None:
            loss = loss.float() * self._scale.scale
        call = max(0, step.calls - 1)
        if isinstance(share.is_void, Tensor) and self._sync is None and self._scale is not None:
            return self._backward_unless_void(loss, share)
        if isinstance(share.is_void, Tensor) and not self._has_parts:
            self._read_back()  # as in a plain loop, such a batch then has no gradients at all
            share = QueuedShare.of(share.read())
        if self._sync is None:
            return self._backward_alone(None if self.samples and share.is_void else loss)
        riding = step.last and self._sync.carries_notes
        self._sent_notes = None
        if riding:
            self._read_back()
        elif step.last and not self._readback.defers:
            self._send_notes()
        with self._without_void(share, step):
            rows = self._sync.backward(
                None if loss is None else self._weighted(loss, share, call),
                step.place,
                silent=loss is None or share.is_void is True,
                adding=step.adding,
                last=step.last,
                notes=self._notes.packed if riding else None,
            )
        if riding or not step.last:
            return rows
        return self._notes.by_shard((self._sent_notes or self._send_notes()).wait())

    def _backward_alone(self, loss: Tensor | None) -> Tensor:
        if loss is not None:
            loss.backward()
        if self._scale is not None and self._readback.defers:
            self._rules.measure(self._trained.all, self._readback)
        if self._rules.probe.is_on:
            self._rules.probe.look_alone(self._trained.all, self._readback)
        self._read_back()
        packed, alone = self._notes.packed, self.shards.count == 1
        return packed if alone else self._notes.by_shard(self._group.all_gather(packed))

    def _backward_unless_void(self, loss: Tensor | None, share: QueuedShare) -> Tensor:
        """Without a wait before it: under a loss scale any backward pass may give NaN, and be dropped afterwards."""
        rows = self._backward_alone(loss)
        if share.read().is_void:
            self._rules.probe.begin()
            for parameter in self._trained.all:
                parameter.grad = None
        return rows

    def _weighted(self, loss: Tensor, share: QueuedShare, call: int) -> Tensor:
        if not self._has_parts:
            return loss * (self.samples / self.batch_samples)
        return weighted(loss, share.counted, self._weights.of_call(call).unit, self.batch_samples)

    def _without_void(self, share: QueuedShare, step: OpenStep) -> AbstractContextManager[None]:
        if not isinstance(share.is_void, Tensor):
            return nullcontext()
        return zeroed_if(share.is_void, self._trained.all, adding=step.adding)

    def _agree_on_weighting(self, share: QueuedShare) -> None:
        if self.before_exchange is not None:
            self.before_exchange()
        if isinstance(share.counted, Tensor):
            self._read_back()
        self._weights.agree(share.read())

    def _normalize(self, totals: StepTotals) -> StepTotals:
        """Make the summed gradients and the loss means over the whole batch, now that all counts are known."""
        call, batch = self.calls - 1, totals.evidence
        verdict, counted = self._weights.conclude(call, batch)
        excess = 1.0
        if self._has_parts:
            excess = self._weights.of_call(call).unit.excess(counted, totals.samples)
            announce(verdict, batch, is_logged=self.rank == 0)
            if self.rank == 0 and self._step().share.remark == OF_A_SUM:
                guesses.decided("a summed loss", OF_A_SUM)
        self._rules.normalize(self._trained.all, excess)
        if not verdict.is_by_samples:
            return totals
        self.counted = float(self.samples)
        loss = totals.loss * (totals.counted / (counted or 1.0))
        part = batch.part._replace(remark=verdict.name)  # for judge_together
        return replace(totals, loss=loss, counted=totals.samples, part=part)

    def _may_exchange(self, call: str) -> None:
        super()._may_exchange(call)
        if self._current is not None:
            self._current.has_exchanged = True

    def _follow_the_model(self) -> None:
        """Take note of changes that the user's code has made to the model."""
        self._trained.refresh()
        self._statistics.follow(self._trained.modules)
        if self._sync is not None:
            self._sync.follow_the_model()

    @property
    def _has_one_part(self) -> bool:
        """Whether ``train_step`` runs once per step on each rank, for as long as the job lasts."""
        return self._step().is_one and self.shards.most == 1 and not self._may_shrink

    @property
    def _is_replicated(self) -> bool:
        return self._rules.spec.distributed.kind == "data_parallel"

    def _allow_changes_in_each_part(self) -> None:
        # A replay computes all shards in one process, where the job had one for each.
        is_as_in_job = self.shards.most == 1 or self._may_shrink
        if self._watch.used or not (self._is_replicated and is_as_in_job):
            raise checks.needs_one_part("changes parameters before dist.backward")
        checks.warn_of_changes_in_each_part()

    def _copy_changed_parameters(self) -> None:
        """Give all ranks the first shard's values of the parameters that any of them has changed in this step."""
        changed = torch.tensor(self._trained.changed_since(self._versions))
        anywhere = self._group.all_gather(changed).any(0).tolist()
        for parameter in compress(self._trained.all, anywhere):
            values = parameter.detach().cpu().contiguous()
            self._group.broadcast(values.view(-1).view(torch.uint8), self.shards.owner_of(0))
            parameter.detach().copy_(values)

    # --- notes -------------------------------------------------------------------------------------------------

    def _step(self) -> OpenStep:
        if self._current is None:
            raise RuntimeError("no step is in progress")
        return self._current

    def _take_note(
        self, loss: Tensor | float, metrics: Mapping[str, Any], share: QueuedShare
    ) -> QueuedShare:
        """Weight the present part, and add it to its shard's note as soon as the host has its numbers."""
        step, readback, call = self._step(), self._readback, self.calls - 1
        place, last, has_exchanged = step.place, step.last, step.has_exchanged
        if self._weights.is_new(call):
            self._agree_on_weighting(share)
        # A whole batch needs no weight, but a metric of 0 must not pass for an empty loss.
        is_compared = self._has_parts or share.is_keyword
        weighting = self._weights.of_call(call) if is_compared else Weighting()
        loss = readback.request_numbers({"loss": loss})["loss"]
        metrics = readback.request_numbers(metrics)
        self._statistics.end_part()
        statistics = self._statistics.request()

        def write() -> None:
            numbers = float(loss), as_metrics(metrics, "dist.backward")
            known = share.read()
            weight = weighting.weight_of(known, has_exchanged=has_exchanged)
            part = Evidence.of(known, weight, has_exchanged=has_exchanged)
            step.count_part(place, *numbers, part, last=last)
            self.counted, self.busy = weight, bool(step.flags & BUSY)
            self._notes.write(step, place, statistics, self.waited_s, self.pace)

        readback.then(write)
        return share.under(weighting, has_exchanged=has_exchanged)

    def _read_back(self) -> None:
        """Complete the notes of all parts so far."""
        self._readback.wait(self._group.check)

    def _send_notes(self) -> Pending:
        self._read_back()
        self._sent_notes = self._group.all_gather_async(self._notes.packed)
        return self._sent_notes

    def _read_notes(self, rows: Tensor | None) -> StepTotals:
        """Compute the step's totals and the model's running statistics from the notes of all shards."""
        step = self._step()
        assert rows is not None  # the rank's last part provides them
        self._group.check()
        totals = self._notes.read(step, rows)
        checks.check_ranks_agree(totals)
        if not totals.agree:
            checks.check_differing_parameters(can_copy=self._is_replicated)
            step.has_mixed = True
            self._copy_changed_parameters()
        return totals

    def _conclude(self, totals: StepTotals) -> None:
        step = self._step()
        step.totals = replace(totals.after(step.totals), flags=totals.flags & ~(CALLED | SKIPPED))
        self._versions = self._trained.versions()
        waited_s = self._sync.waited_s if self._sync else 0.0
        self.waited_s, self._waited_before_s = waited_s - self._waited_before_s, waited_s
        if totals.flags & EARLY_STOP and step.calls > 0:
            raise StepWithdrawn
        self._rules.settle()
        if not self._rules.probe.all_are_finite:
            step.totals = replace(step.totals, has_finite_gradients=False)
        self.before_update(step.totals)
        self._rules.commit(step.state)
