"""Lets a rank read a batch and run ``train_step`` for one logical shard without the other ranks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.model.layout.pieces import Layout
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.strategy import RankContext, Strategy
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.attempt import AttemptResult, StepAttempt
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.observer import StepObserver
from distroml.runtime.training.step.rules import StepRules


@dataclass(frozen=True)
class SoloRanks:
    """A ``Ranks`` for a batch source that must not wait for others: ``all_gather`` returns only this rank's values."""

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
        """Do nothing, since there is no bucket layout to update."""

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
        # Between micro-batches the sums are stored here, where zero_grad cannot clear them.
        for parameter, gradient in self._sums.items():
            parameter.grad = gradient
        self._sums = {}
        if loss is not None and not silent:
            loss.backward()
        if not last:
            self._sums = {
                parameter: parameter.grad
                for parameter in self._trained.all
                if parameter.grad is not None
            }
            for parameter in self._sums:
                parameter.grad = None
        elif self._probe.is_on:
            # Check only CPU gradients. The GPU was synchronized before the backward pass, and its gradients would cost
            # a second wait.
            self._probe.look_alone(
                (parameter for parameter in self._trained.all if parameter.is_cpu), Readback()
            )
        return notes

    def close(self) -> None:
        self._sums = {}


class SoloRules(StepRules):
    """Step rules under which gradients stay on the rank that computed them."""

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> OwnGradients:
        return OwnGradients(trained, self.probe)

    def set_aside(self) -> AbstractContextManager[None]:
        """Return a context in which the optimizers can be saved and loaded."""
        return nullcontext()


class SoloDist(Dist):
    """The ``dist`` of a step that a rank takes alone. It shows the rank's real number, and refuses collectives."""

    def __init__(self, world: Dist, strategy_name: str) -> None:
        group = RankGroup(world.group.generation, 0, 1, "", lambda key, value: None)
        super().__init__(group, local_rank=world.local_rank, device=world.device)
        self.rank, self.world_size = world.rank, world.world_size
        self._strategy_name = strategy_name

    def _may_exchange(self, call: str) -> None:
        self.refuse_collective(call)

    def refuse_collective(self, call: str = "group") -> None:
        raise DistroMLError(
            f"dist.{call} cannot be used in train_step with the strategy '{self._strategy_name}': the other "
            "workers are in other steps. Use it in set_up or evaluate; give means to dist.backward(loss, name=value)."
        )


class SoloRunner(StepRunner):
    """Runs the step of one logical shard at a time, in a group of this rank alone.

    Args:
        world: the runner of all ranks together, which takes no steps under these strategies.
    """

    def __init__(self, world: StepRunner, state: TrainState, rules: SoloRules) -> None:
        adapter, self._world_dist = world.strategy.adapter, world.context.dist
        self._dist = dist = SoloDist(self._world_dist, adapter.spec.distributed.kind)
        context = StepContext(
            dist, adapter.spec, least_samples=world.context.least_samples, is_solo=True
        )
        also, optimizers = adapter.trained_beside(state)
        context.attach(state, rules, also=also, optimizers=optimizers)
        strategy, node = Strategy(adapter), world.strategy.rank_context.layout.nodes[dist.rank]
        strategy.join(RankContext(context.group, dist.shards, Layout((node,))))
        strategy.probe = rules.probe
        super().__init__(strategy, context)
        self.rules = rules
        self.options_digest = 0
        """A hash of the optimizers' options at the start of the last completed step."""
        self._shard = 0
        self._first_digest: int | None = None
        """The hash of the optimizers' options in the step's first attempt, which is what ranks without a repeat report.
        """

    def select_shard(self, shard: int) -> None:
        """Set the logical shard that the next attempts compute, and are seeded by."""
        self._shard = shard

    def discard(self) -> None:
        if self._first_digest is None:
            self._first_digest = self.attempt.start.options_digest
        super().discard()

    def _prepare(
        self, state: TrainState, batches: Sequence[LocalBatch], observers: Sequence[StepObserver]
    ) -> None:
        if observers:
            with self.rules.set_aside():  # an audit may copy the optimizers
                super()._prepare(state, batches, observers)

    def _execute(self, attempt: StepAttempt) -> AttemptResult:
        attempt.batches = [replace(batch, shard=self._shard) for batch in attempt.batches]
        # An adapter may have kept the dist of set_up, or a subgroup of it. Those get the solo dist's refusal too.
        with self._world_dist.intercepting_collectives(self._dist.refuse_collective):
            result = attempt.run()
        first, self._first_digest = self._first_digest, None
        self.options_digest = attempt.start.options_digest if first is None else first
        if not attempt.batches[0].samples:
            self.context.statistics.restore()
        self.context.count_units.clear()  # the next step may be that of another shard
        return result
