"""``Engine``: what a framework computes for the bridge.

Its methods are pure functions. The arrays that they get are views of the training state, contiguous and aligned to 64 bytes: they
must not change or keep them, and must have finished reading them when they return. What they return is copied.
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
"""By name. Those of weights have a slash, such as ``params/dense/kernel``."""
DESCRIPTION_VALUE = "description"
"""Where the user's values of a checkpoint have ``Engine.describe``."""


class Weights(NamedTuple):
    """All arrays of a model."""

    trained: Arrays
    frozen: Arrays
    """What no step changes."""
    statistics: Arrays
    """What forward passes change. As for torch's BatchNorm, floats become the mean over the shards, and integers the first one's."""


class Part(NamedTuple):
    """Where a part stands in its global batch."""

    share: float = 1.0
    """Of the samples; 0 for a stand-in, which has no weight."""
    add_up: Callable[[Sequence[float]], list[float]] = list
    """Sums over all parts, in shard order. Only for jobs whose ranks have one part each, and then all must call it."""


@dataclass(frozen=True)
class Gradients:
    """Of one part of a batch."""

    loss: float
    of_trained: Arrays
    """A weight that is left out has none."""
    statistics: Arrays
    count: float | None = None
    """What the loss is a mean over; None: the samples."""
    means: Mapping[str, float] = field(default_factory=dict)
    """Metrics that are means over the samples."""
    sums: Arrays = field(default_factory=dict)
    """Those of ``Engine.training_sums``."""


class Update(NamedTuple):
    """What an optimizer's step has made."""

    trained: Arrays
    slots: Arrays
    learning_rate: float | None
    """The one that it has used, if that is known."""


class Engine(ABC):
    """One for each process. Making it must not build the model.

    A ``seed`` has 62 bits, and follows from the job's seed and the place in the run.
    """

    needs_pairs: ClassVar[bool] = False
    """Whether the samples of a registered dataset become (inputs, targets) even if the job names neither."""

    def __init__(self, adapter: ArrayAdapter) -> None:
        self.adapter = adapter
        self.kept = Kept(adapter, self.is_array)

    @abstractmethod
    def build_model(self, seed: int, example: Callable[[], Any]) -> Weights:
        """The initial weights, in the same order in each process.

        Args:
            example: reads a batch of the first training samples, as many as a worker computes at a time.
        """

    @abstractmethod
    def build_optimizer(self, weights: Weights) -> Arrays:
        """The optimizer's initial state, its slots, for the weights that the run begins with."""

    @abstractmethod
    def differentiate(self, weights: Weights, batch: Any, seed: int, part: Part) -> Gradients:
        """The forward and the backward pass. A batch has NumPy arrays, and None, in tuples and dicts."""

    @abstractmethod
    def update(self, trained: Arrays, gradients: Arrays, slots: Arrays) -> Update:
        """The optimizer's step, with the gradients of the global batch."""

    @abstractmethod
    def measure(self, weights: Weights, batch: Any, samples: int, seed: int) -> Arrays:
        """Sums over a held-out batch, with the same names and shapes for each one."""

    @abstractmethod
    def summarize(self, sums: Arrays) -> Mapping[str, float]:
        """An evaluation's metrics, such as ``eval_loss``, from what ``measure`` gave, added up in float64."""

    def training_sums(self) -> Mapping[str, tuple[int, ...]]:
        """The shapes of sums that are added up over each global batch, for metrics that are no means."""
        return {}

    def summarize_training(self, sums: Arrays) -> Mapping[str, float]:
        """A step's metrics from those sums."""
        return {}

    def describe(self) -> str:
        """What an exporter needs beside the weights. Each checkpoint has it."""
        return ""

    def is_array(self, value: Any) -> bool:
        """Whether it is an array or a key of the framework's that Python code can compute with while it is traced."""
        return False

    def building_data(self) -> AbstractContextManager[None]:
        """Around ``build_dataset`` and ``build_holdout``, to give the framework's generators the same seed for each call."""
        return nullcontext()

    def samples_of(self, data: Any) -> Any:
        """Convert or refuse a dataset of the framework's own that the adapter has returned."""
        return data
