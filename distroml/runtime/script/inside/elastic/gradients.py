"""Averages gradients at the end of each backward pass, so that the script finds in ``.grad`` what it would under DDP."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.script.inside.elastic.peers import gather
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.buckets import Bucket, make_buckets
from distroml.runtime.training.gradients.compression.feedback import ErrorFeedback
from distroml.runtime.training.gradients.compression.sums import Compressor
from distroml.runtime.training.gradients.layout import BucketSum
from distroml.runtime.training.gradients.reduction import FastSum, OrderedSum
from distroml.spec import Compression

_UNUSED, _SPARSE, _DENSE = range(3)
"""The type of a parameter's gradient on one rank. The maximum over all ranks applies."""
_OUTDATED = 4
"""A flag added to the gradient type if the gradient has changed since it was sent."""
OCCASION = "backward()"

Used = dict[nn.Parameter, int]
"""The parameters that have a gradient on any rank, mapped to the gradient's type."""
Places = dict[int, nn.Parameter]
"""A subset of a bucket's parameters, keyed by their index in the bucket."""


class BackwardWatch:
    """Tracks which parameters receive gradients, using autograd hooks.

    Args:
        arrived: called with a parameter's index when its gradient has been accumulated.
        ended: called before each ``backward()`` returns.
    """

    def __init__(
        self,
        parameters: list[nn.Parameter],
        arrived: Callable[[int], None],
        ended: Callable[[], None],
    ) -> None:
        self._parameters, self._arrived, self._ended = parameters, arrived, ended
        self._touched: set[int] = set()
        self._queued = False
        self._hooks = []
        for index, parameter in enumerate(parameters):
            if parameter.is_floating_point() or parameter.is_complex():
                # Torch rejects hooks on frozen parameters, but any step may unfreeze them.
                trained = parameter.requires_grad
                parameter.requires_grad_(True)
                hook = partial(self._on_gradient, index)
                self._hooks.append(parameter.register_post_accumulate_grad_hook(hook))
                parameter.requires_grad_(trained)

    def take(self) -> set[int]:
        """Return the indexes of the parameters that received gradients since the last call."""
        touched, self._touched, self._queued = self._touched, set(), False
        return touched

    def has_touched(self, parameters: list[nn.Parameter]) -> bool:
        """Return whether any of ``parameters`` received a gradient since the last ``take``."""
        return not {self._parameters[index] for index in self._touched}.isdisjoint(parameters)

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _on_gradient(self, index: int, _: Tensor) -> None:
        self._touched.add(index)
        if not self._queued:
            self._queued = True
            torch_compat.after_backward(self._on_end)
        self._arrived(index)

    def _on_end(self) -> None:
        self._queued = False
        self._ended()


class SumOptions(NamedTuple):
    """The gradient reduction settings of one generation."""

    compression: Compression
    feedback: ErrorFeedback
    is_fast: bool = False
    """Whether the backend may choose the order of the additions."""


