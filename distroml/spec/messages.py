"""Error messages for job specifications that cannot be decoded, with the field, the value and the likely mistake."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.text import json_text
from distroml.common.text.causes import cause
from distroml.common.text.decoding import decode
from distroml.common.text.lookalikes import lookalike
from distroml.common.text.suggestions import MAX_SHOWN, field_paths, meant, unknown_field
from distroml.errors import UNDECODABLE, InvalidSpec

NAME_RULE = "1 to 63 letters, digits, '.', '_' or '-'; starts and ends with a letter or digit"

MAX_OPTION_CHARACTERS = 4096
_SOME_OPTION = "[...]"


def wrong_syntax(error: Exception, body: bytes) -> InvalidSpec:
    """Return the error for invalid JSON, with the line and likely cause instead of msgspec's byte offset."""
    text, reason = "", str(error)
    try:
        text = decode(body)
        json_text.parse(text)
    except UNDECODABLE as better:
        reason = str(better)
    hint = cause(text, "json", reason)
    if "(char 0)" in reason:  # it does not even begin like JSON
        hint = " YAML and TOML are for 'distroml submit'."
    return InvalidSpec(f"The job specification is not valid JSON: {reason.rstrip('.')}.{hint}")


def wrong_field(error: msgspec.ValidationError, document: Any, kind: type[Struct]) -> InvalidSpec:
    """Convert a msgspec validation error into an ``InvalidSpec`` with the field's dotted path, its value and a hint."""
    text, _, where = str(error).partition(" - at `")
    where = where.removeprefix("key` in `").rstrip("`")
    field = where.removeprefix("$").lstrip(".") or None
    if field is not None and field.endswith(_SOME_OPTION):
        field = _wrong_option(document, field.removesuffix(_SOME_OPTION))
    unknown = unknown_field(text)
    if unknown is not None:
        field = f"{field}.{unknown}" if field else unknown
        if "." in unknown and field in field_paths(kind):
            parent, _, name = field.rpartition(".")
            return InvalidSpec(
                f"Write {name!r} inside {parent!r}; {field!r} is not a field name.", field=field
            )
        perhaps = meant(field, field_paths(kind))
        others = "" if perhaps else _fields_of(field.rpartition(".")[0], kind)
        return InvalidSpec(
            f"A job specification has no field {field!r}{perhaps}.{lookalike(unknown)}{others}",
            field=field,
        )
    place = f"{field}: " if field else ""
    if "matching regex" in text:
        text = f"Expected {NAME_RULE}"
    value = _given(document, field)
    shown = "" if value is None else f"; {value!r} was given"
    if "got `null`" in text:
        shown = "; leave it out for its default"
        if "Expected `object`" in text:
            shown += "; if it has fields, write them inside it (in YAML, indented)"
    hint = "" if "got `null`" in text else _hint(field, value, kind)
    return InvalidSpec(f"{place}{text}{shown}.{hint}", field=field)


def _hint(field: str | None, value: object, kind: type[Struct]) -> str:
    if (field, value) == ("distributed.zero_stage", 3):
        return " Stage 3 is the strategy 'fsdp'."
    return lookalike(str(value)) + _fields_of(field, kind)


def _fields_of(parent: str | None, kind: type[Struct]) -> str:
    """Return a sentence that lists the fields of the section ``parent``, or "" for the top level, which has too many."""
    paths = (path.rpartition(".") for path in field_paths(kind))
    names = [name for above, _, name in paths if parent and above == parent]
    return f" The fields of {parent} are: {', '.join(names)}." if names else ""


def plain_document(body: bytes) -> Any:
    """Decode ``body`` as untyped JSON. Return None if it is not valid JSON."""
    try:
        return decode_json(body)
    except UNDECODABLE:
        return None


def _wrong_option(document: Any, parent: str) -> str:
    """Return the dotted path of the invalid option below ``parent``, which msgspec does not name, or else ``parent``."""
    options = _at(document, parent)
    fitting = (int, float) if parent == "dataset.mix" else (str, int, float, bool)
    for name, value in options.items() if isinstance(options, dict) else ():
        if type(value) not in fitting or len(str(value)) > MAX_OPTION_CHARACTERS:
            return f"{parent}.{name}"[:MAX_SHOWN]
    return parent


def _given(document: Any, field: str | None) -> str | int | float | None:
    """Return the value at a dotted path for an error message, or None if it is not a short scalar or may hold a
    credential.
    """
    if field is None or field == "checkpointing.store" or field.startswith("tracking"):
        return None
    value = _at(document, field)
    short = isinstance(value, str | int | float) and len(str(value)) <= MAX_SHOWN
    return value if short else None


def _at(document: Any, field: str) -> Any:
    for name in field.split("."):
        document = document.get(name) if isinstance(document, dict) else None
    return document
