"""Runs this rank's forward and backward passes of one mesh step, without changing the state.

Each rank reads its own logical shards, as under any strategy, and sends them to its team. The last stage sends back a
``Report`` on each micro-batch, with which the rank then concludes the step (``update``).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.device import moved
from distroml.runtime.training.communication.metrics import as_metrics
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.health.stage_results import StageRecorder, total_of
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.modules.precision import computing_in
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.step.attempt import StepAttempt, intercepted, seed_part
from distroml.runtime.training.step.backward.scaled_loss import unscaled
from distroml.runtime.training.step.checks import check_loss
from distroml.runtime.training.step.undo.step_start import StepStart
from distroml.runtime.training.step.weighting.choice import Weighting
from distroml.runtime.training.step.weighting.queued import queue_share
from distroml.runtime.training.step.weighting.shares import Share, declared_by
from distroml.runtime.training.step.weighting.units import has_parts, weighted
from distroml.runtime.training.step.weighting.weights import BEFORE_FIRST_STEP, first_weighting
from distroml.runtime.training.strategies.mesh.local_stages import LocalStages
from distroml.runtime.training.strategies.mesh.pipeline import calls
from distroml.runtime.training.strategies.mesh.pipeline.backward import Backward
from distroml.runtime.training.strategies.mesh.pipeline.buffers import Buffers, merged
from distroml.runtime.training.strategies.mesh.pipeline.dry_run import check_stages
from distroml.runtime.training.strategies.mesh.pipeline.packing import cloned, flatten
from distroml.runtime.training.strategies.mesh.pipeline.schedules import Action, Kind
from distroml.runtime.training.strategies.mesh.split_model import Weight
from distroml.runtime.training.strategies.mesh.sums import GradientSums
from distroml.runtime.training.strategies.mesh.teams import Team


@dataclass
class MicroBatch:
    """One micro-batch of a logical shard, as it is sent to the ranks that compute it."""

    batch: Any
    samples: int
    ends_shard: bool
    wants_outputs: bool
    """Whether the rank that read the batch needs the model's outputs to finish ``train_step``."""
    of_shard: int
    """The logical shard that provides the samples and the seed. In a trial it differs from the shard it replaces."""


@dataclass
class Report:
    """The results of a micro-batch so far, passed from stage to stage and finally to the rank that read it."""

    outputs: Any = None
    random: list[Tensor] = field(default_factory=list)
    buffers: dict[str, Tensor] = field(default_factory=dict)
    loss: float = 0.0
    metrics: dict[str, Any] = field(default_factory=dict)
    """The keyword arguments to pass to ``dist.backward`` along with the loss."""
    share: Share = Share(0, 0.0)


@dataclass
class _Pass:
    """One micro-batch on one stage, from its forward pass to the end of its backward pass."""

    team: Team
    stage: int
    shard: int
    part: int
    samples: int
    ends_shard: bool
    of_shard: int
    """The logical shard that provides the samples and the seed (see ``MicroBatch.of_shard``)."""
    is_called: bool = False
    inputs: list[Tensor] = field(default_factory=list)
    outputs: list[Tensor] = field(default_factory=list)
    """The outputs that require gradients; on the last stage, the weighted loss."""
    backward: Backward | None = None


