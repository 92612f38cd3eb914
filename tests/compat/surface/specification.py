"""What people write into a job specification: fields with types, defaults, ranges and choices."""

from __future__ import annotations

from typing import Any

import msgspec

from distroml.spec import DATASET_OPTIONS, MODEL_OPTIONS, JobSpec, Option
from distroml.spec.checks import CHOICES
from tests.compat.surface.documents import bare, inlined

_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string"}


def record() -> dict[str, Any]:
    """Each top-level field of a specification, and the options of each built-in model and dataset."""
    schema, schemas = msgspec.json.schema_components([JobSpec], ref_template="{name}")
    whole = bare(inlined(schema[0], schemas))
    for path, values in CHOICES.items():
        _field(whole, path)["enum"] = [*values]
    found = msgspec.json.decode(msgspec.json.encode(whole["properties"]))  # tuples as recorded
    for part, tables in (("model", MODEL_OPTIONS), ("dataset", DATASET_OPTIONS)):
        for owner, table in tables.items():
            options = {name: _option(one) for name, one in table.items()}
            found[f"{part}_options of {owner}"] = {"properties": options}
    return found


def _field(schema: dict[str, Any], path: str) -> dict[str, Any]:
    for name in path.split("."):
        (schema,) = [one for one in schema.get("anyOf", [schema]) if "properties" in one]
        schema = schema["properties"][name]
    return schema


def _option(option: Option) -> dict[str, Any]:
    found = {"type": _TYPES[type(option.default)], "default": option.default}
    limits = {"minimum": option.low, "maximum": option.high}
    return found | {name: limit for name, limit in limits.items() if limit is not None}