class GradientMean:
    """Averages gradients over the ranks of one generation, after the backward pass.

    Raises:
        CollectiveBroken: a rank is gone.
    """

    def __init__(
        self, group: RankGroup, parameters: list[nn.Parameter], options: SumOptions
    ) -> None:
        self._group, self._parameters, self._options = group, parameters, options
        compression, feedback, is_fast = options
        line = group.on(parameters[0].device)
        shards = LogicalShards(group.world_size, group.rank, group.world_size)
        self._sum: BucketSum = FastSum(line, shards) if is_fast else OrderedSum(line, shards)
        self._by_layer = not compression.enabled
        self._names = {parameter: str(index) for index, parameter in enumerate(parameters)}
        self._compressor: Compressor | None = None
        if compression.enabled:
            self._compressor = Compressor(compression, line, shards, group.traffic, feedback)
            self._sum = self._compressor.wrap(self._sum, self._names)
        self._buckets: list[Bucket] = []
        self._placed: set[nn.Parameter] = set()

    @property
    def overlaps(self) -> bool:
        """Whether the current backward pass sends gradients early, and so needs calls to ``arrived``."""
        return False

    def arrived(self, index: int) -> None:
        """Record that a parameter's gradient is ready, in a backward pass that will end with ``average``."""

    @property
    def is_awaited(self) -> bool:
        """Whether other ranks are blocked waiting for gradients of this rank's unfinished backward pass."""
        return False

    def flush(self) -> None:
        """Send the gradients that other ranks are waiting for, with their current values."""

    def end_step(self) -> None:
        """Mark the end of a step, so that the next backward pass counts as the first of a new one."""

    def close(self) -> None:
        """Stop background work at the end of the generation or the loop."""

    def average(self, touched: set[int]) -> None:
        """Average the gradients of all parameters that received one on any rank.

        ``touched`` holds the indexes of those that received one on this rank. Other gradients stay unchanged, even if
        None.
        """
        if self._group.world_size == 1:
            return
        used, _ = self._agree(touched, set())
        needed = self._places_of(used)
        for bucket, places in needed.items():
            self._fill(bucket, places)
            self._sum.reduce(bucket)
            self._deliver(bucket, places, used)
        self._accept(used)

    def _agree(
        self, touched: set[int], outdated: set[nn.Parameter]
    ) -> tuple[Used, set[nn.Parameter]]:
        """Exchange gradient flags with all ranks, and return the used and the outdated parameters.

        A parameter is used if any rank has its gradient, and outdated if any rank changed that gradient after sending
        it.
        """
        local_flags = bytearray(len(self._parameters))
        for index in touched:
            if (gradient := self._parameters[index].grad) is not None:
                local_flags[index] = _SPARSE if gradient.is_sparse else _DENSE
        for index, parameter in enumerate(self._parameters if outdated else ()):
            local_flags[index] |= _OUTDATED * (parameter in outdated)
        rows = gather(self._group, OCCASION, bytes(local_flags))
        flags = np.frombuffer(b"".join(rows), np.uint8).reshape(len(rows), -1)
        paired = zip(self._parameters, (flags % _OUTDATED).max(axis=0).tolist(), strict=True)
        used = {parameter: kind for parameter, kind in paired if kind != _UNUSED}
        return used, {self._parameters[index] for index in np.nonzero(flags >= _OUTDATED)[1]}

    def _places_of(self, used: Used) -> dict[Bucket, Places]:
        """Group the used parameters by bucket, creating buckets for those that have none yet."""
        new = [parameter for parameter in used if parameter not in self._placed]
        self._buckets += make_buckets(new, 1, self._group.world_size, by_layer=self._by_layer)
        self._placed.update(new)
        return {
            bucket: places
            for bucket in self._buckets
            if (
                places := {
                    at: parameter
                    for at, parameter in enumerate(bucket.parameters)
                    if parameter in used
                }
            )
        }

    def _fill(self, bucket: Bucket, places: Places) -> None:
        """Copy the local gradients into the bucket, divided by the world size."""
        for place, parameter in places.items():
            if parameter.grad is None:
                bucket.target(0, place).zero_()
            else:  # divided first, as DDP does: a sum in half precision may overflow
                torch.div(
                    parameter.grad.to_dense(), self._group.world_size, out=bucket.target(0, place)
                )

    def _deliver(self, bucket: Bucket, places: Places, used: Used) -> None:
        """Copy the averaged gradients from the bucket to the parameters' ``.grad``."""
        for place, parameter in places.items():
            _put(parameter, bucket.gradient(place), sparse=used[parameter] == _SPARSE)

    def _accept(self, used: Used) -> None:
        """Commit the compressor's error feedback for the used parameters."""
        if self._compressor is not None:
            self._compressor.accept({parameter: self._names[parameter] for parameter in used})


def _put(parameter: nn.Parameter, mean: Tensor, *, sparse: bool) -> None:
    if sparse:
        parameter.grad = mean.to_sparse(1)
    elif parameter.grad is None or parameter.grad.is_sparse:
        parameter.grad = mean.clone()
    else:
        parameter.grad.copy_(mean)
