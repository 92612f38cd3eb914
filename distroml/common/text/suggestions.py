"""Introspection of Struct fields, and suggestions for misspelled node settings and specification fields."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator
from typing import Any, get_args, get_origin

import msgspec
from msgspec import Struct

MAX_SHOWN = 100
"""The maximum length of an unknown name in an error message."""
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
"""Map from other tools' names for a field or choice to ours, both normalized by ``_plain``."""
_UNKNOWN = re.compile(r"unknown field `(.*?)`", re.DOTALL)


def unknown_field(text: str) -> str | None:
    """Extract the name from a msgspec "unknown field" message. Return None for any other message."""
    match = _UNKNOWN.search(text)
    return match[1][:MAX_SHOWN] if match else None


def meant(name: str, known: Iterable[str]) -> str:
    """Return a suggestion such as " (perhaps max_restarts was meant)", or "" if no known name is similar.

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
    """Normalize a name, so that max_restarts, max-restarts and maxRestarts compare equal."""
    return name.replace("_", "").replace("-", "").lower()


def field_paths(kind: type[Struct], parent: str = "") -> Iterator[str]:
    """Yield the dotted path of every field of a Struct, including those of nested Structs."""
    for field in _fields(kind):
        path = f"{parent}{field.encode_name}"
        yield path
        for part in _structs_in(field.type):
            yield from field_paths(part, f"{path}.")


def field_types(kind: type[Struct], parent: str = "") -> Iterator[tuple[str, type]]:
    """Yield the dotted path and type of every scalar field, including optional ones."""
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
    """Return a Struct's fields. The result is cached because msgspec evaluates all annotations on each call."""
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
