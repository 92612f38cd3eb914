"""Labels are numbers that each dataset gives to the names of its classes. Where datasets meet, the names count. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
from msgspec.structs import replace

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.index import Field, Summary

Names = tuple[str, ...]
Classes = Mapping[str, Names]
"""By field: the name of each label."""
MAX_SHOWN = 8


def named(fields: tuple[Field, ...], features: Mapping[str, Any]) -> tuple[Field, ...]:
    """The fields of a file with the classes that Hugging Face's features name."""
    return tuple(
        replace(one, classes=names) if (names := _named_by(features.get(one.name))) else one
        for one in fields
    )


def _named_by(feature: Any) -> Names:
    """Of a ``ClassLabel``, or lists of them."""
    while isinstance(feature, list | dict) and feature:
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel":
            names = feature.get("names")
            return tuple(map(_as_text, names)) if isinstance(names, list) else ()
        feature = feature[0] if isinstance(feature, list) else feature.get("feature")
    return ()


def _as_text(name: object) -> str:
    return str(name).encode(errors="replace").decode()


def of_files(
    fields: tuple[Field, ...], schemas: Mapping[tuple[Field, ...], str]
) -> tuple[Field, ...]:
    """A dataset's fields with the classes that its files name. Raises ``InvalidDataset`` where those disagree."""
    longest: dict[str, tuple[Names, str]] = {}
    for schema, file in schemas.items():
        for one in (one for one in schema if one.classes):
            known, first = longest.setdefault(one.name, (one.classes, file))
            if any(mine != other for mine, other in zip(one.classes, known, strict=False)):
                raise InvalidDataset(
                    f"The files {first!r} and {file!r} number the classes of {one.name!r} differently: {shown(known)}; and "
                    f"{shown(one.classes)}. Register them as separate datasets (--include, --exclude): a mix goes by the names."
                )
            if len(one.classes) > len(known):
                longest[one.name] = one.classes, file
    return tuple(
        replace(one, classes=longest[one.name][0]) if one.name in longest else one for one in fields
    )


def classes_of(summary: Summary) -> Classes:
    if folders := summary.settings.get("classes"):
        return {"label": tuple(folders)}
    return {one.name: one.classes for one in summary.fields if one.classes}


def united(parts: Iterable[Classes]) -> Classes:
    """The classes of a mix, however it is written: those of a part that has them all, and else all in sorted order."""
    by_field: dict[str, list[Names]] = {}
    for part in parts:
        for field, names in part.items():
            by_field.setdefault(field, []).append(names)
    return {field: _united(lists) for field, lists in by_field.items()}


def _united(lists: list[Names]) -> Names:
    every = {name for names in lists for name in names}
    return min((names for names in lists if set(names) == every), default=tuple(sorted(every)))


def chosen(
    parts: Sequence[Classes], given: Mapping[str, Sequence[str]] | Literal[False] | None
) -> Classes:
    """As ``Dataset`` takes ``classes``. Raises ``InvalidDataset`` where ``given`` does not fit."""
    found = dict(united(parts))
    if given is False:
        return {
            field: names
            for field, names in found.items()
            if not any(disagree(names, part.get(field, ())) for part in parts)
        }
    if given is not None and not isinstance(given, Mapping):
        raise InvalidDataset("classes has names by field, such as {'label': ['cat', 'dog']}.")
    for field, names in (given or {}).items():
        if field not in found:
            raise InvalidDataset(
                f"The dataset does not name the classes of {field!r}, so they cannot be numbered by name. It names those "
                f"of: {', '.join(found) or 'no field'}."
            )
        if isinstance(names, str) or not all(isinstance(name, str) for name in names):
            raise InvalidDataset(
                f"The classes of {field!r} are a list of names, not {names!r:.60}."
            )
        known = set(names)
        found[field] = (*names, *(name for name in found[field] if name not in known))
    return found


def disagree(one: Names, other: Names) -> bool:
    """Whether a class that both have has two numbers."""
    known = set(one)
    return any(name in known and one[at : at + 1] != (name,) for at, name in enumerate(other))


def renumbering(own: Classes, wanted: Classes) -> dict[str, dict[int, int]]:
    """By field, the labels that change. ``wanted`` has all names of those fields that it has."""
    changes = {}
    for field in own.keys() & wanted.keys():
        names = wanted[field]
        numbers = {name: number for number, name in enumerate(names)}
        # A name may be there twice, as ImageNet's crane is.
        moved = {
            at: numbers[name] for at, name in enumerate(own[field]) if names[at : at + 1] != (name,)
        }
        if moved:
            changes[field] = moved
    return changes


def renumbered(value: Any, moved: Mapping[int, int]) -> Any:
    """A label or lists of them. What is no class stays, such as -1 and None."""
    if isinstance(value, np.ndarray):
        return np.array(renumbered(value.tolist(), moved), value.dtype)
    if isinstance(value, list):
        return [renumbered(one, moved) for one in value]
    return moved.get(value, value)


def told(what: str, classes: Classes) -> str:
    fields = "; ".join(
        f"{field!r} counts through {shown(names)}" for field, names in classes.items()
    )
    return f"The labels of {what} are numbered anew, by the names of their classes: {fields}."


def shown(names: Sequence[str]) -> str:
    return ", ".join(name[:40] for name in names[:MAX_SHOWN]) + ", ..." * (len(names) > MAX_SHOWN)
