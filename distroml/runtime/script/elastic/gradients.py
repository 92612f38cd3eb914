"""Averages gradients at the end of each backward pass, so that the script finds in ``.grad`` what it would under DDP."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.script.elastic.peers import gather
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
"""What a rank has for a parameter; the largest of all ranks counts."""
_OUTDATED = 4
"""Added to that if the gradient has changed since it was sent."""
OCCASION = "backward()"

Used = dict[nn.Parameter, int]
"""With the kind of gradient that each gets."""
Places = dict[int, nn.Parameter]
"""Some parameters of a bucket, by their place in it."""


class BackwardWatch:
    """Notes which parameters get gradients.

    Args:
        arrived: called with the index of each.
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
        for index, one in enumerate(parameters):
            if one.is_floating_point() or one.is_complex():
                # Torch takes no hook for a frozen parameter, and any step may unfreeze it.
                trained = one.requires_grad
                one.requires_grad_(True)
                hook = partial(self._on_gradient, index)
                self._hooks.append(one.register_post_accumulate_grad_hook(hook))
                one.requires_grad_(trained)

    def take(self) -> set[int]:
        """The indexes of the parameters that got gradients since the last call."""
        touched, self._touched, self._queued = self._touched, set(), False
        return touched

    def has_touched(self, parameters: list[nn.Parameter]) -> bool:
        """Whether one of them got a gradient since ``take``."""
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
    """How the ranks of a generation add up their gradients."""

    compression: Compression
    feedback: ErrorFeedback
    is_fast: bool = False
    """Whether the backend may choose the order of the additions."""
    has_old_ranks: bool = False
    """Whether some rank runs an earlier release, whose buckets and messages all must use then."""


class GradientMean:
    """Averages gradients over the ranks of one generation, after the backward pass.

    Raises:
        CollectiveBroken: a rank is gone.
    """

    def __init__(
        self, group: RankGroup, parameters: list[nn.Parameter], options: SumOptions
    ) -> None:
        self._group, self._parameters, self._options = group, parameters, options
        compression, feedback, is_fast, has_old_ranks = options
        line = group.on(parameters[0].device)
        shards = LogicalShards(group.world_size, group.rank, group.world_size)
        self._sum: BucketSum = (
            FastSum(line, shards) if is_fast else OrderedSum(line, shards, aligns=not has_old_ranks)
        )
        self._by_layer = not (has_old_ranks or compression.enabled)
        self._names = {one: str(index) for index, one in enumerate(parameters)}
        self._compressor: Compressor | None = None
        if compression.enabled:
            self._compressor = Compressor(compression, line, shards, group.traffic, feedback)
            self._sum = self._compressor.wrap(self._sum, self._names)
        self._buckets: list[Bucket] = []
        self._placed: set[nn.Parameter] = set()

    @property
    def overlaps(self) -> bool:
        """Whether the present backward pass has a use for ``arrived``."""
        return False

    def arrived(self, index: int) -> None:
        """A parameter has got a gradient, in a backward pass that will end with ``average``."""

    @property
    def is_awaited(self) -> bool:
        """Whether other ranks wait for gradients of a pass that has not ended here, and come to no other exchange."""
        return False

    def flush(self) -> None:
        """Send those as they are now."""

    def end_step(self) -> None:
        """The next backward pass is the first of a step."""

    def close(self) -> None:
        """End what runs in the background, since the generation or the loop is over."""

    def average(self, touched: set[int]) -> None:
        """Average the gradients that any rank has touched. The others stay as they are, even if
        None."""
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
        """The parameters that are used on any rank, and those that are ``outdated`` on any."""
        mine = bytearray(len(self._parameters))
        for index in touched:
            if (gradient := self._parameters[index].grad) is not None:
                mine[index] = _SPARSE if gradient.is_sparse else _DENSE
        for index, one in enumerate(self._parameters if outdated else ()):
            mine[index] |= _OUTDATED * (one in outdated)
        rows = gather(self._group, OCCASION, bytes(mine))
        told = np.frombuffer(b"".join(rows), np.uint8).reshape(len(rows), -1)
        paired = zip(self._parameters, (told % _OUTDATED).max(axis=0).tolist(), strict=True)
        used = {one: kind for one, kind in paired if kind != _UNUSED}
        return used, {self._parameters[index] for index in np.nonzero(told >= _OUTDATED)[1]}

    def _places_of(self, used: Used) -> dict[Bucket, Places]:
        new = [one for one in used if one not in self._placed]
        self._buckets += make_buckets(new, 1, self._group.world_size, by_layer=self._by_layer)
        self._placed.update(new)
        return {
            bucket: places
            for bucket in self._buckets
            if (places := {at: one for at, one in enumerate(bucket.parameters) if one in used})
        }

    def _fill(self, bucket: Bucket, places: Places) -> None:
        for place, one in places.items():
            if one.grad is None:
                bucket.target(0, place).zero_()
            else:  # divided first, as DDP does: a sum in half precision may overflow
                torch.div(one.grad.to_dense(), self._group.world_size, out=bucket.target(0, place))

    def _deliver(self, bucket: Bucket, places: Places, used: Used) -> None:
        for place, one in places.items():
            _put(one, bucket.gradient(place), sparse=used[one] == _SPARSE)

    def _accept(self, used: Used) -> None:
        if self._compressor is not None:
            self._compressor.accept({one: self._names[one] for one in used})


def _put(parameter: nn.Parameter, mean: Tensor, *, sparse: bool) -> None:
    if sparse:
        parameter.grad = mean.to_sparse(1)
    elif parameter.grad is None or parameter.grad.is_sparse:
        parameter.grad = mean.clone()
    else:
        parameter.grad.copy_(mean)
