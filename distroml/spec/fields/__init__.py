"""The field declarations of a job specification (``job`` and ``sections``), and the markers that they use.

``Since`` gives the level that introduced a field, and ``Scope`` the jobs that may set it.

Both go in the field's outermost ``Annotated``, where msgspec ignores them::

    standby: Annotated[bool, Meta(description="..."), Since(4), Scope.SCRIPTS] = True

To add a field:

1. Declare it with a default, a range and a description, from which the reference is generated.
2. Add ``Since`` with the open level, and a ``Scope`` if it applies to scripts. A field without a scope inherits its
   section's.
3. List the values of a choice in ``CHOICES`` in ``spec.checks``, and with their level in ``VALUES`` in
   ``model.levels``. An option of a built-in model or dataset goes into ``OPTIONS`` there.
4. Read it where it takes effect. Checks that need the caller's identity or I/O belong in ``http.routes.job_admission``.
5. In ``tests/spec/test_spec.py``, test that the error for a bad value names the field.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Iterator
from typing import Annotated, Any, NamedTuple, get_args, get_origin

import msgspec
from msgspec import Struct


class Since(Struct, frozen=True):
    """A marker for the cluster level that introduced a field. Unmarked fields belong to the first level."""

    level: int


class Scope(enum.Enum):
    """A marker for the jobs that may set a field. The default is the section's, or else ``ADAPTERS``."""

    SCRIPTS = enum.auto()
    ADAPTERS = enum.auto()
    """Jobs with an entrypoint or a built-in model."""
    BOTH = enum.auto()


class Declaration(NamedTuple):
    """One field of a specification, or of a section in it."""

    path: str
    owner: type[Struct]
    name: str
    level: int | None
    scope: Scope


@functools.cache
def declarations(kind: type[Struct]) -> tuple[Declaration, ...]:
    """Return all fields of ``kind`` and of its sections, in definition order."""
    return tuple(_declarations(kind, "", Scope.ADAPTERS))


def structs_in(annotation: Any) -> Iterator[type[Struct]]:
    """Yield the Struct classes in a type annotation, without descending into their fields."""
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        yield annotation
    for part in get_args(annotation):
        yield from structs_in(part)


def _declarations(kind: type[Struct], parent: str, inherited: Scope) -> Iterator[Declaration]:
    for field in msgspec.structs.fields(kind):
        path = f"{parent}{field.name}"
        inner, *marks = get_args(field.type) if _is_annotated(field.type) else (field.type,)
        if _has_marks(inner):
            raise TypeError(
                f"{path}: Since and Scope belong in the outermost Annotated, as in Annotated[int | None, Since(2)]."
            )
        level = next((mark.level for mark in marks if isinstance(mark, Since)), None)
        scope = next((mark for mark in marks if isinstance(mark, Scope)), inherited)
        yield Declaration(path, kind, field.name, level, scope)
        for section in structs_in(inner):
            yield from _declarations(section, f"{path}.", scope)


def _is_annotated(annotation: Any) -> bool:
    return get_origin(annotation) is Annotated


def _has_marks(annotation: Any) -> bool:
    return isinstance(annotation, Since | Scope) or any(map(_has_marks, get_args(annotation)))
