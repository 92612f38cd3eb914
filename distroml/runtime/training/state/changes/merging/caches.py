"""Finds the buffers and attributes that form one cache or lazy setup, and must not be treated apart.

A table is rebuilt only if its stored length is too small, and a hook is registered only if its flag is unset. Resetting
one part without the other would leave a stale table, or register the hook twice.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.reading import Findings
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.source import is_torch
from distroml.runtime.training.state.changes.terms import BatchDependence, BatchReduction, Key


def index_guards(places: Iterable[Place]) -> dict[Key, list[Place]]:
    """Map each attribute that is assigned under a condition on other attributes to those attributes."""
    guards: dict[Key, list[Place]] = {}
    for place in places:
        for key in _guarded_by(place):
            guards.setdefault(key, []).append(place)
    return guards


def with_local_setup(
    inferred: Mapping[Key, Place], constants: Mapping[Key, Findings]
) -> dict[Key, Place]:
    """Return ``inferred`` with all parts of a layer's lazy setup left to each worker, as under DDP.

    Args:
        constants: the attributes that a layer conditionally sets to a constant or to a table for its input's shape, with
            that layer's findings.
    """
    places, guards = dict(inferred), index_guards(inferred.values())
    tables = {key for key in constants if inferred[key].is_cache}
    unused = {key for key, place in inferred.items() if not place.is_used}
    others = [key for key in constants if key not in tables]
    for key in others:
        if _guards_repeatable_hooks(inferred[key], constants[key], tables, unused):
            places[key] = _as_cache(replace(inferred[key], guards=(*inferred[key].guards, None)))
    for key in filter(guards.__contains__, others):
        if all(places[guard.key].is_cache for guard in guards[key]):
            # A number may record that the cache has ever grown, which a new worker cannot tell from its inputs.
            has_history = places[key].holds_number and not places[key].guards
            places[key] = _as_cache(places[key], has_history=has_history)
    return places


def with_matching_lengths(
    inferred: Mapping[Key, Place], findings: Iterable[Findings]
) -> dict[Key, Place]:
    """Return ``inferred`` with each cached table and its length either both merged or both left to each worker."""
    places = dict(inferred)
    for found in findings:
        for key, written in found.effects.items():
            if key in written and key in inferred and _is_length(inferred[key], found):
                others = (inferred.get(other) for other in written if other and other != key)
                tables = [other for other in others if other and other.owner is inferred[key].owner]
                places |= {part.key: part for part in _matched(inferred[key], tables, found)}
    return places


def _is_length(place: Place, found: Findings) -> bool:
    """Return whether a layer overwrites an integer with a value from its input, or with their maximum."""
    value, new = place.value, found.early.get(place.key)
    is_integer = type(value) is int or (
        isinstance(value, Tensor)
        and value.numel() == 1
        and value.dtype in (torch.int32, torch.int64)
    )
    if not (new and new.needs and place.in_forward and (is_integer or value is None)):
        return False
    return not place.changes_late and (place.key not in new.uses or place.rule is Rule.MAX)


def _matched(length: Place, tables: list[Place], found: Findings) -> list[Place]:
    """Return the parts of a cache whose rules must change, given the ``tables`` that ``length`` decides on."""
    is_saved = any(part.is_saved_buffer for part in (length, *tables))
    new = found.early[length.key]
    is_size = new.needs is BatchDependence.SHAPE or new.over is BatchReduction.EACH
    if is_size and any(table.rule is Rule.ELEMENTS for table in tables):
        # The first rows of a preallocated table are filled. Merged, it has all rows up to the greatest length.
        if is_saved:
            return [replace(_as_cache(length), rule=Rule.MAX, is_cache=False, is_shared=True)]
        rows = [table for table in tables if table.rule is Rule.ELEMENTS]
        guards = (*length.guards, *((table.owner, table.name) for table in rows))
        return [_as_cache(part) for part in (replace(length, guards=guards), *rows)]
    is_rebuilt = any(table.rule is Rule.RUNNING and table.key in found.used for table in tables)
    if length.rule is Rule.MAX and is_rebuilt and not is_saved:
        return [_as_cache(length, has_history=True)]
    if length.is_cache:
        # A table may also be assigned unconditionally, from the method that maintains it.
        return [
            _as_cache(table)
            for table in tables
            if table.rule is Rule.LOCAL and not table.has_history
        ]
    return []


def _guards_repeatable_hooks(
    flag: Place, found: Findings, tables: set[Key], unused: set[Key]
) -> bool:
    """Return whether the code under a flag registers hooks, and writes only ``tables`` and ``unused`` attributes.

    A new worker runs that code again. It must not do so if the code may also initialize or copy weights.
    """
    if type(flag.value) is not bool or flag.key not in found.hook_guards:
        return False
    written = found.effects.get(flag.key, set())
    # The flag of a table counts as used wherever the table is.
    return written - unused <= ({flag.key, *tables} if written & tables else set())


def buffer_caches(
    places: Mapping[Key, Place], guards: Mapping[Key, list[Place]]
) -> list[list[Place]]:
    """Return the parts of each cache that a layer keeps in buffers, including attributes such as a length."""
    by_owner: dict[int, dict[Key, Place]] = defaultdict(dict)
    for key, place in places.items():
        if place.is_cache or place.guards or key in guards:
            by_owner[key[0]][key] = place

    def belongs_to(parts: Mapping[Key, Place], place: Place) -> bool:
        related = {*_guarded_by(place), *(guard.key for guard in guards.get(place.key, ()))}
        has_no_rule = place.rule in (Rule.LOCAL, Rule.RUNNING) and not place.is_declared
        return has_no_rule and None not in place.guards and related <= parts.keys()

    caches = []
    for parts in by_owner.values():
        buffers = [place for place in parts.values() if place.is_buffer]
        is_described = len(buffers) < len(parts) or any(buffer.guards for buffer in buffers)
        if buffers and is_described and all(belongs_to(parts, place) for place in parts.values()):
            caches.append(list(parts.values()))
        elif all(place.is_shared or place.is_saved_buffer for place in parts.values()):
            # A merged length is rolled back like any merged value.
            caches += [
                [buffer]
                for buffer in buffers
                if buffer.rule is Rule.RUNNING
                and not buffer.is_shared
                and not is_torch(type(buffer.owner))
            ]
    return caches


def _guarded_by(place: Place) -> set[Key]:
    return {(id(owner), name) for owner, name in filter(None, place.guards)}


def _as_cache(place: Place, *, has_history: bool = False) -> Place:
    rule = Rule.RUNNING if place.is_buffer else Rule.LOCAL
    return replace(
        place,
        rule=rule,
        is_cache=True,
        has_history=has_history,
        is_shared=False,
        is_checked=False,
        problem="",
    )