class Passes:
    """Runs this rank's forward and backward passes of one step, in the order of the pipeline schedule."""

    def __init__(
        self,
        adapter: FrameworkAdapter,
        attempt: StepAttempt,
        local: LocalStages,
        sums: GradientSums,
    ) -> None:
        state, dist, shards = attempt.state, attempt.dist, attempt.batches
        count_units, self._parts = attempt.context.count_units, attempt.split
        self._adapter, self._state, self._dist = adapter, state, dist
        self._local, self._sums, self._mail, self._split = local, sums, local.mail, local.split
        self._accumulate = adapter.spec.hyperparameters.accumulate
        self._start = StepStart(state, state.model.modules())
        self._buffers = Buffers(state.model)
        self._changed: dict[tuple[int, int], dict[str, Tensor]] = defaultdict(dict)
        """The changed buffers, by logical shard and stage."""
        self._open: dict[tuple[int, int, int], _Pass] = {}
        """The passes whose backward pass is pending, by team, stage and micro-batch."""
        self._shards = shards
        self._last_turn = max(self._split.timetable.values())
        self._readback = Readback(dist.device, local.group.wait_for)
        """The readback that delays reports on a GPU until all passes are launched and their numbers have arrived."""
        self._weighs = (
            has_parts(adapter.spec, dist.shards) and arithmetic_flags.weights_loss_by_count()
        )
        is_known = self._weighs and count_units
        self._weighting = Weighting.from_numbers(count_units[0]) if is_known else None
        """The loss weighting, or None if parts are weighted by samples."""
        self._recorder: StageRecorder | None = None
        self._epoch, self._batch_samples = shards[0].epoch, shards[0].batch_samples

    def check(self) -> None:
        """Check that the stages compute what the model does, with a dry run of this rank's first micro-batch."""
        batch, samples = self._parts(self._shards[0])[0]
        shard = self._dist.shards.mine[0]
        stage_pass = _Pass(
            self._team_of(shard), 0, shard, 0, samples, ends_shard=False, of_shard=shard
        )

        def train_step(backward: Callable[..., None]) -> None:
            self._train_step(stage_pass, cloned(batch), backward)

        check_stages(self._state.model, self._split.stages, train_step, self._dist.device)

    def run(self, recorder: StageRecorder | None, *, wants_outputs: bool) -> list[Report]:
        """Run all passes, accumulate this rank's gradients, and return the reports on its own micro-batches in order.

        Args:
            wants_outputs: whether the last report must include the model's outputs.

        Raises:
            CollectiveBroken: a rank was lost.
        """
        self._recorder = recorder
        reports = self._run(wants_outputs)
        if self._weighs and self._weighting is None and self._needs_weighting(reports):
            self._sums.close()
            self._changed.clear()
            reports = self._run(wants_outputs)
        return reports

    def _needs_weighting(self, reports: Sequence[Report]) -> bool:
        """Choose the loss weighting in a run's first step, and return whether the passes must be repeated with it.

        Only the last stages know the counts, and they cannot wait for each other within the timetable.
        """
        group, shares = self._local.group, [report.share for report in reports]
        self._weighting = weighting = first_weighting(shares[0], group, self._dist.shards)
        differs = any(
            weighting.unit.as_samples(weighting.weight_of(share)) != share.samples
            or (share.is_void and share.samples > 0)
            for share in shares
        )
        return bool(group.all_gather(torch.tensor([differs])).any())

    def _run(self, wants_outputs: bool) -> list[Report]:
        if self._local.transport.uses_sockets:
            self._mail.receive_ahead(self._local.neighbours)
        awaited = self._send_micro_batches(wants_outputs)
        if self._recorder is not None:
            self._recorder.begin()
        try:
            timetable = self._split.timetable
            for turn, of_turn in groupby(timetable, timetable.__getitem__):
                self._take_turn(turn, list(of_turn))
            self._deliver_reports(self._last_turn + 1)
        finally:
            self._start.restore(self._state)
        reports = [self._mail.take(("report", shard, part), rank) for shard, part, rank in awaited]
        self._mail.finish()
        self._sums.wait()
        return reports

    def _take_turn(self, turn: int, actions: Sequence[Action]) -> None:
        work = [(team, action) for action in actions for team in self._local.teams_at(action.stage)]
        for number, (team, action) in enumerate(work, 1):
            # The schedule's time slots vary in length, so wait only for ranks that are far behind.
            self._mail.flush(turn - len(self._split.stages))
            self._act(team, action, is_last=(turn, number) == (self._last_turn, len(work)))
        if turn == self._last_turn:
            self._sums.start({})
        if self._local.transport.on_gpu:
            routes = (
                team.routes(action.stage, stage)
                for action in actions
                for stage in self._stages_after(action)
                for team in self._local.teams
                if self._dist.rank in team.ranks
            )
            self._mail.deliver(turn, set(chain.from_iterable(routes)))

    def _stages_after(self, action: Action) -> set[int]:
        """Return the stages to which ``action`` may send activations or gradients."""
        stage = action.stage
        if action.kind is Kind.FORWARD:
            return {stage + 1} if stage < self._split.last_stage else set()
        return {stage - 1, *self._sums.earlier_users(stage)} if stage else set()

    def _deliver_reports(self, turn: int) -> None:
        if self._local.transport.on_gpu:
            self._read_back()
            local = self._local
            routes = {
                (local.reporter(team, rank), rank) for team in local.teams for rank in team.ranks
            }
            self._mail.deliver(turn, routes)

    def _read_back(self) -> None:
        self._readback.wait(self._local.group.check)

    def _team_of(self, shard: int) -> Team:
        return next(team for team in self._local.teams if shard in team.readers)

    def _send_micro_batches(self, wants_outputs: bool) -> list[tuple[int, int, int]]:
        """Send this rank's micro-batches to the ranks that compute them, and return (shard, part, reporting rank) for
        each.
        """
        awaited = []
        for shard, local in zip(self._dist.shards.mine, self._shards, strict=True):
            team, parts = self._team_of(shard), self._parts(local)
            of_shard = shard if local.shard is None else local.shard
            for part in range(self._accumulate):
                micro_batch = None  # a short batch has fewer parts
                if part < len(parts):
                    ends_shard = part == len(parts) - 1
                    is_last = ends_shard and local is self._shards[-1]
                    micro_batch = MicroBatch(
                        *parts[part], ends_shard, wants_outputs and is_last, of_shard
                    )
                    awaited.append((shard, part, self._local.reporter(team, self._dist.rank)))
                self._mail.send(("batch", shard, part), micro_batch, team.ranks)
        return awaited

    def _act(self, team: Team, action: Action, *, is_last: bool) -> None:
        key = team.number, action.stage, action.micro_batch
        if action.kind is Kind.FORWARD:
            place, part = divmod(action.micro_batch, self._accumulate)
            shard = list(team.readers)[place]
            micro_batch = self._mail.read(("batch", shard, part), team.readers[shard])
            if micro_batch is None:
                return
            samples, ends_shard = micro_batch.samples, micro_batch.ends_shard
            stage_pass = _Pass(
                team, action.stage, shard, part, samples, ends_shard, micro_batch.of_shard
            )
            self._forward(stage_pass, action, micro_batch)
            if stage_pass.samples:  # an empty batch runs only to learn the metrics' names
                self._open[key] = stage_pass
        elif key in self._open and self._back(self._open[key], action, is_last=is_last):
            del self._open[key]

    def _recorded(self, stage_pass: _Pass, *, is_forward: bool) -> AbstractContextManager[object]:
        stack, recorder = ExitStack(), self._recorder
        if recorder is not None:
            ranks, watch = stage_pass.team.ranks_of(stage_pass.stage), self._split.tensor_axis.watch
            slices = [at for at, rank in enumerate(ranks) if rank == self._dist.rank]
            stack.enter_context(
                recorder.computing(
                    stage_pass.of_shard,
                    stage_pass.shard,
                    stage_pass.stage,
                    slices,
                    is_forward=is_forward,
                )
            )
            watch.on_parts = recorder.note_slices
            stack.callback(setattr, watch, "on_parts", None)
        return stack

    def _receive(self, team: Team, action: Action, stage: int) -> Any:
        source = team.source(self._dist.rank, action.stage, stage)
        return self._mail.take((team.number, *action), source)

    def _send(self, team: Team, action: Action, stage: int, value: Any) -> None:
        following = action._replace(stage=stage)
        targets = team.targets(self._dist.rank, action.stage, stage)
        self._mail.hand_over(
            (team.number, *following), value, targets, self._split.timetable[following]
        )

    # --- forward -----------------------------------------------------------------------------------------------

    def _forward(self, stage_pass: _Pass, action: Action, micro_batch: MicroBatch) -> None:
        team, stage = stage_pass.team, stage_pass.stage
        report = self._receive(team, action, stage - 1) if stage else Report()
        changed = self._changed[stage_pass.shard, stage]
        forward = partial(self._on_call, stage_pass, report, micro_batch.wants_outputs)
        with (
            self._recorded(stage_pass, is_forward=True),
            self._local.computing(team, stage),
            self._buffers.copied(changed),
            calls.forwarding(self._state.model, forward),
        ):
            self._train_step(
                stage_pass,
                micro_batch.batch,
                partial(self._on_loss, stage_pass, report, micro_batch.batch),
            )
        report.buffers = merged(report.buffers, changed)
        reader = team.readers[stage_pass.shard]
        if stage < self._split.last_stage:
            self._send(team, action, stage + 1, report)
        elif self._local.reporter(team, reader) == self._dist.rank:
            subject = "report", stage_pass.shard, stage_pass.part
            self._readback.then(partial(self._mail.hand_over, subject, report, [reader]))

    def _train_step(self, stage_pass: _Pass, batch: Any, backward: Callable[..., None]) -> None:
        state, spec, device = self._state, self._adapter.spec, self._dist.device
        dist: Any = calls.StageDist(
            self._dist,
            backward,
            step=state.step,
            epoch=self._epoch,
            shard=stage_pass.of_shard,
            samples=stage_pass.samples,
            batch_samples=self._batch_samples,
        )
        self._start.restore(state)
        seed_part(spec.seed, state.step, stage_pass.of_shard, stage_pass.part)
        try:
            with computing_in(spec.precision, device.type):
                intercepted(self._adapter.train_step, stage_pass.part)(
                    state, moved(batch, device), dist
                )
        except calls.StageDone:
            return
        raise calls.needs_one_pass("returned without dist.backward")

    def _on_call(
        self, stage_pass: _Pass, report: Report, wants_outputs: bool, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Handle ``train_step``'s call of the model: run this stage, and raise ``StageDone`` unless it is the last."""
        if stage_pass.is_called:
            raise calls.needs_one_pass("calls the model several times")
        stage_pass.is_called, device = True, self._dist.device
        if stage_pass.stage:
            # Generators other than torch's would repeat what the first stage drew.
            place = self._state.step, stage_pass.of_shard, stage_pass.part, stage_pass.stage
            seed_all(self._adapter.spec.seed, "stage", *place)
            calls.set_random_state(report.random, device)
            stage_pass.inputs = _differentiable(report.outputs)
            args, kwargs = (cloned(report.outputs),), {}
        outputs = self._local.forward(stage_pass.stage, args, kwargs)
        report.random = calls.random_state(device)
        if stage_pass.stage < self._split.last_stage:
            report.outputs, stage_pass.outputs = outputs, _differentiable(outputs)
            if self._recorder is not None:
                self._recorder.note(flatten(outputs)[1].values())
            raise calls.StageDone
        report.outputs = cloned(outputs) if wants_outputs else None
        return outputs

    def _on_loss(
        self,
        stage_pass: _Pass,
        report: Report,
        batch: Any,
        /,
        loss: Tensor,
        *,
        count: Any = None,
        **metrics: Any,
    ) -> None:
        """Handle ``train_step``'s call of ``dist.backward``: record and weight the loss, and raise ``StageDone``."""
        if not stage_pass.is_called:
            raise calls.needs_one_pass("does not call the model itself")
        check_loss(loss)
        if self._recorder is not None:
            self._recorder.note([loss])
        weighting, readback = self._weighting or BEFORE_FIRST_STEP, self._readback
        declared = weighting.count_for(count, declared_by(self._adapter, batch), stage_pass.samples)
        share = queue_share(loss, declared, stage_pass.samples, batch, readback).under(weighting)
        if count is not None and not arithmetic_flags.weights_loss_by_count():
            metrics["count"] = count
        value = readback.request_numbers({"loss": unscaled(loss)})
        numbers = readback.request_numbers(metrics)

        def fill_in() -> None:
            report.share, report.loss = share.read(), float(value["loss"])
            report.metrics = as_metrics(numbers, "dist.backward")
            if arithmetic_flags.weights_loss_by_count():
                report.metrics = {**report.metrics, "count": report.share}

        readback.then(fill_in)
        if isinstance(is_void := share.is_void, Tensor):  # it decides whether backward runs
            self._read_back()
            is_void = share.read().is_void and not weighting.weight_of(share.read())
        if self._state.loss_scale is not None:
            loss = loss.float() * self._state.loss_scale.scale
        if is_void:
            stage_pass.outputs = []
        elif self._weighting is None:
            stage_pass.outputs = [loss * (stage_pass.samples / self._batch_samples)]
        else:
            stage_pass.outputs = [
                weighted(loss, share.counted, weighting.unit, self._batch_samples)
            ]
        raise calls.StageDone

    # --- backward ----------------------------------------------------------------------------------------------

    def _back(self, stage_pass: _Pass, action: Action, *, is_last: bool) -> bool:
        """Run a backward pass, or one half of it, and return whether the pass is complete."""
        team, stage = stage_pass.team, stage_pass.stage
        if stage_pass.backward is None:
            if stage == self._split.last_stage:
                gradients = [torch.ones_like(loss) for loss in stage_pass.outputs]
            else:
                gradients = self._receive(team, action, stage + 1)
            stage_pass.backward = Backward(stage_pass.outputs, gradients)
        is_half = action.kind is Kind.BACKWARD_INPUT and not self._sums.is_awaited(stage)
        # Activation checkpointing repeats the forward pass, whose buffer changes are already recorded.
        with (
            self._recorded(stage_pass, is_forward=False),
            self._local.computing(team, stage) as leaves,
            self._buffers.copied({}),
        ):
            trained = [leaf for leaf in leaves.values() if leaf.requires_grad]
            left = dict(leaves)
            taken: list[tuple[int | None, Tensor | None]] = []
            if is_half:
                stage_pass.backward.to_inputs(stage_pass.inputs, trained)
            elif is_last and self._overlaps(stage_pass.backward):
                with self._sums.starting(team, action, left, partial(self._note_taken, taken)):
                    stage_pass.backward.finish(trained)
            else:
                stage_pass.backward.finish(trained)
            if self._recorder is not None:
                self._recorder.note(leaf.grad for leaf in stage_pass.inputs)
                self._recorder.note_gradients(
                    taken + [(weight.tensor_slice, leaf.grad) for weight, leaf in left.items()]
                )
            if stage and action.kind is not Kind.BACKWARD_WEIGHT:
                self._send(team, action, stage - 1, [leaf.grad for leaf in stage_pass.inputs])
            if not is_half:
                self._sums.add(team, action, left, ends_shard=stage_pass.ends_shard)
        return not is_half

    def _overlaps(self, backward: Backward) -> bool:
        """Return whether gradients can be sent during this last pass. An audit needs all of them at its end."""
        is_audited = self._recorder is not None and self._recorder.is_exact
        return self._sums.starts_early and not is_audited and backward.accumulates_once()

    def _note_taken(
        self, taken: list[tuple[int | None, Tensor | None]], weight: Weight, leaf: Tensor
    ) -> None:
        """Append a scalar to ``taken`` that shows the recorder whether a gradient is finite, before it is freed."""
        if self._recorder is not None and (total := total_of(leaf.grad)) is not None:
            taken.append((weight.tensor_slice, total))


def _differentiable(value: Any) -> list[Tensor]:
    return [tensor for tensor in flatten(value)[1].values() if tensor.requires_grad]
