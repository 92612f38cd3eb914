"""The default evaluation: held-out samples in fixed chunks, spread over the ranks, added in chunk order.

Neither the chunks nor the order of addition depend on the number of ranks, so a resized run reports the same
numbers.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.training.batches.data_generators import read_seeded
from distroml.runtime.training.batches.indexed import Dataset
from distroml.runtime.training.communication.device import moved
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.modules import modes
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.weighting.shares import (
    IGNORED,
    Share,
    by_samples,
    declared_by,
    share_of,
)
from distroml.runtime.training.step.weighting.weights import judge_together
from distroml.spec import JobSpec


class Evaluable(Protocol):
    """The part of ``FrameworkAdapter`` that the default evaluation uses."""

    spec: JobSpec
    evaluation_batch: int

    @property
    def holdout(self) -> Dataset | None: ...

    def forward(self, module: nn.Module, batch: Any) -> Any: ...

    def loss(self, outputs: Any, batch: Any) -> Tensor: ...

    def loss_count(self, batch: Any) -> Tensor | float | None: ...

    def measure(self, outputs: Any, batch: Any) -> dict[str, Tensor]: ...


def evaluate(
    adapter: Evaluable, state: TrainState, dist: Dist, *, has_own_measure: bool
) -> dict[str, float]:
    """Return the mean ``eval_loss`` and ``measure`` metrics over the held-out data, or {} if there is none.

    Raises:
        CollectiveBroken: another rank is gone.
    """
    dataset = adapter.holdout
    if dataset is None or len(dataset) == 0:
        return {}
    size = adapter.evaluation_batch
    chunks = -(-len(dataset) // size)
    names: list[str] = []
    rows: list[list[float]] = []
    shares: list[Share] = []
    # Avoid inference_mode: tensors that a module caches under it, such as a mask, could not be used in training.
    with modes.kept(state.model), torch.no_grad():
        state.model.eval()
        # A rank without a chunk computes the first one, only to learn the metrics' names.
        for chunk in range(dist.rank, chunks, dist.world_size) or [0]:
            indices = np.arange(chunk * size, min(len(dataset), (chunk + 1) * size))
            # Seed by chunk, so that the result does not depend on which rank computes it.
            read = partial(dataset.batch, indices)
            batch = read_seeded(dataset, read, adapter.spec.seed, "evaluate", state.step, chunk)
            batch = moved(batch, dist.device)
            outputs = adapter.forward(state.model, batch)
            loss, share = _loss_of(adapter, outputs, batch, len(indices))
            means = {"eval_loss": loss} | adapter.measure(outputs, batch)
            names = sorted(means)
            weights = _weights(names, batch, len(indices), has_own_measure)
            weights["eval_loss"] = share.counted
            shares.append(share)
            rows.append([value for name in names for value in (weights[name], float(means[name]))])
    if arithmetic_flags.compares_losses():
        for row, share in zip(rows, shares, strict=True):
            row += [share.samples, share.counted, share.factor, *share.divisors]
    return _combine(names, _of_all_chunks(rows, chunks, dist))


def _loss_of(adapter: Evaluable, outputs: Any, batch: Any, samples: int) -> tuple[Any, Share]:
    """Return a chunk's mean loss and the count that it averages over."""
    if not arithmetic_flags.weights_loss_by_count():
        return adapter.loss(outputs, batch), by_samples(samples)
    count = declared_by(adapter, batch)
    if count is None and type(outputs) is Tensor and outputs.is_floating_point():
        loss = torch.as_tensor(_traced_loss(adapter, outputs, batch))
    else:
        loss = torch.as_tensor(adapter.loss(outputs, batch))
    is_known = loss.requires_grad or count is not None
    return loss.detach(), share_of(loss, count, samples, batch) if is_known else by_samples(samples)


def _traced_loss(adapter: Evaluable, outputs: Tensor, batch: Any) -> Any:
    """Compute the loss with an autograd graph, from which the count that it averages over can be inferred."""
    try:
        with torch.enable_grad():
            zero = outputs.new_zeros((), requires_grad=True)
            return adapter.loss(outputs.detach().contiguous().add_(zero), batch)
    except RuntimeError as error:
        if "requires grad" not in str(error):
            raise
    return adapter.loss(outputs, batch)  # the loss needs no_grad, e.g. for .numpy()


def _weights(names: list[str], batch: Any, samples: int, has_own_measure: bool) -> dict[str, float]:
    """Return each metric's weight: the number of samples, or of targets for the default accuracy."""
    weights = dict.fromkeys(names, float(samples))
    if "accuracy" in weights and not has_own_measure and arithmetic_flags.weights_loss_by_count():
        weights["accuracy"] = float((batch[1] != IGNORED).sum())
    return weights


def _of_all_chunks(rows: list[list[float]], chunks: int, dist: Dist) -> list[list[float]]:
    """Gather the rows of all ranks, and return them in chunk order."""
    width, ranks = len(rows[0]), dist.world_size
    flat = [value for row in rows for value in row]
    flat += [0.0] * (-(-chunks // ranks) * width - len(flat))
    gathered = dist.all_gather(flat)
    places = (divmod(chunk, ranks) for chunk in range(chunks))
    return [gathered[rank][at * width : (at + 1) * width] for at, rank in places]


def _combine(names: list[str], rows: list[list[float]]) -> dict[str, float]:
    """Return the weighted mean of each metric over all chunks.

    Each row describes one chunk: a weight and a mean for each name, optionally followed by the fields of its loss's
    ``Share``.
    """
    width = 2 * len(names)
    if arithmetic_flags.compares_losses():
        shares = [
            Share(int(samples), counted, tuple(divisors), factor)
            for samples, counted, factor, *divisors in (row[width:] for row in rows)
        ]
        verdict, _ = judge_together(shares, is_first_step=False)
        if verdict.is_by_samples:
            for row, share in zip(rows, shares, strict=True):
                row[2 * names.index("eval_loss")] = share.samples
    sums, weights = dict.fromkeys(names, 0.0), dict.fromkeys(names, 0.0)
    for row in rows:
        for name, weight, mean in zip(names, row[:width:2], row[1:width:2], strict=True):
            weights[name] += weight
            sums[name] += weight * mean if weight else 0.0
    return {name: sums[name] / weights[name] if weights[name] else math.nan for name in names}
