"""Fields in the names of folders, such as ``year=2024/``, as Hive and Spark write them for any format. Pure."""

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
"""These add the fields while they make a sample, which is faster than ``added``."""
_ONLY_IF_ASKED: Final = ("tokens", "images", "audio")
"""Their samples have fixed fields, and folders of images name classes."""
_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
_INTEGER: Final = re.compile(r"-?[0-9]{1,18}")


def settings_of(
    names: Sequence[str], format: str, parsing: Parsing
) -> tuple[dict[str, Any], list[str]]:
    """The types of the fields that folders add, as settings of the dataset, and the warnings about them.

    Raises:
        InvalidDataset: the folders have different keys, and fields are asked for or usual with this format.
    """
    if parsing.partitions == "none":
        return {}, []
    found = {
        name: values_of(name) for name in {posixpath.dirname(one): one for one in names}.values()
    }
    first = next((name for name, values in found.items() if values), "")
    if not first:
        return {}, []
    if other := next(
        (name for name, values in found.items() if values.keys() != found[first].keys()), ""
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
    kinds = dict.fromkeys(found[first], "string" if parsing.partitions == "strings" else "int64")
    casts = parsing.casts or {}
    kinds |= {key: "string" for key in kinds if casts.get(key) == "string"}  # 007 keeps its zeros
    for values in found.values():
        for key, value in values.items():
            if value is not None and not _INTEGER.fullmatch(value):
                kinds[key] = "string"
    if parsing.partitions:
        return {_SETTING: kinds}, []
    listed = ", ".join(f"{key} ({kind})" for key, kind in kinds.items())
    if format in _ONLY_IF_ASKED:
        return {}, [
            f"The names of folders have values of {listed}. To make fields of them, give --partitions typed."
        ]
    return {_SETTING: kinds}, [
        f"The names of folders add these fields where samples lack them: {listed}. To keep values such as 007 as text, "
        "give --partitions strings; for no such fields, --partitions none."
    ]


def settled(
    format: str, planned: dict[str, Any], own: tuple[Field, ...], settings: dict[str, Any]
) -> tuple[tuple[Field, ...], dict[str, Any]]:
    """A dataset's own fields and settings, with those of the folders. A field that the files have wins."""
    kinds, taken = planned.get(_SETTING, {}), {one.name for one in own}
    more = [Field(*one) for one in sorted(kinds.items()) if one[0] not in taken]
    settings = {key: value for key, value in settings.items() if key != _SETTING}
    # Folders that only repeat what the files have change the digest of no other format.
    if more or (kinds and (format in _OF_TABLES or QUERY in planned)):
        settings[_SETTING] = kinds
    return (*own, *more), settings


def constants_of(chunk: Chunk) -> Sample:
    """The values that folders add to each sample of a chunk."""
    return constants_for(chunk.file, chunk.settings)


def constants_for(name: str, settings: dict[str, Any]) -> Sample:
    kinds = settings.get(_SETTING, {})
    values = values_of(name) if kinds else {}
    return {
        key: int(value) if value is not None and kinds[key] == "int64" else value
        for key, value in values.items()
    }


def added(rows: Rows, format: str, chunk: Chunk) -> Rows:
    """The samples that a format has decoded, with the values of their folders."""
    constants = {} if format in _OF_TABLES else constants_of(chunk)
    return View(rows, lambda row: constants | rows[row]) if constants else rows


def values_of(name: str) -> dict[str, str | None]:
    pairs = (folder.split("=", 1) for folder in name.split("/")[:-1] if "=" in folder[1:])
    return {unquote(key): None if text == _NULL else unquote(text) for key, text in pairs}
