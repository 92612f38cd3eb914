"""The hooks, buffers and values that all steps of one rank share during a generation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import nn
from torch.optim import Optimizer

from distroml.runtime.training.communication.staging import Readback
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.sync import GradientSync
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step import checks
from distroml.runtime.training.step.backward.accumulation import AccumulatedGradients
from distroml.runtime.training.step.backward.note_exchange import NoteExchange
from distroml.runtime.training.step.backward.scaled_loss import Scaling, remember_scaling
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.optimizer_watch import OptimizerWatch
from distroml.runtime.training.step.rules import GradientExchange, StepRules
from distroml.runtime.training.step.running_stats import Peers, RunningStatistics
from distroml.runtime.training.step.undo.step_start import StepStart
from distroml.runtime.training.step.weighting.units import has_parts
from distroml.runtime.training.step.weighting.weights import LossWeightings
from distroml.spec import JobSpec


class StepContext:
    """The objects and values that outlive a single ``StepAttempt``. Call ``attach`` before the first step.

    Args:
        count_units: the stored loss weightings (``RunControl.count_units``), which each completed step updates in
            place.
        least_samples: the smallest batch that the model accepts.
        rounds_alike: whether all ranks round identically. If not, steps must not compare their weights.
        is_solo: whether each step computes one logical shard without the other ranks, as under local SGD.
    """

    rules: StepRules
    trained: TrainedParameters
    statistics: RunningStatistics
    notes: NoteExchange
    optimizers: OptimizerWatch
    gradients: AccumulatedGradients

    def __init__(
        self,
        dist: Dist,
        spec: JobSpec,
        *,
        count_units: list[tuple[float, ...]] | None = None,
        least_samples: int = 1,
        rounds_alike: bool = True,
        is_solo: bool = False,
    ) -> None:
        self.dist, self.group, self.spec = dist, dist.runtime_group, spec
        self.count_units = [] if count_units is None else count_units
        self.least_samples, self.rounds_alike = least_samples, rounds_alike
        self.has_parts = has_parts(spec, dist.shards)
        """Whether a batch is computed in several parts, whose losses must be weighted."""
        self.may_shrink = spec.resources.fewest < spec.resources.workers and not is_solo
        """Whether a rank may come to compute several logical shards in one step."""
        self.sync: GradientExchange | None = None
        """The exchange that sums the gradients, or None if there is nothing to sum."""
        self.weightings = LossWeightings(self.group, dist.shards)
        self.readback = Readback(dist.device, self.group.wait_for)
        self.scaling = Scaling()
        self.has_stepped = False
        self.waited_s = 0.0
        """How long this rank waited for the others in its last backward pass."""
        self._total_waited_s = 0.0
        # The options of solo workers are compared, whichever of them a rank starts with.
        self._may_repeat = not is_solo
        """Whether an earlier attempt at the next step may have been cut short, in this generation or the last."""
        self._is_attached = False

    def attach(
        self,
        state: TrainState,
        rules: StepRules | None = None,
        *,
        also: Mapping[str, nn.Module] | None = None,
        optimizers: Sequence[Optimizer] = (),
        line: Line | None = None,
    ) -> None:
        """Hook into the model of ``state``, in place of any earlier one.

        Args:
            rules: the strategy. By default each rank holds the whole state.
            also: other modules that the job trains, by name.
            optimizers: the job's optimizers beside those of the state.
            line: the connection that carries gradients. The default is the group.
        """
        self.close()
        dist, shards = self.dist, self.dist.shards
        remember_scaling()
        if shards.count > 1:
            checks.warn_of_sync_batch_norm(state.model)
        self.rules = rules or StepRules(self.spec)
        self.trained = TrainedParameters({"": state.model, **(also or {})})
        trained, clip = self.trained, self.rules.clip
        self._known_modules = trained.modules
        peers = Peers(self.group, shards, dist.collective_calls.total)
        self.statistics = RunningStatistics(
            trained.modules, places_of(state.model), self.readback, peers
        )
        self.notes = notes = NoteExchange(self.group, shards, self.statistics, self.readback)
        self.optimizers = OptimizerWatch(
            self.spec.hyperparameters.clip_norm, dist.device.type, clip
        )
        self.gradients = AccumulatedGradients(
            state, trained, optimizers, self.optimizers, shared=shards.count > 1
        )
        self.sync = self.rules.exchange(trained, self.group, shards, line)
        if isinstance(self.sync, GradientSync):
            self.sync.share_wait(self.readback, lambda: notes.send().wait())
        dist.attach(lambda norm: clip(trained.all, norm))
        self._is_attached = True

    def close(self) -> None:
        """Remove the hooks from the model and free the gradient buckets, even within a broken step."""
        if not self._is_attached:
            return
        self._is_attached = False
        self.dist.end_step()  # an adapter may keep its dist, but must not keep the buckets through it
        self.readback.discard()
        self.optimizers.close()
        self.gradients.close()
        if self.sync is not None:
            self.sync.close()
            self.sync = None
            for parameter in self.trained.all:
                parameter.grad = None  # it is a view of a bucket

    def follow_the_model(self) -> None:
        """Update the tracked parameters and statistics for layers that were frozen, unfrozen, added or replaced."""
        self.trained.refresh()
        self.statistics.follow(self.trained.modules)
        if self.sync is not None:
            self.sync.follow_the_model()

    def begin_attempt(self, state: TrainState) -> StepStart:
        """Reset everything for an attempt at the next step, and return a copy of what it starts from."""
        self.readback.discard()
        self.follow_the_model()
        if self.trained.modules is not self._known_modules:
            self._known_modules = self.trained.modules
            checks.warn_of_additions(state)
        start = StepStart(state, self.trained.modules.values(), may_repeat=self._may_repeat)
        self.gradients.put_back(state)
        self.statistics.remember()
        self.optimizers.begin()
        self.weightings.begin_step(self.count_units)
        self.rules.begin_step()
        if self.sync is not None:
            self.sync.in_step = True
        return start

    def measure_wait(self) -> None:
        """Update ``waited_s`` after an exchange of gradients."""
        total_s = self.sync.waited_s if self.sync else 0.0
        self.waited_s, self._total_waited_s = total_s - self._total_waited_s, total_s

    def end_attempt(self, *, is_complete: bool) -> None:
        """Stop watching the model. The loss weightings of a complete attempt carry over to the next step."""
        self.dist.end_step()
        if self.sync is not None:
            self.sync.in_step = False
        self.optimizers.end()
        self._may_repeat = not is_complete
        if is_complete:
            self.has_stepped = True
            self.count_units[:] = self.weightings.of_next_step()
            self.rules.end_step()
