"""A model's buffers, and the attributes that shards merge, while micro-batches of several logical shards are in flight.

Each shard begins with the values that the step began with (``statistics``). So a pass works on copies, and what it changed
goes to the rank that reports on the shard.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state.changes.places import Places, places_of
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.shared import shared_of
from distroml.runtime.training.state.changes.source import is_torch


class Buffers:
    """Those that a model has at the beginning of a step or an evaluation.

    Raises:
        DistroMLError: a layer keeps state that cannot be reported.
    """

    def __init__(self, model: nn.Module) -> None:
        places = places_of(model)
        if places is not None:
            _refuse_unreported(places)
        found = shared_of(dict(model.named_modules()), places)
        self._all = {one.path: one for one in found if not one.place.is_checked}
        self._starts = {path: one.present() for path, one in self._all.items()}

    @contextmanager
    def copied(self, changed: dict[str, Tensor], *, is_part: bool = True) -> Iterator[None]:
        """Let a pass continue from the ``changed`` values, and add its own changes to them.

        Args:
            is_part: it is one of a step, so it continues only from those whose rule requires it.
        """
        for path in list(changed) if is_part else ():
            if path in self._all and not self._all[path].rule.goes_on:
                del changed[path]
        before = {path: one.place.value for path, one in self._all.items()}
        for path, one in self._all.items():
            one.lend(changed.get(path, self._starts[path]))
        try:
            yield
        finally:
            for path, one in list(self._all.items()):
                present = one.present()
                if present is one.first:  # a cache that has another shape by now
                    del self._all[path]
                    continue
                if path in changed or not _is_same(present, self._starts[path]):
                    changed[path] = present.detach()
                one.place.table[one.place.name] = before[path]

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


def _refuse_unreported(places: Places) -> None:
    for place in places.all.values():
        is_state = place.in_forward and place.is_used and place.rule is not Rule.LOCAL
        if is_state and not place.is_shared and not place.is_buffer:
            raise DistroMLError(
                f"A layer changes its attribute '{place.path}', which is neither a number nor a tensor of a fixed shape. With pipeline "
                "or tensor parallelism other workers would not learn of it. Keep it in a buffer, or declare it a cache: "
                f'state_rules = {{"{place.path}": "local"}}.'
            )


class Constants:
    """The numbers in the user's layers that no code is known to change. Nobody would report it if a stage did."""

    def __init__(self, model: nn.Module) -> None:
        places = places_of(model)
        self._unexplained = [
            (f"{path}.{name}".lstrip("."), module, name)
            for path, module in model.named_modules()
            if not is_torch(type(module))
            for name, value in vars(module).items()
            if places and type(value) in (int, float) and not places.get(module, name)
        ]

    @contextmanager
    def checked(self) -> Iterator[None]:
        """Wrap the call of a stage."""
        before = [getattr(module, name, None) for _, module, name in self._unexplained]
        yield
        for (path, module, name), value in zip(self._unexplained, before, strict=True):
            if getattr(module, name, None) is not value and getattr(module, name, None) != value:
                raise DistroMLError(
                    f"A layer changes its attribute '{path}'. With pipeline or tensor parallelism other workers learn of that "
                    f'only if the adapter names its rule, as in state_rules = {{"{path}": "once"}}.'
                )
