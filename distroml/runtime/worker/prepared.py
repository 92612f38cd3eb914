"""The parts of a worker that do not depend on other ranks: the user's code, its data, its model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from torch import Tensor, nn

from distroml.model import Checkpoint
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.user_code import loaded
from distroml.runtime.datasets.reading.dataset import Dataset as RegisteredDataset
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.training.adapter import job_labels
from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.adapter.job_data import (
    held_out_dataset,
    pinned_dataset,
    shaped_for,
    transformed,
)
from distroml.runtime.training.batches.data_generators import find_generators, keep_data_generators
from distroml.runtime.training.batches.indexed import BatchSource, Dataset, as_dataset
from distroml.runtime.training.batches.loader_workers import seed_loader_workers
from distroml.runtime.training.batches.min_batch import least_samples
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.batches.streamed import is_stream
from distroml.runtime.training.checkpointing.checkpointer import Checkpointer
from distroml.runtime.training.communication.device import prepare_device
from distroml.runtime.training.communication.launched import is_adapter
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.training.frameworks.arrays.compiling import compile_ahead
from distroml.runtime.training.frameworks.loading import adapter_of
from distroml.runtime.training.health.repeats.effects import SideEffects
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.initialization.initial_weights import (
    OtherWeights,
    first_weights_of,
)
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.state.values.seeding import (
    keep_generators,
    key_unseeded_generators,
    seed_all,
    seed_build,
)
from distroml.runtime.training.state.values.user_generators import generators_of_module
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.data_parallel import DataParallel
from distroml.runtime.training.strategies.registry import strategy_of
from distroml.runtime.worker.startup.kernels import choose_math_kernels
from distroml.runtime.worker.startup.landing_memory import LandingMemory
from distroml.runtime.worker.startup.settings.continuation import InitialSetup
from distroml.runtime.worker.startup.settings.record import Settings, settings_of

DATA = "data"
"""The key from which the seed for building datasets and loaders is derived."""


@dataclass
class Prepared:
    """The parts of a worker that do not depend on other ranks."""

    plan: WorkerPlan
    strategy: Strategy
    dataset: Dataset | None
    """The training dataset, or None if the adapter provides a stream or data loaders."""
    fresh: TrainState
    """A state that has completed no step."""
    stores: Stores
    stream: Any = None
    """The result of ``build_dataset`` if it is only iterable, or else None."""
    least_samples: int = 1
    """The fewest samples that the model needs at a time; decided once, so that all ranks cut
    batches alike."""
    run: Run | None = None
    """The state of the run, once this process has one."""
    checkpointer: Checkpointer | None = None
    committed: Callable[[], Checkpoint | None] = lambda: None
    """A callback that returns the latest valid committed checkpoint that this process knows of."""
    former: int = 0
    """The latest generation in which this worker completed the recovery, or 0."""
    left_at: float | None = None
    """The Unix time at which this worker left its previous generation."""
    source: BatchSource | None = None
    began_step: int = 0
    """The step from which generation ``former`` resumed."""
    outline: dict[str, Tensor] = field(default_factory=dict)
    """The tensors of the whole model as it was built, on the meta device; for ``init_from``."""
    landing: LandingMemory = field(default_factory=LandingMemory)
    settings: Settings | None = None
    """The settings that ``fresh`` was built with. None before ``set_up``, and under older arithmetic versions."""
    beginning: InitialSetup | None = None
    """The initial optimizer and scheduler state, recorded with ``settings`` if the job continues another one."""
    side_effects: SideEffects = field(default_factory=SideEffects)
    """The side effects that the health checks have observed in the adapter's steps."""
    needs_rebuild: bool = False
    """Whether the run rolls back further than this process can undo, so that it must prepare again."""

    @property
    def adapter(self) -> FrameworkAdapter:
        return self.strategy.adapter

    @property
    def may_wait_for_data(self) -> bool:
        """Whether the job may read a registered dataset. Data loaders are assumed to."""
        has_loaders = self.dataset is None and self.stream is None
        parts = (self.dataset, self.adapter.holdout)
        is_registered = any(isinstance(part, Registered) for part in parts)
        return has_loaders or is_registered or bool(self.plan.datasets)

    def take_first_weights(self, of_job: OtherWeights | None) -> bool:
        """Set the loader for the weights of ``init_from.weights_only``, unless the run has started.

        Return False if the model must be rebuilt, because user code has already read the weights without them.
        """
        if self.run is not None:
            return True
        first = first_weights_of(self.adapter)
        first.of_job = of_job
        return of_job is None or not first.has_missed

    def compile_ahead(self) -> None:
        """Compile a JAX or TensorFlow step while this worker is a spare, because the first step takes seconds."""
        if isinstance(self.adapter, Bridge):
            compile_ahead(self.adapter, self.fresh, self.dataset)

    def reserve_memory(self, has_rank: Callable[[], bool]) -> None:
        """Preallocate memory for the optimizer state that a data parallel spare will receive. Stop once ``has_rank()``
        is true.
        """
        if isinstance(self.strategy, DataParallel):
            self.landing.reserve(self.fresh, has_rank)

    def set_up(self, dist: Dist) -> None:
        """Call the adapter's ``set_up``."""
        derived = first_weights_of(self.adapter).derived
        is_own = getattr(self.adapter.set_up, "__func__", None) is not FrameworkAdapter.set_up
        around: AbstractContextManager[None] = nullcontext()
        if derived is not None and is_own:
            around = derived.first_set_up() if self.run is None else derived.later_set_up()
        with around:
            self.adapter.set_up(dist)
        if self.run is None and (places := places_of(self.fresh.model)):
            places.record_initial_buffers()  # set_up may have allocated some

    def note_settings(self) -> None:
        """Record the job's initial settings once, after the first ``set_up`` and before any state is loaded."""
        if self.settings is None and arithmetic_flags.applies_changed_settings():
            self.settings = settings_of(self.plan.spec, self.adapter, self.fresh)
            start = self.plan.spec.init_from
            if start is not None and start.job is not None and not start.weights_only:
                self.beginning = InitialSetup.of(self.settings, self.strategy, self.fresh)


