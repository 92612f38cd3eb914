"""Names and types of fields, and which one a name that does not exist was perhaps meant to be.

A field is a setting of a node or one of a job specification.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator
from typing import Any, get_args, get_origin

import msgspec
from msgspec import Struct

MAX_SHOWN = 100
"""Characters of such a name that an error repeats."""
_LIKENESS = 0.75
"""Minimum similarity, out of 1. Words that only share an ending, such as precision and compression,
score less."""
_LIKENESS_ELSEWHERE = 0.8
_ALSO_CALLED = {
    "learningrate": "lr",
    "maxsteps": "steps",
    "batch": "batchsize",
    "microbatches": "accumulate",
    "stage": "zerostage",
    "stages": "pipeline",
    "ddp": "dataparallel",
    "zero3": "fsdp",
    "fullyshard": "fsdp",
}
"""What other programs call a field or a choice, in one word."""
_UNKNOWN = re.compile(r"unknown field `(.*?)`", re.DOTALL)


def unknown_field(text: str) -> str | None:
    """The unknown field that a msgspec error names; None for any other error."""
    found = _UNKNOWN.search(text)
    return found[1][:MAX_SHOWN] if found else None


def meant(name: str, known: Iterable[str]) -> str:
    """`` (perhaps max_restarts was meant)``; nothing where nothing comes close.

    Args:
        known: names or dotted paths. The outermost wins a tie, then the first; among inexact matches,
            siblings of ``name`` are preferred.
    """
    import difflib  # needed only for error messages

    parent, _, leaf = name.rpartition(".")
    leaf = _ALSO_CALLED.get(_plain(leaf), _plain(leaf))
    beside: dict[str, str] = {}
    anywhere: dict[str, str] = {}
    for path in sorted(known, key=lambda path: path.count(".")):
        above, _, last = path.rpartition(".")
        anywhere.setdefault(_plain(last), path)
        if above == parent:
            beside[_plain(last)] = path
    for paths, likeness in ((anywhere, 1.0), (beside, _LIKENESS), (anywhere, _LIKENESS_ELSEWHERE)):
        if close := difflib.get_close_matches(leaf, paths, n=1, cutoff=likeness):
            return f" (perhaps {paths[close[0]]} was meant)"
    return ""


def _plain(name: str) -> str:
    """Other programs write max_restarts as max-restarts or maxRestarts."""
    return name.replace("_", "").replace("-", "").lower()


def field_paths(kind: type[Struct], parent: str = "") -> Iterator[str]:
    """Dotted paths of all fields of a Struct and of the Structs in it."""
    for field in _fields(kind):
        path = f"{parent}{field.encode_name}"
        yield path
        for part in _structs_in(field.type):
            yield from field_paths(part, f"{path}.")


def field_types(kind: type[Struct], parent: str = "") -> Iterator[tuple[str, type]]:
    """Dotted path and type of each field that holds one plain value, or null."""
    for field in _fields(kind):
        path = f"{parent}{field.encode_name}"
        for part in _structs_in(field.type):
            yield from field_types(part, f"{path}.")
        plain = [part for part in _parts(field.type) if part in (bool, int, float, str)]
        if len(plain) == 1:
            yield path, plain[0]
        elif plain == [int, float]:
            yield path, float


@functools.cache
def _fields(kind: type[Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Kept, since msgspec evaluates all annotations each time."""
    return msgspec.structs.fields(kind)


def _parts(annotation: Any) -> Iterator[Any]:
    yield annotation
    if get_origin(annotation) is not dict:
        for part in get_args(annotation):
            yield from _parts(part)


def _structs_in(annotation: Any) -> Iterator[type[Struct]]:
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        yield annotation
    for part in get_args(annotation):
        yield from _structs_in(part)
