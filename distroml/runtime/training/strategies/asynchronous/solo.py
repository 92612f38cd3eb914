"""What lets a rank read a batch and run ``train_step`` for one logical shard without the other ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.rules import StepRules
from distroml.runtime.training.step.undo.step_start import StepStart


@dataclass(frozen=True)
class SoloRanks:
    """The ranks, for a source of batches that must not wait for them: it hears only itself."""

    shards: LogicalShards

    def all_gather(self, values: Sequence[float]) -> list[list[float]]:
        return [list(values)]


class OwnGradients:
    """A ``GradientExchange`` that adds up the parts of one shard. A shard without samples has no gradients."""

    carries_notes = True

    def __init__(self, trained: TrainedParameters, probe: GradientProbe) -> None:
        self.waited_s, self.in_step = 0.0, False
        self._trained, self._probe = trained, probe
        self._sums: dict[nn.Parameter, Tensor] = {}

    def follow_the_model(self) -> None:
        """Nothing is laid out ahead."""

    def backward(
        self,
        loss: Tensor | None,
        place: int,
        *,
        silent: bool,
        adding: bool,
        last: bool,
        notes: Tensor | None = None,
    ) -> Tensor | None:
        # Between parts the sums are out of the reach of zero_grad.
        for parameter, gradient in self._sums.items():
            parameter.grad = gradient
        self._sums = {}
        if loss is not None and not silent:
            loss.backward()
        if not last:
            self._sums = {one: one.grad for one in self._trained.all if one.grad is not None}
            for parameter in self._sums:
                parameter.grad = None
        elif self._probe.is_on:
            # A GPU has been waited for before the backward pass. Its gradients would cost a second wait.
            self._probe.look_alone((one for one in self._trained.all if one.is_cpu), Readback())
        return notes

    def close(self) -> None:
        self._sums = {}


class SoloRules(StepRules):
    """Gradients stay where they were computed."""

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> OwnGradients:
        return OwnGradients(trained, self.probe)

    def set_aside(self) -> AbstractContextManager[None]:
        """Meanwhile the optimizers can be saved and loaded."""
        return nullcontext()


class SoloDist(Dist):
    """The ``dist`` of such a step: it reports the rank's real position, and exchanges nothing."""

    _may_repeat = False  # all workers' options are compared, whichever of them a rank begins with

    def __init__(
        self, world: Dist, adapter: FrameworkAdapter, state: TrainState, rules: SoloRules
    ) -> None:
        group = RankGroup(world.group.generation, 0, 1, "", lambda key, value: None)
        super().__init__(group, local_rank=world.local_rank, device=world.device)
        self.rank, self.world_size = world.rank, world.world_size
        also, optimizers = adapter.trained_beside(state)
        self.attach(
            state,
            adapter.spec,
            least_samples=world.least_samples,
            also=also,
            optimizers=optimizers,
            strategy=rules,
        )
        self.rules, self.own_group = rules, group
        self._first_options: int | None = None
        """Their digest in the step's first pass, if that did not count."""
        self._may_shrink = False  # on fewer ranks, too, each shard has a whole step of its own
        self._of_all = world
        self.options_digest = 0
        """Of the optimizers' options when the last step began."""

    def begin_step(
        self,
        state: TrainState,
        shards: Sequence[LocalBatch],
        flags: int,
        ready: Callable[[], int | None] = lambda: 0,
    ) -> StepStart:
        own = [replace(one, shard=self.shard) for one in shards]  # the step loop has set it
        return super().begin_step(state, own, flags, ready)

    def begin_part(
        self, state: TrainState, place: int, samples: int, part: int = 0, parts: int = 1
    ) -> None:
        super().begin_part(state, place, samples, part, parts)
        # An adapter may have kept the dist of set_up, or a group of it.
        self._of_all.before_exchange = lambda: self._may_exchange("group")

    def end_step(self, state: TrainState) -> StepTotals:
        step, self._of_all.before_exchange = self._step(), None
        first, self._first_options = self._first_options, None
        self.options_digest = step.start.options_digest if first is None else first
        if not step.shards[0].samples:
            self._statistics.restore()
        totals = super().end_step(state)
        self.count_units.clear()  # the next step may be of another shard
        return totals

    def drop_step(self) -> None:
        if self._first_options is None:  # other ranks have had no second pass
            self._first_options = self._step().start.options_digest
        self._of_all.before_exchange = None
        super().drop_step()

    def _may_exchange(self, call: str) -> None:
        raise DistroMLError(
            f"dist.{call} cannot be used in train_step with the strategy '{self._rules.spec.distributed.kind}': the other "
            "workers are in other steps. Use it in set_up or evaluate; give means to dist.backward(loss, name=value)."
        )
