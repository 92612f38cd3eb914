"""Gives a cached table and its stored length matching rules, so that neither is merged or reset without the other."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from distroml.runtime.training.state.changes.merging.caches import as_cache
from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.reading import Findings
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.terms import BatchDependence, BatchReduction, Key


def with_matching_lengths(
    inferred: Mapping[Key, Place], findings: Sequence[Findings]
) -> dict[Key, Place]:
    """Return ``inferred`` with each cached table and its length either both merged or both left to each worker."""
    places = dict(inferred)
    for found in findings:
        for key, written in found.effects.items():
            length = inferred.get(key)
            if not (length and key in written and _is_length(length, found)):
                continue
            others = (inferred.get(other) for other in written if other and other != key)
            tables = [other for other in others if other and other.owner is length.owner]
            if filled := [table for table in tables if _is_filled_on_demand(table, key, findings)]:
                parts = _preallocated_parts(length, filled, found)
            else:
                parts = _rebuilt_parts(length, tables, found)
            places |= {part.key: part for part in parts}
    return places


def _is_length(place: Place, found: Findings) -> bool:
    """Return whether a layer overwrites an integer with a value from its input, or with their maximum."""
    value, new = place.value, found.early.get(place.key)
    is_scalar = isinstance(value, Tensor) and value.numel() == 1
    is_integer = type(value) is int or (is_scalar and value.dtype in (torch.int32, torch.int64))
    if not (new and new.needs and place.in_forward and (is_integer or value is None)):
        return False
    return not place.changes_late and (place.key not in new.uses or place.rule is Rule.MAX)


def _is_filled_on_demand(table: Place, length: Key, findings: Sequence[Findings]) -> bool:
    """Return whether rows of ``table`` are written only when ``length`` changes, and need no more of the batch than it."""

    def only_fills(found: Findings) -> bool:
        size = found.early.get(length)
        if size is None or table.key not in found.conditional | found.after_return:
            return False
        is_size = size.needs is BatchDependence.SHAPE or size.over is BatchReduction.EACH
        return is_size and found.early[table.key].needs <= size.needs

    writers = (found for found in findings if table.key in found.early)
    return table.rule is Rule.ELEMENTS and not table.changes_late and all(map(only_fills, writers))


def _preallocated_parts(length: Place, tables: list[Place], found: Findings) -> list[Place]:
    """Return the parts whose rules change in a cache whose ``tables`` are filled on demand."""
    is_saved = any(part.is_saved_buffer for part in (length, *tables))
    only_grows = length.key in found.bounds and length.value is not None
    if is_saved and only_grows and found.positions.isdisjoint(table.key for table in tables):
        # A persistent table must be merged, and then has all rows up to the greatest length.
        return [replace(as_cache(length), rule=Rule.MAX, is_cache=False, is_shared=True)]
    guards = (*length.guards, *((table.owner, table.name) for table in tables))
    return [as_cache(part) for part in (replace(length, guards=guards), *tables)]


def _rebuilt_parts(length: Place, tables: list[Place], found: Findings) -> list[Place]:
    """Return the parts whose rules change in a cache whose ``tables`` are replaced as a whole."""
    is_saved = any(part.is_saved_buffer for part in (length, *tables))
    has_buffer = any(table.rule is Rule.RUNNING and table.key in found.used for table in tables)
    if length.rule is Rule.MAX and has_buffer and not is_saved:
        return [as_cache(length, has_history=True)]
    # A table is no less a cache if each call assigns it again, from the method that maintains it.
    local = [table for table in tables if table.rule is Rule.LOCAL and not table.has_history]
    return [as_cache(table) for table in local] if length.is_cache else []
