"""Extracts samples from a single JSON document, such as the output of pandas' ``to_json``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from distroml.runtime.datasets.formats.csv_layout import unnamed

_WHOLE_NUMBER: Final = re.compile(r"-?[0-9]+")


def orient_of(document: dict[str, Any]) -> str:
    """Detect the pandas orientation of a JSON object, or return an empty string if it could be a single sample."""
    if document.keys() == {"schema", "data"} and type(document["schema"]) is dict:
        return "table" if "fields" in document["schema"] else ""
    if document.keys() - {"index"} == {"columns", "data"} and _are(list, document.values()):
        return "split" if _are(list, document["data"]) else ""
    if not document or not _are(dict, document.values()):
        return ""
    first = next(iter(document.values()))
    if (
        first
        and _are_numbers(first)
        and all(column.keys() == first.keys() for column in document.values())
    ):
        return "columns"
    return "index" if _are_numbers(document) else ""


def advice_on(document: dict[str, Any]) -> str:
    """Suggest the option that would split a JSON object into samples, or return an empty string if none fits."""
    if orient := orient_of(document):
        return f"--orient {orient}"
    for key, value in document.items():
        if type(value) is list and len(value) > 1 and type(value[0]) is dict:
            return f"--records-key {key[:80]!r}"
    values = list(document.values())
    if _are(dict, values) and sum(map(len, values)) > 1:
        return "--orient columns if its keys name fields, or --orient index if they name samples"
    if _are(list, values) and len(set(map(len, values))) == 1 and len(values[0]) > 1:
        return "--orient columns"
    return "--orient index" if len(values) > 1 and _are_numbers(document) else ""


def samples_in(document: Any, orient: str, key: str) -> list[Any]:
    """Return the samples in a document, or under its ``key``. Raise ``ValueError`` if the layout is not ``orient``."""
    if key:
        if type(document) is not dict or key not in document:
            raise ValueError(f"it has no key {key!r}")
        document = document[key]
    try:
        return _READERS[orient](document)
    except (LookupError, TypeError, AttributeError, ValueError):
        raise ValueError(f"it is not laid out as --orient {orient} says") from None


def _are(kind: type, values: Iterable[Any]) -> bool:
    return all(type(value) is kind for value in values)


def _are_numbers(labels: Iterable[Any]) -> bool:
    return all(_WHOLE_NUMBER.fullmatch(str(label)) for label in labels)


def _list(value: Any) -> list[Any]:
    if type(value) is not list:
        raise TypeError
    return value


def _labelled(labels: list[Any], rows: list[dict[str, Any]]) -> list[Any]:
    """Add each row's label as the field ``index``, unless all labels are integers.

    Integer labels are pandas' row numbers, from which a model could learn the order of the rows.
    """
    if _are_numbers(labels):
        return rows
    return [{"index": label, **row} for label, row in zip(labels, rows, strict=True)]


def _by_columns(document: Any) -> list[Any]:
    if _are(list, document.values()):
        return [
            dict(zip(document, row, strict=True)) for row in zip(*document.values(), strict=True)
        ]
    labels = list({label: None for column in document.values() for label in column})
    rows = [{name: column.get(label) for name, column in document.items()} for label in labels]
    return _labelled(labels, rows)


def _by_index(document: Any) -> list[Any]:
    rows = [row if type(row) is dict else {"value": row} for row in document.values()]
    return _labelled(list(document), rows)


def _split(document: Any) -> list[Any]:
    names = [str(name) for name in _list(document["columns"])]
    if len(set(names)) < len(names):
        raise ValueError
    rows = [dict(zip(names, _list(row), strict=True)) for row in _list(document["data"])]
    return _labelled(document.get("index", []), rows)


def _table(document: Any) -> list[Any]:
    rows = _list(document["data"])
    if document["schema"].get("primaryKey") != ["index"]:
        return rows
    return _labelled([row.pop("index") for row in rows], rows)


def _values(document: Any) -> list[Any]:
    return [{unnamed(at): value for at, value in enumerate(_list(row))} for row in _list(document)]


_READERS: Final = {
    "records": _list,
    "columns": _by_columns,
    "index": _by_index,
    "split": _split,
    "table": _table,
    "values": _values,
}
