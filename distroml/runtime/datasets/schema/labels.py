"""Class labels. Each dataset numbers its own classes, so combined datasets are matched by class name."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
from msgspec.structs import replace

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.index import Field, Summary

Names = tuple[str, ...]
Classes = Mapping[str, Names]
"""The class names of each label field, in label order."""
MAX_SHOWN = 8


def named(fields: tuple[Field, ...], features: Mapping[str, Any]) -> tuple[Field, ...]:
    """Return a file's fields with the class names from its Hugging Face features attached."""
    return tuple(
        replace(field, classes=names) if (names := _named_by(features.get(field.name))) else field
        for field in fields
    )


def _named_by(feature: Any) -> Names:
    """Return the class names of a ``ClassLabel`` feature, which may be nested in lists, or an empty tuple."""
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
    """Attach the files' class names to a dataset's fields. Raise ``InvalidDataset`` if the files disagree."""
    longest: dict[str, tuple[Names, str]] = {}
    for schema, file in schemas.items():
        for field in (field for field in schema if field.classes):
            known, first = longest.setdefault(field.name, (field.classes, file))
            if any(name != other for name, other in zip(field.classes, known, strict=False)):
                raise InvalidDataset(
                    f"The files {first!r} and {file!r} number the classes of {field.name!r} differently: {shown(known)}; and "
                    f"{shown(field.classes)}. Register them as separate datasets (--include, --exclude): a mix goes by the names."
                )
            if len(field.classes) > len(known):
                longest[field.name] = field.classes, file
    return tuple(
        replace(field, classes=longest[field.name][0]) if field.name in longest else field
        for field in fields
    )


def classes_of(summary: Summary) -> Classes:
    if folders := summary.settings.get("classes"):
        return {"label": tuple(folders)}
    return {field.name: field.classes for field in summary.fields if field.classes}


def united(parts: Iterable[Classes]) -> Classes:
    """Merge the classes of a mix's members, independently of the members' order.

    If a member has all classes of a field, its numbering is used. Otherwise the names are sorted.
    """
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
    """Return the class numbering for a mix whose datasets have the classes ``parts``, or raise ``InvalidDataset``.

    ``given`` is the ``classes`` argument of ``Dataset``.
    """
    classes = dict(united(parts))
    if given is False:
        return {
            field: names
            for field, names in classes.items()
            if not any(disagree(names, part.get(field, ())) for part in parts)
        }
    if given is not None and not isinstance(given, Mapping):
        raise InvalidDataset("classes has names by field, such as {'label': ['cat', 'dog']}.")
    for field, names in (given or {}).items():
        if field not in classes:
            raise InvalidDataset(
                f"The dataset does not name the classes of {field!r}, so they cannot be numbered by name. It names those "
                f"of: {', '.join(classes) or 'no field'}."
            )
        if isinstance(names, str) or not all(isinstance(name, str) for name in names):
            raise InvalidDataset(
                f"The classes of {field!r} are a list of names, not {names!r:.60}."
            )
        known = set(names)
        classes[field] = (*names, *(name for name in classes[field] if name not in known))
    return classes


def disagree(first: Names, second: Names) -> bool:
    """Return whether two lists of class names assign different labels to the same class."""
    known = set(first)
    return any(name in known and first[at : at + 1] != (name,) for at, name in enumerate(second))


def renumbering(own: Classes, wanted: Classes) -> dict[str, dict[int, int]]:
    """Map, per field, each label that differs in ``wanted`` to its new value.

    For each field that it has, ``wanted`` must include all class names in ``own``.
    """
    changes = {}
    for field in own.keys() & wanted.keys():
        names = wanted[field]
        numbers = {name: number for number, name in enumerate(names)}
        # A class name may appear twice, as "crane" does in ImageNet.
        moved = {
            at: numbers[name] for at, name in enumerate(own[field]) if names[at : at + 1] != (name,)
        }
        if moved:
            changes[field] = moved
    return changes


def renumbered(value: Any, moved: Mapping[int, int]) -> Any:
    """Apply the mapping ``moved`` to a label or nested labels. Other values, such as -1 and None, are unchanged."""
    if isinstance(value, np.ndarray):
        return np.array(renumbered(value.tolist(), moved), value.dtype)
    if isinstance(value, list):
        return [renumbered(item, moved) for item in value]
    return moved.get(value, value)


def told(what: str, classes: Classes) -> str:
    """Return a message which tells the user that the labels of ``what`` were renumbered."""
    fields = "; ".join(
        f"{field!r} counts through {shown(names)}" for field, names in classes.items()
    )
    return f"The labels of {what} are numbered anew, by the names of their classes: {fields}."


def shown(names: Sequence[str]) -> str:
    return ", ".join(name[:40] for name in names[:MAX_SHOWN]) + ", ..." * (len(names) > MAX_SHOWN)
