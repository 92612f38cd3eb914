"""Hive-style partitions: fields derived from folder names such as ``year=2024/``, for any format."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import unquote

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.interface import Chunk, Rows, Sample, View
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.queries.query import SETTING as QUERY

_SETTING: Final = "partitions"
_OF_TABLES: Final = ("parquet", "arrow")
"""The formats that add partition fields themselves while building a sample, which is faster than ``added``."""
_ONLY_IF_ASKED: Final = ("tokens", "images", "audio")
"""The formats that get partition fields only on request, as their fields are fixed or their folders are classes."""
_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
_INTEGER: Final = re.compile(r"-?[0-9]{1,18}")


def settings_of(
    names: Sequence[str], format: str, parsing: Parsing
) -> tuple[dict[str, Any], list[str]]:
    """Infer the types of the partition fields, and return them as dataset settings along with any warnings.

    Raises:
        InvalidDataset: the folders have different keys, and partitions were requested or the format is Parquet or
            Arrow.
    """
    if parsing.partitions == "none":
        return {}, []
    values_by_file = {
        name: values_of(name) for name in {posixpath.dirname(path): path for path in names}.values()
    }
    first = next((name for name, values in values_by_file.items() if values), "")
    if not first:
        return {}, []
    if other := next(
        (
            name
            for name, values in values_by_file.items()
            if values.keys() != values_by_file[first].keys()
        ),
        "",
    ):
        problem = (
            f"The folders of {min(first, other)!r} and {max(first, other)!r} have different keys"
        )
        if parsing.partitions or format in _OF_TABLES:
            raise InvalidDataset(
                f"{problem}, so their samples would have different fields. Leave one out with --exclude, or give "
                "--partitions none."
            )
        return {}, [f"{problem}, so no fields are made of them."]
    types = dict.fromkeys(
        values_by_file[first], "string" if parsing.partitions == "strings" else "int64"
    )
    casts = parsing.casts or {}
    types |= {key: "string" for key in types if casts.get(key) == "string"}  # 007 keeps its zeros
    for values in values_by_file.values():
        for key, value in values.items():
            if value is not None and not _INTEGER.fullmatch(value):
                types[key] = "string"
    if parsing.partitions:
        return {_SETTING: types}, []
    listed = ", ".join(f"{key} ({kind})" for key, kind in types.items())
    if format in _ONLY_IF_ASKED:
        return {}, [
            f"The names of folders have values of {listed}. To make fields of them, give --partitions typed."
        ]
    return {_SETTING: types}, [
        f"The names of folders add these fields where samples lack them: {listed}. To keep values such as 007 as text, "
        "give --partitions strings; for no such fields, --partitions none."
    ]


def settled(
    format: str, planned: dict[str, Any], own: tuple[Field, ...], settings: dict[str, Any]
) -> tuple[tuple[Field, ...], dict[str, Any]]:
    """Add the partition fields to the files' ``own`` fields and to the dataset's final ``settings``.

    ``planned`` holds the indexing plan's settings. A field stored in the files takes precedence.
    """
    types, taken = planned.get(_SETTING, {}), {field.name for field in own}
    partition_fields = [
        Field(*partition) for partition in sorted(types.items()) if partition[0] not in taken
    ]
    settings = {key: value for key, value in settings.items() if key != _SETTING}
    # Partitions that only repeat the files' fields must not change the digest, except for tables and queries.
    if partition_fields or (types and (format in _OF_TABLES or QUERY in planned)):
        settings[_SETTING] = types
    return (*own, *partition_fields), settings


def constants_of(chunk: Chunk) -> Sample:
    """Return the partition values to add to every sample of a chunk."""
    return constants_for(chunk.file, chunk.settings)


def constants_for(name: str, settings: dict[str, Any]) -> Sample:
    types = settings.get(_SETTING, {})
    values = values_of(name) if types else {}
    return {
        key: int(value) if value is not None and types[key] == "int64" else value
        for key, value in values.items()
    }


def added(rows: Rows, format: str, chunk: Chunk) -> Rows:
    """Wrap decoded rows so that each sample includes its partition values."""
    constants = {} if format in _OF_TABLES else constants_of(chunk)
    return View(rows, lambda row: constants | rows[row]) if constants else rows


def values_of(name: str) -> dict[str, str | None]:
    pairs = (folder.split("=", 1) for folder in name.split("/")[:-1] if "=" in folder[1:])
    return {unquote(key): None if text == _NULL else unquote(text) for key, text in pairs}
