"""The arithmetic of ``dist.backward``: weighting the parts of a batch, and summing their gradients over all ranks.

On an accelerator the host queues all parts without looking at their losses, and then reads all numbers in one wait.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.metrics import as_metrics
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.modules.precision import LossScale, at_full_precision
from distroml.runtime.training.step import checks
from distroml.runtime.training.step.backward.scaled_loss import unscaled
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.notes import (
    BUSY,
    CALLED,
    SKIPPED,
    RankFacts,
    ShardNote,
    StepTotals,
)
from distroml.runtime.training.step.weighting.choice import Weighting
from distroml.runtime.training.step.weighting.evidence import Evidence
from distroml.runtime.training.step.weighting.queued import QueuedShare, queue_share, zeroed_if
from distroml.runtime.training.step.weighting.shares import OF_A_SUM, by_samples
from distroml.runtime.training.step.weighting.units import weighted
from distroml.runtime.training.step.weighting.weights import announce


@dataclass(frozen=True)
class StepRequests:
    """A rank's requests to stop or save after a step, which are sent to all ranks with the gradients."""

    flags: int = 0
    """Flags such as ``STOP``. One rank's flag is enough."""
    ready_to_save: Callable[[], int | None] = lambda: 0
    """Returns the newest checkpoint request that the rank could serve, or None while it still writes an earlier shard.

    All ranks must be ready. It is called at the last moment at which its result can still be sent.
    """


@dataclass
class BatchPart:
    """A micro-batch: the samples that one call of ``train_step`` receives."""

    batch: Any
    samples: int
    shard_index: int
    """The position of the part's logical shard among those of this rank."""
    number: int
    """The position of the part within its logical shard."""
    is_last: bool
    """Whether this is the rank's last part of the step."""
    declared_count: object = None
    """The result of the adapter's ``loss_count`` for this part."""
    backward_calls: int = 0

    @property
    def is_first(self) -> bool:
        return self.shard_index == self.number == 0

    @property
    def call_index(self) -> int:
        """The number of the current call of ``dist.backward``, from 0."""
        return max(0, self.backward_calls - 1)


