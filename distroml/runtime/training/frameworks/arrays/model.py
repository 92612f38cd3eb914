"""A framework's weights as a torch module, so that exchange, checkpoints and recovery treat them like any others."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.arrays.engine import Arrays, Gradients, Weights
from distroml.runtime.training.frameworks.arrays.memory import as_arrays, as_tensor
from distroml.runtime.training.frameworks.arrays.names import stored_name
from distroml.runtime.training.state.changes.shared import MAX_CACHE_BYTES


class ArrayModel(nn.Module):
    """A PyTorch module that stores the weights of a JAX or Keras model.

    Statistics are buffers, which every step exchanges. Frozen weights are parameters, so they are not exchanged.

    Args:
        sums: the shapes of ``Engine.training_sums``.
    """

    def __init__(self, weights: Weights, sums: Mapping[str, tuple[int, ...]]) -> None:
        super().__init__()
        if not weights.trained:
            raise InvalidSpec("The model has no weights to train.", field="entrypoint")
        self._names = [tuple(group) for group in weights]
        for name, array in {**weights.trained, **weights.frozen}.items():
            parameter = nn.Parameter(as_tensor(array, name).clone(), name in weights.trained)
            self.register_parameter(stored_name(name), parameter)
        for name, array in weights.statistics.items():
            self.register_buffer(stored_name(name), as_tensor(array, name).clone())
        self.sums = StepSums(sums)

    @property
    def trained(self) -> dict[str, Tensor]:
        return self._group(self._names[0])

    @property
    def statistics(self) -> dict[str, Tensor]:
        return self._group(self._names[2])

    def weights(self) -> Weights:
        return Weights(*(as_arrays(self._group(names)) for names in self._names))

    def loss_with(self, found: Gradients) -> Tensor:
        """Return a loss tensor whose backward pass produces the precomputed gradients in ``found``."""
        trained = self.trained
        gradients = [as_tensor(gradient, name) for name, gradient in found.of_trained.items()]
        parameters = [trained[name] for name in found.of_trained]
        return _KnownGradients.apply(found.loss, gradients, *parameters)

    def _group(self, names: tuple[str, ...]) -> dict[str, Tensor]:
        return {name: getattr(self, stored_name(name)) for name in names}


class _KnownGradients(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, loss: float, gradients: list[Tensor], *parameters: Tensor) -> Tensor:
        context.gradients = gradients
        return torch.tensor(loss, dtype=torch.float64)

    @staticmethod
    def backward(context: Any, share: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *(gradient * share for gradient in context.gradients)


class StepSums(nn.Module):
    """Accumulates metric sums over all micro-batches and shards of a global batch.

    The sums are non-persistent buffers, so they are exchanged in every step but not saved. The exchange averages
    buffers, weighted by sample count, so each shard stores its sums divided by its number of samples.
    """

    def __init__(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        super().__init__()
        self._shapes = dict(shapes)
        if shapes:
            # The last number is the shard's samples so far. A larger buffer would count as a cache.
            row = torch.zeros(sum(map(math.prod, shapes.values())) + 1, dtype=torch.float64)
            for number, piece in enumerate(row.split(MAX_CACHE_BYTES // row.itemsize)):
                self.register_buffer(str(number), piece.clone(), persistent=False)

    def add(self, sums: Arrays, samples: int) -> None:
        if self._shapes and samples:
            row = torch.cat(list(self.buffers()))
            more = torch.cat(
                [as_tensor(sums[name], name).double().ravel() for name in self._shapes]
            )
            before = row[-1:]
            self._put(
                torch.cat([(row[:-1] * before + more) / (before + samples), before + samples])
            )

    def take(self, batch_samples: int) -> Arrays:
        """Return the global batch's sums after the exchange, and reset them for the next step."""
        if not self._shapes:
            return {}
        row = torch.cat(list(self.buffers()))
        self._put(torch.zeros_like(row))
        parts = (row[:-1] * batch_samples).split(list(map(math.prod, self._shapes.values())))
        shaped = zip(self._shapes.items(), parts, strict=True)
        return {name: part.view(shape).numpy() for (name, shape), part in shaped}

    def _put(self, row: Tensor) -> None:
        buffers = list(self.buffers())
        for buffer, piece in zip(buffers, row.split(list(map(len, buffers))), strict=True):
            buffer.copy_(piece)
