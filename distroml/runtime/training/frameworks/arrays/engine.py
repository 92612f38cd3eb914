"""``Engine``: the interface through which ``Bridge`` runs JAX or Keras computations.

Engine methods are pure functions. Their array arguments are contiguous, 64-byte aligned views of the training state. A
method must not modify or retain them, and must finish reading them before it returns. Returned arrays are copied.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple

from numpy.typing import NDArray

from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.runtime.training.frameworks.arrays.kept import Kept

Arrays = Mapping[str, NDArray[Any]]
"""NumPy arrays keyed by name. Weight names contain a slash, as in ``params/dense/kernel``."""
DESCRIPTION_VALUE = "description"
"""The key in ``TrainState.values`` under which a checkpoint stores the result of ``Engine.describe``."""


class Weights(NamedTuple):
    """All arrays of a model."""

    trained: Arrays
    frozen: Arrays
    """The weights that training never changes."""
    statistics: Arrays
    """The arrays that forward passes update, such as batch normalization statistics.

    Floats are averaged across the shards, and integers are taken from the first shard.
    """


class Part(NamedTuple):
    """A micro-batch's share of the global batch, and a way to sum values across all micro-batches."""

    share: float = 1.0
    """The fraction of the global batch's samples, or 0 for a placeholder batch."""
    add_up: Callable[[Sequence[float]], list[float]] = list
    """A collective that sums values across all parts in shard order.

    It is valid only if each rank has exactly one part, and all ranks must call it.
    """


@dataclass(frozen=True)
class Gradients:
    """The loss, gradients and metrics of one micro-batch."""

    loss: float
    of_trained: Arrays
    """The gradients by weight name. Weights without a gradient are omitted."""
    statistics: Arrays
    count: float | None = None
    """The number of items that the loss averages over, or None for the number of samples."""
    means: Mapping[str, float] = field(default_factory=dict)
    """Metrics that are means over the samples."""
    sums: Arrays = field(default_factory=dict)
    """This micro-batch's values for the sums that ``Engine.training_sums`` declares."""


class Update(NamedTuple):
    """The new weights and optimizer state after an optimizer step."""

    trained: Arrays
    slots: Arrays
    learning_rate: float | None
    """The learning rate that the step used, if known."""


class Engine(ABC):
    """The framework-specific implementation of model building, training and evaluation.

    Each process has one engine, whose constructor must not build the model. Every ``seed`` argument has 62 bits and is
    derived from the job's seed and the position in the run.
    """

    needs_pairs: ClassVar[bool] = False
    """Whether the samples of a registered dataset become (inputs, targets) even if the job names neither."""

    def __init__(self, adapter: ArrayAdapter) -> None:
        self.adapter = adapter
        self.kept = Kept(adapter, self.is_array)

    @abstractmethod
    def build_model(self, seed: int, example: Callable[[], Any]) -> Weights:
        """Build the model and return its initial weights, in the same order in every process.

        Args:
            example: reads a batch of the first training samples, as many as a worker computes at a time.
        """

    @abstractmethod
    def build_optimizer(self, weights: Weights) -> Arrays:
        """Build the optimizer and return its initial state (slots) for the run's initial weights."""

    @abstractmethod
    def differentiate(self, weights: Weights, batch: Any, seed: int, part: Part) -> Gradients:
        """Run the forward and backward pass on a batch of NumPy arrays (or None) nested in tuples and dicts."""

    @abstractmethod
    def update(self, trained: Arrays, gradients: Arrays, slots: Arrays) -> Update:
        """Compute one optimizer step from the gradients of the global batch."""

    @abstractmethod
    def measure(self, weights: Weights, batch: Any, samples: int, seed: int) -> Arrays:
        """Return metric sums over one held-out batch. Names and shapes must be the same for every batch."""

    @abstractmethod
    def summarize(self, sums: Arrays) -> Mapping[str, float]:
        """Compute evaluation metrics, such as ``eval_loss``, from the float64 totals of ``measure``."""

    def training_sums(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the sums to accumulate over each global batch, for metrics that are not means."""
        return {}

    def summarize_training(self, sums: Arrays) -> Mapping[str, float]:
        """Compute a step's metrics from the sums that ``training_sums`` declares."""
        return {}

    def describe(self) -> str:
        """Return the model description that every checkpoint stores for exporters."""
        return ""

    def is_array(self, value: Any) -> bool:
        """Return whether ``value`` is a framework array or random key that traced Python code can use."""
        return False

    def building_data(self) -> AbstractContextManager[None]:
        """Return a context that seeds the framework identically for ``build_dataset`` and ``build_holdout``."""
        return nullcontext()

    def samples_of(self, data: Any) -> Any:
        """Convert or reject a framework-native dataset that the adapter returned."""
        return data
