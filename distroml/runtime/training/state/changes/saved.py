"""Saves and restores the plain attributes that steps change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.training.state.changes import contents
from distroml.runtime.training.state.changes.place import UNBOUND, Place
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.values.plain_values import Aside, from_plain
from distroml.runtime.training.state.values.stateful import has_state_dict
from distroml.runtime.training.torch_compat import buffer_table

VALUE, ABSENT = "value", "absent"


def dump(places: Places, aside: Aside) -> dict[str, Any]:
    """Serialize the changing attributes by path. Per-worker values and setup flags are left to ``observed``."""
    saved: dict[str, Any] = {}
    candidates = [
        place for place in places.all.values() if _is_state(place) and not places.is_own(place)
    ]
    candidates += [part for cache in places.buffer_caches for part in _rest_of_cache(cache)]
    candidates += [
        place
        for place, mark in places.constants
        if contents.mark_of(place.value) != mark and _is_state(place)
    ]
    carried = places.carried_ids() if candidates else set()
    weights = (
        {parameter.data_ptr() for parameter in places.model.parameters()} if candidates else set()
    )
    for place in candidates:
        if place.name not in place.table:
            saved[place.path] = {ABSENT: True}
        elif contents.is_data(place.value) and not contents.marks_set_up(place, carried):
            plain, own = contents.plain_form(place, aside)
            tensors = own.tensors.values()
            if not own.problems and not any(tensor.data_ptr() in weights for tensor in tensors):
                saved[place.path] = {VALUE: plain}
                aside.tensors |= {name: tensor.detach() for name, tensor in own.tensors.items()}
    return dict(sorted(saved.items()))


def load(
    places: Places, saved: Mapping[str, Any], aside: dict[str, Tensor], device: torch.device | None
) -> None:
    """Restore the output of ``dump``, skipping attributes that this job's code does not track."""
    for place in (*places.all.values(), *(constant for constant, _ in places.constants)):
        entry = saved.get(place.path)
        is_saved = _is_state(place) or place in places.cache_parts
        if entry is None or not is_saved or not contents.is_data(place.value):
            continue
        if ABSENT in entry:
            place.bind(UNBOUND)
        else:
            place.bind(_into(place.value, from_plain(entry[VALUE], aside, device)))


def caches_of(places: Places, module: nn.Module) -> set[str]:
    """Return the attributes of a layer that describe something unsaved, such as a cache's length or a hook's flag."""
    changing = [place for name in vars(module) if (place := places.get(module, name))]
    local = [place for place in changing if place.rule is Rule.LOCAL]
    if any(places.get(module, name) for name, _ in buffer_table(module).items()):
        # The cache is a buffer, which is saved.
        return {place.name for place in local if None in place.guards}
    return {place.name for place in local}


def _rest_of_cache(cache: list[Place]) -> list[Place]:
    """Return the parts of a cache besides its buffers and public scalars, which are saved with the model.

    If one of them cannot be saved, none is returned, so that a new worker fills the cache itself.
    """
    rest = [
        part
        for part in cache
        if part.is_cache and not part.is_buffer
        if part.name.startswith("_") or not isinstance(part.value, contents.SCALARS)
    ]
    return rest if all(contents.is_data(part.value) for part in rest) else []


def _is_state(place: Place) -> bool:
    saves_itself = has_state_dict(place.owner) and not isinstance(place.owner, nn.Module)
    return place.rule is not Rule.LOCAL and not place.is_buffer and not saves_itself


def _into(old: Any, new: Any) -> Any:
    """Copy ``new`` into the objects of ``old`` where possible, since other code may refer to them."""
    if isinstance(new, Tensor):
        fits = isinstance(old, Tensor) and (old.shape, old.dtype) == (new.shape, new.dtype)
        if fits and old.is_leaf and old.is_contiguous():
            old.data.copy_(new.detach())
            return old
        return new.detach().clone().requires_grad_(new.requires_grad)
    if isinstance(new, dict):
        before = dict(old) if isinstance(old, dict) else {}
        items = {key: _into(before.get(key), item) for key, item in new.items()}
        target = old if isinstance(old, dict) else new
        target.clear()
        for key, item in items.items():
            target[key] = item
        return target
    if isinstance(new, list):
        kept = old if isinstance(old, list) else []
        kept[:] = map(_into, [*kept, *[None] * len(new)], new)
        return kept
    return tuple(_into(None, item) for item in new) if isinstance(new, tuple) else new
