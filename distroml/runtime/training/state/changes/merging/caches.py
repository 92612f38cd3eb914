"""Finds the buffers and attributes that form one cache or lazy setup, and must not be treated apart.

A table is rebuilt only if its stored length is too small, and a hook is registered only if its flag is unset. Resetting
one part without the other would leave a stale table, or register the hook twice.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace

from distroml.runtime.training.state.changes.place import Place
from distroml.runtime.training.state.changes.reading import Findings
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.source import is_torch
from distroml.runtime.training.state.changes.terms import Key


def index_guards(places: Iterable[Place]) -> dict[Key, list[Place]]:
    """Map each attribute that is assigned under a condition on other attributes to those attributes."""
    guards: dict[Key, list[Place]] = {}
    for place in places:
        for key in _guarded_by(place):
            guards.setdefault(key, []).append(place)
    return guards


def with_local_setup(
    inferred: Mapping[Key, Place], lazy_values: Mapping[Key, Findings]
) -> dict[Key, Place]:
    """Return ``inferred`` with all parts of a layer's lazy setup left to each worker, as under DDP.

    Args:
        lazy_values: the attributes that a layer conditionally sets to a constant or to a table for its input's shape,
            with that layer's findings.
    """
    places, guards = dict(inferred), index_guards(inferred.values())
    tables = {key for key in lazy_values if inferred[key].is_cache}
    unused = {key for key, place in inferred.items() if not place.is_used}
    others = [key for key in lazy_values if key not in tables]
    for key in others:
        if _guards_repeatable_hooks(inferred[key], lazy_values[key], tables, unused):
            places[key] = as_cache(replace(inferred[key], guards=(*inferred[key].guards, None)))
    for key in filter(guards.__contains__, others):
        if all(places[guard.key].is_cache for guard in guards[key]):
            # A number may record that the cache has ever grown, which a new worker cannot tell from its inputs.
            has_history = places[key].holds_number and not places[key].guards
            places[key] = as_cache(places[key], has_history=has_history)
    return places


def _guards_repeatable_hooks(
    flag: Place, found: Findings, tables: set[Key], unused: set[Key]
) -> bool:
    """Return whether the code under a flag registers hooks, and writes only ``tables`` and ``unused`` attributes.

    A new worker runs that code again. It must not do so if the code may also initialize or copy weights.
    """
    if type(flag.value) is not bool or flag.key not in found.hook_guards:
        return False
    written = found.effects.get(flag.key, set())
    # The source analysis marks a flag as used if it decides on a table that is used.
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


def as_cache(place: Place, *, has_history: bool = False) -> Place:
    """Return a copy of ``place`` that each worker maintains for itself."""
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
