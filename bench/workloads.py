"""Workloads that DistroML and the baselines train with identical models, data, order, optimizers and threads."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from distroml.spec import Checkpointing, Distributed, Hyperparameters, JobSpec, Resources

GLOBAL_BATCH = 64
STEPS_BEFORE_KILL = 50
"""Steps a run has completed before one of its ranks is killed."""
VICTIM_RANK = 2


class Workload(Struct, frozen=True):
    """A multi-layer perceptron on the synthetic dataset."""

    name: str
    hidden: int
    layers: int
    samples: int
    """The number of samples per epoch. Measurements exclude the first epoch, which generates the data."""

    @property
    def epoch_steps(self) -> int:
        return self.samples // GLOBAL_BATCH

    def spec(
        self,
        workers: int,
        *,
        epochs: int,
        reduction: str = "deterministic",
        checkpoint_every: int | None = None,
    ) -> JobSpec:
        """Return the job spec. Checkpointing is off unless ``checkpoint_every`` (in steps) is set."""
        return JobSpec(
            name=f"bench-{self.name}".lower(),
            model="mlp",
            model_options={"hidden": self.hidden, "layers": self.layers},
            dataset="synthetic",
            dataset_options={"samples": self.samples},
            resources=Resources(workers=workers),
            distributed=Distributed(reduction=reduction),
            hyperparameters=Hyperparameters(batch_size=GLOBAL_BATCH, epochs=epochs),
            checkpointing=Checkpointing(
                enabled=checkpoint_every is not None, every_n_steps=checkpoint_every or 1
            ),
            seed=7,
            max_restarts=10,
        )


class TrainedRun(Struct, frozen=True):
    """The step times and final loss of a finished run."""

    stamps: list[float]
    """The completion time of every step, in seconds from an arbitrary origin."""
    loss: float
    """The mean loss of the last global batch."""


SMALL = Workload("26k", hidden=128, layers=2, samples=8192)
"""A model of 26 thousand parameters, which exposes the fixed overhead of a step."""
MILLION = Workload("1M", hidden=960, layers=2, samples=2048)
"""995 thousand parameters: gradients of 4 MB per step."""
TWENTY_FIVE_MILLION = Workload("25M", hidden=4960, layers=2, samples=512)
"""25 million parameters: gradients of 100 MB per step."""


def steps_per_s(stamps: Sequence[float], epoch_steps: int) -> float:
    """Return the steady-state step rate over all complete epochs except the first.

    Each epoch is timed from the end of its first step to the end of its last. This excludes work between epochs, such
    as DistroML's evaluation.

    Args:
        stamps: the completion time of every step of the run, in seconds.

    Raises:
        ValueError: there are fewer than two complete epochs, or an epoch has only one step.
    """
    steps, seconds = 0, 0.0
    for first in range(epoch_steps, len(stamps) - epoch_steps + 1, epoch_steps):
        steps += epoch_steps - 1
        seconds += stamps[first + epoch_steps - 1] - stamps[first]
    if steps == 0 or seconds <= 0:
        raise ValueError(f"{len(stamps)} steps hold no steady epoch of {epoch_steps}")
    return steps / seconds
