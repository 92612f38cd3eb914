"""Dry-runs a Keras model to determine whether and how the results of its micro-batches can be combined."""

from __future__ import annotations

from enum import Enum, auto

import keras
import numpy as np

from distroml.runtime.training.frameworks.arrays.engine import Arrays
from distroml.runtime.training.frameworks.tensorflow import batches, keras_compat
from distroml.runtime.training.frameworks.tensorflow.refusals import refusal
from distroml.runtime.training.frameworks.tensorflow.step.loss_terms import Divisor, scales_of
from distroml.runtime.training.frameworks.tensorflow.step.passes import Mode, Passes, Traced
from distroml.runtime.training.state import guesses
from distroml.spec import JobSpec

SAMPLES, COPIES = 4, 4
"""The probe for summed losses: repeating ``SAMPLES`` samples ``COPIES`` times multiplies a sum by ``COPIES``."""
AVERAGED = ("mean", "only_first_replica")
"""The aggregations for which it is right to average the workers' values of a weight."""


class Weighting(Enum):
    """How the gradients of the parts of a batch are weighted."""

    BY_SAMPLES = auto()
    BY_COUNT = auto()
    """Weighting by the divisor of the only loss term."""
    BY_EXCHANGE = auto()
    """The terms have different divisors, so the workers add these up before their backward passes."""


def is_split(spec: JobSpec) -> bool:
    return spec.resources.workers > 1 or spec.hyperparameters.accumulate > 1


def rehearse(
    model: keras.Model, passes: Passes, example: batches.Batch, spec: JobSpec
) -> list[bool]:
    """Validate the model with a dry run, and return whether the loss depends on each trainable weight.

    The weights are left unchanged.

    Raises:
        InvalidSpec: the job would not compute what ``model.fit`` does.
    """
    weights, traced = passes.weights.read(), passes.traced(Mode.TRAIN, example)
    for weight in traced.written:
        _check_written(model, weight, spec)
    weighting_of(traced, spec)
    first = passes.run(traced, example, weights, seed=0)
    again = passes.run(traced, example, weights, seed=0, sums=first.sums)
    passes.metrics.check_sums(first.sums, again.sums)
    passes.metrics.results(first.sums)
    if is_split(spec):
        _check_means(passes, example, weights)
    passes.weights.assign(weights)
    return [gradient is not None for gradient in first.gradients]


def weighting_of(traced: Traced, spec: JobSpec) -> Weighting:
    """Choose how to weight micro-batches. Raise ``InvalidSpec`` if the job cannot weight this loss."""
    if Divisor.COUNT not in traced.divisors or not is_split(spec):
        return Weighting.BY_SAMPLES
    if traced.is_one_term:
        return Weighting.BY_COUNT
    if spec.hyperparameters.accumulate > 1 or spec.resources.fewest < spec.resources.workers:
        raise refusal(
            "The loss has a term that is a mean over a mask or over sample weights, and other terms. That needs each worker to "
            "compute one part of a batch: leave out hyperparameters.accumulate and resources.min_workers."
        )
    return Weighting.BY_EXCHANGE


def _check_written(model: keras.Model, weight: keras.Variable, spec: JobSpec) -> None:
    if any(weight is variable for variable in model.trainable_weights):
        raise refusal(
            f"The forward pass changes the trainable weight '{weight.path}', as SpectralNormalization does, which is not "
            "supported. Use a constraint."
        )
    norms = (
        layer
        for layer in keras_compat.layers_in(model)
        if isinstance(layer, keras.layers.BatchNormalization)
    )
    is_of_a_norm = any(weight is variable for norm in norms for variable in norm.weights)
    if is_split(spec) and not is_of_a_norm and weight.aggregation not in AVERAGED:
        raise refusal(
            f"The forward pass changes the weight '{weight.path}', whose aggregation is '{weight.aggregation}', but the workers' "
            "values can only be averaged. If that is right, give add_weight aggregation='mean'; count in a keras.metrics.Sum."
        )


def _check_means(passes: Passes, example: batches.Batch, weights: Arrays) -> None:
    """Warn if part of the loss is a sum over samples, which averaging micro-batches would underweight.

    Two seeds are tried so that noise is not mistaken for a sum.
    """
    some, traced = batches.repeated(example, SAMPLES, 1), passes.traced(Mode.TRAIN, example)
    more, scales = batches.repeated(example, SAMPLES, COPIES), scales_of(traced.divisors, COPIES)
    is_sum = np.array(True)
    for seed in (0, 1):
        few = passes.run(traced, some, weights, seed)
        many = passes.run(traced, more, weights, seed, scales)
        is_more_than_rounding = abs(few.summands) > 1e-5 * abs(few.loss)
        grows = np.isclose(many.summands, COPIES * few.summands, rtol=0.15, atol=0)
        if not (is_sum := is_sum & grows & is_more_than_rounding).any():
            return
    guesses.unsure(
        "sum in the loss",
        "A part of the loss, from add_loss, compute_loss or a function that returns one number, grows as if it is a sum over the samples.",
        "It is averaged over the parts of a batch, so a sum counts less than in model.fit.",
        "Make it a mean over the samples, times hyperparameters.batch_size for the same size.",
    )
