"""Parsing of JSON, YAML and TOML documents, with uniform handling of duplicate fields and empty documents."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from distroml.common.text import json_text
from distroml.common.text.causes import cause
from distroml.common.text.decoding import Unreadable
from distroml.common.text.values import Types


def parse(
    text: str, form: str, types: Types | None = None, *, may_be_empty: bool = False
) -> dict[str, Any]:
    """Parse a document into a dictionary of fields.

    Args:
        form: ``json``, ``yaml`` or ``toml``.
        types: the types of ambiguous unquoted YAML values.

    Raises:
        Unreadable: the document has a syntax error or a duplicate field, is empty, or is not a mapping.
    """
    try:
        document = _PARSERS[form](text, types or {}) if text.strip() else None
    except Unreadable:
        raise
    except (ValueError, RecursionError) as error:
        reason = f"not valid {form.upper()}: {str(error).rstrip('.')}."
        raise Unreadable(reason + cause(text, form, reason)) from None
    if document is None or (document == {} and form == "toml"):
        if may_be_empty:
            return {}
        raise Unreadable("it is empty; write the fields that differ from their defaults")
    if not isinstance(document, dict):
        raise Unreadable(
            f"it must be a mapping of fields, not {_kind(document)}.{cause(text, form, 'line 1')}"
        )
    return document


def _kind(value: object) -> str:
    if isinstance(value, list):
        return "a list"
    return "a string" if isinstance(value, str) else f"of type {type(value).__name__}"


def _yaml(text: str, types: Types) -> Any:
    from distroml.common.text import yaml_text  # nodes read no YAML

    return yaml_text.parse(text, types)


def _toml(text: str, types: Types) -> Any:
    from distroml.common.text import toml_text  # most commands read no TOML

    return toml_text.parse(text)


_PARSERS: dict[str, Callable[[str, Types], Any]] = {
    "json": lambda text, _: json_text.parse(text),
    "yaml": _yaml,
    "toml": _toml,
}
