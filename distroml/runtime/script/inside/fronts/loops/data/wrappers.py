"""Finds the iterators and objects of which a marked loop's iterable consists."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from types import GeneratorType

from distroml.runtime.script.inside.state.counting import PROGRESS_BARS
from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.user_code import is_user_code

MAX_PARTS = 64


def parts_of(*iterables: object) -> dict[int, object]:
    """Return the iterators and iterable objects that these wrap, and themselves, by id."""
    parts: dict[int, object] = {}
    waiting = list(iterables)
    while waiting and len(parts) < MAX_PARTS:
        if id(part := waiting.pop(0)) not in parts:
            parts[id(part)] = part
            waiting += filter(_is_part, _held_by(part))
    return parts


def roots_of(iterable: object) -> dict[str, object]:
    """Return the roots from which a variable search reaches what an iterable that has not started may use."""
    roots: dict[str, object] = {}
    for number, part in enumerate(parts_of(iterable).values()):
        if type(part) is GeneratorType and (frame := part.gi_frame) is not None:
            if is_user_code(frame.f_globals.get("__name__")):
                roots[f"globals {number}"] = frame.f_globals
                roots[f"arguments {number}"] = dict(frame.f_locals)
        elif info_of(type(part)).is_users:
            roots[f"part {number}"] = part
    return roots


def has_own_code(iterable: object) -> bool:
    """Return whether asking an iterable for an item may run Python code, other than that of a progress bar."""
    for part in parts_of(iterable).values():
        if type(part) is GeneratorType:
            module = part.gi_frame.f_globals.get("__name__", "") if part.gi_frame else ""
        elif (info := info_of(type(part))).kind in ("record", "library"):
            module = info.module
        else:
            continue
        if module.partition(".")[0] not in PROGRESS_BARS:
            return True
    return False


def _held_by(part: object) -> Iterator[object]:
    info = info_of(type(part))
    if info.kind in ("record", "library"):
        yield from members.members_of(part).values()
    elif "__next__" in info.defines and info.package in ("builtins", "itertools"):
        for held in gc.get_referents(part)[:MAX_PARTS]:
            yield from held[:MAX_PARTS] if type(held) is tuple else (held,)


def _is_part(value: object) -> bool:
    info = info_of(type(value))
    is_wrapper = "__iter__" in info.defines and info.kind in ("record", "library")
    return "__next__" in info.defines or (is_wrapper and not info.is_layer)