def prepare(
    plan: WorkerPlan,
    tell: Callable[[], None],
    of_job: OtherWeights | None = None,
    on_built: Callable[[FrameworkAdapter, nn.Module], None] | None = None,
) -> Prepared:
    """Load the user's code, and build its data and model. This is the slow startup work that needs no other rank.

    Everything is seeded from the job's seed alone, so all ranks get the same result whenever they start.
    ``build_dataset`` and ``build_holdout`` start with the same seed, so a random split is identical in both.

    Args:
        tell: called first, to report that preparation has started.
        of_job: the weights of ``init_from.weights_only``, if the run is known to start from them.
        on_built: called with the adapter and the new model, before the model moves to its device.
    """
    tell()
    arithmetic_flags.use(plan.arithmetic)
    guesses.begin_job(is_strict=plan.spec.strict)
    seed = plan.spec.seed
    key_unseeded_generators()
    seed_all(seed, "adapter")
    is_adapter.set()
    adapter = adapter_of(plan)
    choose_math_kernels()  # not before: the adapter's module may set MKL's variables
    adapter.device = prepare_device(plan.spec.backend, plan.gpu, plan.visible_gpus or ())
    adapter.init_distributed(plan)
    by_module = {name: generators_of_module(module) for name, module in loaded().modules.items()}
    keep_generators(
        adapter=adapter,
        modules={name: generators for name, generators in by_module.items() if generators},
    )
    seed_loader_workers([f"{module}.{name}" for module in by_module for name in by_module[module]])
    before_data = find_generators({"self": adapter})
    seed_build(seed, DATA)
    dataset, stream = _training_data(adapter, plan)
    seed_build(seed, DATA)
    # Built here, so that the other ranks do not wait for it in the first epoch.
    holdout = _holdout(adapter, plan, dataset)
    keep_generators(dataset=dataset, holdout=holdout)
    strategy = strategy_of(adapter)
    seed_build(seed, "model")
    first_weights_of(adapter).of_job = of_job
    first_weights_of(adapter).on_built = partial(on_built, adapter) if on_built else None
    fresh = strategy.new_state()
    keep_generators(adapter=adapter, model=fresh.model)
    roots = {"dataset": dataset, "holdout": holdout, "self": adapter}
    keep_data_generators(before_data, find_generators(roots, without=fresh.model))
    return Prepared(
        plan=plan,
        strategy=strategy,
        dataset=dataset,
        stream=stream,
        fresh=fresh,
        least_samples=least_samples(fresh.model),
        stores=Stores(plan.store_dir, plan.stores),
    )


def _training_data(adapter: FrameworkAdapter, plan: WorkerPlan) -> tuple[Dataset | None, Any]:
    """Build the training data, and return ``(dataset, stream)``. Both are None if the adapter has data loaders."""
    if overrides(type(adapter), "build_dataloader"):
        return None, None
    is_own = overrides(type(adapter), "build_dataset")
    built: Any = adapter.build_dataset(plan.spec) if is_own else pinned_dataset(plan)
    if isinstance(built, RegisteredDataset):
        return shaped_for(adapter, built), None
    return (None, built) if is_stream(built) else (as_dataset(built, adapter.collate), None)


def _holdout(
    adapter: FrameworkAdapter, plan: WorkerPlan, trained: Dataset | None
) -> Dataset | None:
    """Return the adapter's held-out data. A registered dataset is first set up to batch like the training data."""
    holdout: object = adapter.holdout
    if holdout is None and isinstance(trained, Registered):
        holdout = held_out_dataset(plan)
    if isinstance(holdout, RegisteredDataset) and isinstance(trained, Registered):
        holdout = job_labels.held_out(holdout, trained.dataset, plan.spec)
        adapter.holdout = replace(trained, dataset=transformed(holdout, plan.spec))
    elif isinstance(holdout, RegisteredDataset):
        adapter.holdout = shaped_for(adapter, holdout)
    return adapter.holdout
