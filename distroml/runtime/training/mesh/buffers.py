"""A model's buffers while micro-batches of several logical shards are under way.

Each shard begins with the buffers that the step began with (``statistics``). So a pass works on copies, and what it changed
goes to the rank that reports on the shard.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.statistics import buffers_of
from distroml.runtime.training.torch_compat import buffer_table


class Buffers:
    """Those that a model has at the beginning of a step or an evaluation."""

    def __init__(self, model: nn.Module) -> None:
        self._all = {one.path: one for one in buffers_of(dict(model.named_modules()))}

    @contextmanager
    def copied(self, changed: dict[str, Tensor]) -> Iterator[None]:
        """Let a pass go on from the ``changed`` values, and add its own changes to them."""
        copies = {one.first: changed.get(one.path, one.first).clone() for one in self._all.values()}
        for one in self._all.values():
            buffer_table(one.module)[one.name] = copies[one.first]
        try:
            yield
        finally:
            for path, one in list(self._all.items()):
                present = one.present()
                if present is one.first:  # a cache that has another shape by now
                    del self._all[path]
                    continue
                if path in changed or not _is_same(present, one.first):
                    changed[path] = present.detach()
                buffer_table(one.module)[one.name] = one.first

    def values(self) -> dict[str, Tensor]:
        return {path: one.present() for path, one in self._all.items()}

    def put(self, changed: Mapping[str, Tensor]) -> None:
        """Make the changes to the model's own buffers."""
        for path in changed.keys() & self._all.keys():
            self._all[path].put(changed[path])


def changes(before: Mapping[str, Tensor], now: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The values that are not as ``before``."""
    return {path: one for path, one in now.items() if not _is_same(one, before[path])}


def merged(earlier: Mapping[str, Tensor], own: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The changes of earlier stages and of this one."""
    for path in earlier.keys() & own.keys():
        if not _is_same(earlier[path], own[path]):
            raise DistroMLError(
                f"Two stages of the pipeline change the buffer '{path}'. Give each layer a module of its own, or join those "
                "that share it into one layer of pipeline_layers."
            )
    return {**earlier, **own}


def _is_same(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one, other) or torch.allclose(one, other, rtol=0, atol=0, equal_nan=True)