class BackwardPasses:
    """The backward passes of one attempt at a step, and the losses, counts and flags ("notes") that they exchange."""

    def __init__(
        self,
        context: StepContext,
        batches: Sequence[LocalBatch],
        requests: StepRequests,
        options_digest: int,
    ) -> None:
        self._context, self._dist, self._requests = context, context.dist, requests
        self._facts = RankFacts(
            context.dist.step, requests.flags, options_digest if context.rounds_alike else 0
        )
        self.notes = [ShardNote(batch.ids_digest, batch.data_wait_s) for batch in batches]
        self.versions = context.trained.versions()
        """Torch's version counter of each trained parameter, at the start or after the last exchange."""
        self.exchanged_after_change = False
        """Whether gradients were exchanged after parameters had changed, as in adversarial training."""
        self.used_collective = False
        """Whether ``train_step`` has used a collective of its own."""
        self.counted = 0.0
        """The number of samples or targets over which this rank's latest loss is averaged."""
        self._is_summed_loss = False
        self._earlier_gradients: dict[nn.Parameter, Tensor] = {}

    @property
    def is_busy(self) -> bool:
        """Whether this rank has reported that it is still writing an earlier checkpoint."""
        return bool(self._facts.flags & BUSY)

    @property
    def parameters_changed(self) -> bool:
        """Whether an optimizer has run, or parameters have changed since the last exchange."""
        return (
            bool(self._context.optimizers.used) or self.versions != self._context.trained.versions()
        )

    def begin(
        self, part: BatchPart, loss: Tensor, count: Any, metrics: dict[str, Any]
    ) -> QueuedShare:
        """Check and record a call of ``dist.backward``, and return the weight of its loss."""
        context = self._context
        checks.check_loss(loss)
        part.backward_calls += 1
        self._facts.flags |= CALLED
        if part.backward_calls > 1:
            if not self._is_always_whole(part):
                raise checks.needs_one_part("calls dist.backward several times")
            note = self.notes[part.shard_index]
            self.notes[part.shard_index] = ShardNote(note.ids, note.data_wait_s, pace=note.pace)
        self._note_changed_parameters(part)
        if count is not None and not arithmetic_flags.weights_loss_by_count():
            metrics["count"] = count
        weighting = context.weightings.of_call(part.call_index)
        count = weighting.count_for(count, part.declared_count, part.samples)
        share = queue_share(loss, count, part.samples, part.batch, context.readback)
        share = self._add_to_note(part, unscaled(loss), metrics, share)
        if part.is_first:
            self._earlier_gradients = context.gradients.set_aside()
        context.scaling.note(loss)
        return share

    def run(
        self, part: BatchPart, loss: Tensor, share: QueuedShare, scale: LossScale | None
    ) -> StepTotals | None:
        """Run a part's backward pass.

        After the rank's last part the parameters have the mean gradients of the global batch, and the step's totals are
        returned. Earlier parts return None.
        """
        context = self._context
        with at_full_precision(self._dist.device.type):
            scaled = loss if scale is None else loss.float() * scale.scale
            rows = self._sum_gradients(part, scaled, share, scale)
        if not part.is_last:
            return None
        totals = self._normalize(part, self._combine_notes(rows))
        if scale is not None:
            context.rules.scale_down(context.trained.all, scale)
        context.gradients.add(self._earlier_gradients)
        self.versions = context.trained.versions()
        return totals

    def skip(
        self, part: BatchPart, loss: Tensor | float | None, scale: LossScale | None
    ) -> StepTotals | None:
        """Take part in the collectives of ``run`` for a part whose ``train_step`` did not call ``dist.backward``."""
        context = self._context
        self._facts.flags |= SKIPPED
        share = QueuedShare.of(by_samples(part.samples))
        self._add_to_note(part, 0.0 if loss is None else loss, {}, share)
        gradients = context.gradients.set_aside()
        rows = self._sum_gradients(part, None, share, scale)
        for parameter in context.trained.all:
            parameter.grad = gradients.get(parameter)
        if not part.is_last:
            return None
        totals = self._combine_notes(rows)
        self.versions = context.trained.versions()
        return totals

    # --- gradients ---------------------------------------------------------------------------------------------

    def _sum_gradients(
        self, part: BatchPart, loss: Tensor | None, share: QueuedShare, scale: LossScale | None
    ) -> Tensor | None:
        """Add a micro-batch's gradients to the sum. The rank's last one exchanges it, and returns all shards' packed
        notes.
        """
        context, sync, notes = self._context, self._context.sync, self._context.notes
        if isinstance(share.is_void, Tensor) and sync is None and scale is not None:
            return self._backward_unless_void(loss, share, scale)
        if isinstance(share.is_void, Tensor) and not context.has_parts:
            notes.wait_for_device()  # as in a plain loop, a batch without targets has no gradients at all
            share = QueuedShare.of(share.read())
        if sync is None:
            return self._backward_alone(None if part.samples and share.is_void else loss, scale)

        sync_sends_notes, adding = part.is_last and sync.carries_notes, part.number > 0
        notes.reset()
        if sync_sends_notes:
            notes.wait_for_device()
        elif part.is_last and not context.readback.defers:
            notes.send()
        with (
            zeroed_if(share.is_void, context.trained.all, adding=adding)
            if isinstance(share.is_void, Tensor)
            else nullcontext()
        ):
            rows = sync.backward(
                None if loss is None else self._weighted(part, loss, share),
                part.shard_index,
                silent=loss is None or share.is_void is True,
                adding=adding,
                last=part.is_last,
                notes=notes.packed if sync_sends_notes else None,
            )
        return rows if sync_sends_notes or not part.is_last else notes.receive()

    def _backward_alone(self, loss: Tensor | None, scale: LossScale | None) -> Tensor:
        """Run a backward pass whose gradients are not exchanged, and return all shards' notes."""
        context = self._context
        if loss is not None:
            loss.backward()
        if scale is not None and context.readback.defers:
            context.rules.measure(context.trained.all, context.readback)
        if context.rules.probe.is_on:
            context.rules.probe.look_alone(context.trained.all, context.readback)
        return context.notes.gather()

    def _backward_unless_void(
        self, loss: Tensor | None, share: QueuedShare, scale: LossScale
    ) -> Tensor:
        """Run the backward pass at once, and drop its gradients if the batch turns out to have no targets.

        That saves a wait for the device. It is safe under a loss scale, where any backward pass may produce NaN.
        """
        rows = self._backward_alone(loss, scale)
        if share.read().is_void:
            self._context.rules.probe.begin()
            for parameter in self._context.trained.all:
                parameter.grad = None
        return rows

    def _weighted(self, part: BatchPart, loss: Tensor, share: QueuedShare) -> Tensor:
        if not self._context.has_parts:
            return loss * (part.samples / self._dist.batch_samples)
        unit = self._context.weightings.of_call(part.call_index).unit
        return weighted(loss, share.counted, unit, self._dist.batch_samples)

    def _normalize(self, part: BatchPart, totals: StepTotals) -> StepTotals:
        """Turn the summed gradients and the loss into means over the whole batch, now that all counts are known."""
        context, call, batch = self._context, part.call_index, totals.evidence
        verdict, counted = context.weightings.conclude(call, batch)
        excess = 1.0
        if context.has_parts:
            excess = context.weightings.of_call(call).unit.excess(counted, totals.samples)
            announce(verdict, batch, is_logged=self._dist.rank == 0)
            if self._dist.rank == 0 and self._is_summed_loss:
                guesses.decided("a summed loss", OF_A_SUM)
        context.rules.normalize(context.trained.all, excess)
        if not verdict.is_by_samples:
            return totals
        self.counted = float(part.samples)
        loss = totals.loss * (totals.counted / (counted or 1.0))
        share = batch.part._replace(remark=verdict.name)  # for judge_together
        return replace(totals, loss=loss, counted=totals.samples, part=share)

    # --- notes -------------------------------------------------------------------------------------------------

    def _add_to_note(
        self, part: BatchPart, loss: Tensor | float, metrics: Mapping[str, Any], share: QueuedShare
    ) -> QueuedShare:
        """Weight a micro-batch, and add its loss and metrics to its ``ShardNote`` once they have reached the host."""
        context, has_exchanged = self._context, self.used_collective
        if context.weightings.is_new(part.call_index):
            self._agree_on_weighting(share)
        # An unsplit batch needs no weight, but a ``count=0`` that is really a metric must not make the loss count as
        # empty.
        is_compared = context.has_parts or share.is_keyword
        weighting = context.weightings.of_call(part.call_index) if is_compared else Weighting()
        loss = context.readback.request_numbers({"loss": loss})["loss"]
        metrics = context.readback.request_numbers(metrics)
        context.statistics.end_part()
        statistics = context.statistics.request()

        def on_host() -> None:
            numbers, known = (float(loss), as_metrics(metrics, "dist.backward")), share.read()
            self.counted = weighting.weight_of(known, has_exchanged=has_exchanged)
            evidence = Evidence.of(known, self.counted, has_exchanged=has_exchanged)
            self._is_summed_loss = evidence.part.remark == OF_A_SUM
            self.notes[part.shard_index].add(*numbers, evidence)
            self._write_note(part, statistics)

        context.readback.then(on_host)
        return share.under(weighting, has_exchanged=has_exchanged)

    def _write_note(self, part: BatchPart, statistics: Sequence[Tensor]) -> None:
        note, facts = self.notes[part.shard_index], self._facts
        if set(note.sums) != set(self.notes[0].sums):
            raise DistroMLError(
                "dist.backward was given different metrics for the shards of a batch: "
                f"{sorted(note.sums)}, {sorted(self.notes[0].sums)}"
            )
        if part.is_last:
            request = self._requests.ready_to_save()
            facts.flags = facts.flags & ~BUSY | BUSY * (request is None)
            facts.save_request = request or 0
        facts.waited_s = self._context.waited_s
        self._context.notes.write(part.shard_index, note, facts, statistics)

    def _agree_on_weighting(self, share: QueuedShare) -> None:
        if self._dist.before_exchange is not None:
            self._dist.before_exchange()
        if isinstance(share.counted, Tensor):
            self._context.notes.wait_for_device()
        self._context.weightings.agree(share.read())

    def _combine_notes(self, rows: Tensor | None) -> StepTotals:
        """Compute the step's totals from all shards' packed notes, and check that the ranks ran the step consistently."""
        assert rows is not None  # the rank's last part provides them
        self._context.group.check()
        totals = self._context.notes.combine(rows, self.notes[0], self._facts.step)
        checks.check_ranks_agree(totals)
        if not totals.agree:
            checks.check_differing_parameters(can_copy=self._is_replicated)
            self.exchanged_after_change = True
            self._copy_changed_parameters()
        return replace(totals, flags=totals.flags & ~(CALLED | SKIPPED))

    # --- parameters that change before an exchange -------------------------------------------------------------

    def _note_changed_parameters(self, part: BatchPart) -> None:
        """Detect parameters that ``train_step`` has changed or added, and have the ranks compare them."""
        context, parameters = self._context, self._context.trained.all
        context.follow_the_model()
        if not self.parameters_changed and parameters is context.trained.all:
            return
        if not self._is_always_whole(part):
            # A replay computes all shards in one process, where the job had a process for each.
            is_as_in_job = self._dist.shards.most == 1 or context.may_shrink
            if context.optimizers.used or not (self._is_replicated and is_as_in_job):
                raise checks.needs_one_part("changes parameters before dist.backward")
            checks.warn_of_changes_in_each_part()
        self.exchanged_after_change = True
        # A forward pass may have made the change, from the samples of this rank.
        if context.rounds_alike and not context.optimizers.used:
            self.notes[part.shard_index].parameters = context.trained.fingerprint()

    def _copy_changed_parameters(self) -> None:
        """Give all ranks the first shard's values of the parameters that any of them has changed in this step."""
        trained, group = self._context.trained, self._context.group
        changed = torch.tensor(trained.changed_since(self.versions))
        for parameter in compress(trained.all, group.all_gather(changed).any(0).tolist()):
            values = parameter.detach().cpu().contiguous()
            group.broadcast(values.view(-1).view(torch.uint8), self._dist.shards.owner_of(0))
            parameter.detach().copy_(values)

    def _is_always_whole(self, part: BatchPart) -> bool:
        """Return whether ``train_step`` runs once per step on each rank, for as long as the job lasts."""
        has_one_shard = self._dist.shards.most == 1 and not self._context.may_shrink
        return has_one_shard and part.is_first and part.is_last

    @property
    def _is_replicated(self) -> bool:
        return self._context.rules.spec.distributed.kind == "data_parallel"
