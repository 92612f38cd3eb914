"""Error feedback, which adds the residual of compressing a shard's gradients to its next gradients.

A discarded exchange or step leaves the residuals unchanged. Tensors are replaced and never modified in place, so
retaining an older version needs no copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from distroml.runtime.training.communication.staging import on_host
from distroml.runtime.training.gradients.compression.codec import Summand
from distroml.runtime.training.state.train_state import StateBlob

BASIS_PREFIX = "strategy.basis."


def error_prefix(shard: int) -> str:
    """Return the name prefix of a logical shard's error tensors."""
    return f"strategy.error.{shard}."


class ErrorFeedback:
    """The compression errors of one rank's logical shards, which are added to their next gradients."""

    def __init__(self) -> None:
        self._tensors: dict[str, Tensor] = {}
        self._proposed: dict[str, dict[str, Tensor]] = {}
        """The new errors and bases from the current exchange, by parameter, pending ``accept``."""
        self.loss_scale = 1.0
        """The loss scale of the current gradients. Errors are stored unscaled, since the scale changes."""

    # --- within a step -----------------------------------------------------------------------------------------

    @contextmanager
    def step(self) -> Iterator[None]:
        """Restore the stored compression errors and bases if the block raises."""
        before = dict(self._tensors)
        try:
            yield
        except BaseException:
            self._tensors = before
            raise

    def corrected(self, name: str, gradients: Mapping[int, Tensor]) -> Summand:
        """Return a parameter's per-shard gradients with their stored errors added."""
        rows = []
        for shard, gradient in gradients.items():
            row = gradient.to(torch.float32, memory_format=torch.contiguous_format, copy=True)
            error = self._tensors.get(error_prefix(shard) + name)
            if error is not None and error.shape == row.shape:  # the layer may have been replaced
                row.add_(error.to(row.device), alpha=self.loss_scale)
            rows.append(row)
        return Summand(rows, self._tensors.get(BASIS_PREFIX + name))

    def propose(self, name: str, shards: Sequence[int], rest: Summand) -> None:
        """Record the residual that the codec left in ``rest`` as the next error, pending ``accept``."""
        self._proposed[name] = {
            error_prefix(shard) + name: row if self.loss_scale == 1 else row.div_(self.loss_scale)
            for shard, row in zip(shards, rest.rows, strict=True)
        }
        if rest.basis is not None:
            self._proposed[name][BASIS_PREFIX + name] = rest.basis

    def accept(self, sums: Mapping[str, Tensor | None]) -> None:
        """Commit the proposed errors, given the summed gradient of each parameter.

        If any sum is not finite, the update is presumably skipped, so all errors stay unchanged. All ranks have the
        same sums and therefore make the same decision.
        """
        proposed, self._proposed = self._proposed, {}
        used = {name: total for name, total in sums.items() if total is not None}
        if proposed and all(on_host([_is_finite(total) for total in used.values()])):
            for name in used:
                self._tensors |= proposed.get(name, {})

    # --- between steps -----------------------------------------------------------------------------------------

    def piece(self, shard: int) -> StateBlob:
        """Return the errors and bases that another rank needs to take over a logical shard."""
        prefixes = (error_prefix(shard), BASIS_PREFIX)
        tensors = {
            name: tensor for name, tensor in self._tensors.items() if name.startswith(prefixes)
        }
        return StateBlob(tensors, {})

    def load(self, pieces: Iterable[StateBlob]) -> None:
        """Replace all stored errors and bases with those in ``pieces``."""
        self._tensors = {name: tensor for piece in pieces for name, tensor in piece.tensors.items()}
        self._proposed = {}


def _is_finite(gradient: Tensor) -> Tensor:
    values = gradient.coalesce().values() if gradient.is_sparse else gradient
    if values.is_floating_point() and values.numel():
        values = torch.stack(tuple(values.aminmax()))  # one pass, and no tensor of flags
    return values.isfinite().all()
