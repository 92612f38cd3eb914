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
from distroml.runtime.training.state.changes.terms import Key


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
            places[key] = _as_cache(replace(places[key], has_history=has_history))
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
    # The flag of a table counts as used wherever the table is.
    return written - unused <= ({flag.key, *tables} if written & tables else set())


def buffer_caches(
    places: Mapping[Key, Place], guards: Mapping[Key, list[Place]]
) -> list[list[Place]]:
    """Return the parts of each cache that a layer keeps in buffers, and describes in attributes such as a length."""
    by_owner: dict[int, dict[Key, Place]] = defaultdict(dict)
    for key, place in places.items():
        if place.is_cache or place.guards or key in guards:
            by_owner[key[0]][key] = place

    def belongs_to(parts: Mapping[Key, Place], place: Place) -> bool:
        related = {*_guarded_by(place), *(guard.key for guard in guards.get(place.key, ()))}
        has_no_rule = place.rule in (Rule.LOCAL, Rule.RUNNING) and not place.is_declared
        return has_no_rule and None not in place.guards and related <= parts.keys()

    return [
        list(parts.values())
        for parts in by_owner.values()
        if {place.is_buffer for place in parts.values()} == {True, False}
        and all(belongs_to(parts, place) for place in parts.values())
    ]


def _guarded_by(place: Place) -> set[Key]:
    return {(id(owner), name) for owner, name in filter(None, place.guards)}


def _as_cache(place: Place) -> Place:
    return replace(place, rule=Rule.LOCAL, is_cache=True, is_shared=False)
