"""Isolates a model's buffers and merged attributes while micro-batches of several logical shards are in flight.

Each shard starts from the values that the step started with (see ``step.running_stats``). So a pass works on copies,
and its changes go to the rank that reports on the shard.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.merging.tables import is_table
from distroml.runtime.training.state.changes.merging.writes import Unwatched, stamp_of
from distroml.runtime.training.state.changes.place import Place, form_of
from distroml.runtime.training.state.changes.places import Places, places_of
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.shared import Shared, shared_of
from distroml.runtime.training.state.changes.source import is_torch
from distroml.runtime.training.torch_compat import is_lazy_copy, lazy_clone

_STAYS_IN_STAGE = (
    "With pipeline or tensor parallelism, only the workers that compute this layer see the change."
)


class Buffers:
    """A model's buffers at the start of a step or evaluation, of which each pass gets its own copies.

    Raises:
        DistroMLError: a layer keeps state that cannot be reported, and the job is strict.
    """

    def __init__(self, model: nn.Module) -> None:
        places = places_of(model)
        if places is not None:
            _warn_of_unreported(places)
        buffers = shared_of(dict(model.named_modules()), places)
        self._all = {
            buffer.path: buffer
            for buffer in buffers
            if not (buffer.place.is_checked or buffer.is_excluded or buffer.is_local_cache)
        }
        self._starts = {path: buffer.present() for path, buffer in self._all.items()}

    @contextmanager
    def copied(self, changed: dict[str, Tensor], *, is_part: bool = True) -> Iterator[None]:
        """Run a pass on copies of the buffers that start from ``changed``, and add its own changes to ``changed``.

        Args:
            is_part: whether the pass is part of a step. If so, a buffer continues from ``changed`` only if its rule
                requires it.
        """
        for path in list(changed) if is_part else ():
            if path in self._all and not self._all[path].rule.goes_on:
                del changed[path]
        before = {path: buffer.place.value for path, buffer in self._all.items()}
        lent = {
            path: _lend(buffer, changed.get(path, self._starts[path]))
            for path, buffer in self._all.items()
        }
        try:
            yield
        finally:
            for path, buffer in list(self._all.items()):
                is_reported = buffer.place.is_saved_buffer and buffer.place.value is not None
                if buffer.is_reshaped and not is_reported:
                    if not buffer.may_be_cache:
                        notices.warn_of_new_form(buffer.place, _STAYS_IN_STAGE)
                    del self._all[path]
                    continue
                present = buffer.place.value if buffer.is_reshaped else buffer.present()
                is_untouched = present is lent[path] and is_lazy_copy(present)
                if path in changed or not (is_untouched or _is_same(present, self._starts[path])):
                    changed[path] = present.detach()
                    if buffer.is_in_cache:
                        notices.warn_of_merged_cache(buffer.place)
                buffer.place.table[buffer.place.name] = before[path]

    def values(self) -> dict[str, Tensor]:
        return {path: buffer.present() for path, buffer in self._all.items()}

    def put(self, changed: Mapping[str, Tensor]) -> None:
        """Write the ``changed`` values to the model's own buffers."""
        for path in changed.keys() & self._all.keys():
            buffer = self._all[path]
            if form_of(changed[path]) == buffer.form and not buffer.is_reshaped:
                buffer.put(changed[path])
            elif buffer.place.is_saved_buffer:
                buffer.lend(changed[path].to(buffer.first.device))


def _lend(buffer: Shared, values: Tensor) -> Tensor | None:
    """Replace ``buffer`` with a copy of ``values``. For a large constant the copy is copy-on-write, and is returned."""
    if (
        is_table(buffer)
        and not buffer.place.changes_early
        and not isinstance(stamp_of(values), Unwatched)
    ):
        copy = buffer.place.table[buffer.place.name] = lazy_clone(values)
        return copy
    buffer.lend(values)
    return None


def changes(before: Mapping[str, Tensor], now: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors in ``now`` that differ from those in ``before``."""
    return {path: tensor for path, tensor in now.items() if not _is_same(tensor, before[path])}


def merged(earlier: Mapping[str, Tensor], own: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Merge the buffer changes of earlier stages with this stage's, and warn if they conflict."""
    for path in earlier.keys() & own.keys():
        if not _is_same(earlier[path], own[path]):
            guesses.unsure(
                path,
                f"Two stages of the pipeline change the buffer '{path}'.",
                "Only the change of the later stage is kept.",
                "Give each layer a module of its own, or join those that share it into one layer of pipeline_layers.",
            )
    return {**earlier, **own}


def _is_same(first: Tensor, second: Tensor) -> bool:
    if form_of(first) != form_of(second):
        return False
    return torch.equal(first, second) or torch.allclose(
        first, second, rtol=0, atol=0, equal_nan=True
    )


def _warn_of_unreported(places: Places) -> None:
    for place in places.all.values():
        is_state = place.in_forward and place.is_used and not places.is_own(place)
        if is_state and not place.is_shared and not place.is_buffer:
            problem = "is changed by a layer, and is neither a number nor a tensor of a fixed shape"
            notices.warn(place, problem, _STAYS_IN_STAGE, Rule.LOCAL)
            places.differing.add(place.path)


class Constants:
    """Watches numeric attributes of the user's layers that are assumed constant, since stages do not exchange them."""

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
        """Warn if the block, a call of a stage, changes one of the attributes."""
        before = [getattr(module, name, None) for _, module, name in self._unexplained]
        yield
        for (path, module, name), value in zip(self._unexplained, before, strict=True):
            if getattr(module, name, None) is not value and getattr(module, name, None) != value:
                place = Place(module, name, path)
                notices.warn(place, place.why_no_rule, _STAYS_IN_STAGE, Rule.ONCE)
