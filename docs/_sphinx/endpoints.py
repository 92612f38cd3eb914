"""The reference of the HTTP API, from the OpenAPI document that every node serves."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from distroml import __version__
from distroml.http.openapi import document
from distroml.http.routes.served import ROUTES
from docs._sphinx.markdown import code, docstring, escaped, table

Json = dict[str, Any]
_LIMITS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "maxLength", "maxItems")


def endpoints() -> Iterator[str]:
    api = json.loads(document(ROUTES, __version__))
    yield api["info"]["description"]
    groups: defaultdict[str, list[tuple[str, Json]]] = defaultdict(list)
    for path, operations in api["paths"].items():
        for method, operation in operations.items():
            groups[operation["tags"][0]].append((f"{method.upper()} {path}", operation))
    for tag, group in groups.items():
        yield f"## {tag.capitalize()}"
        for request, operation in group:
            yield f"### `{request}`"
            yield from _operation(operation)
    yield "## Schemas"
    for name, schema in sorted(api["components"]["schemas"].items()):
        yield f"(schema-{name})=\n### {escaped(name)}"
        yield docstring(schema.get("description", ""))
        required = schema.get("required", ())
        yield table(
            ("field", "type", "default", "limits", "meaning"),
            (
                _row(field, one, is_required=field in required)
                for field, one in schema.get("properties", {}).items()
            ),
        ) or _type(schema)


def _operation(operation: Json) -> Iterator[str]:
    yield f"**{escaped(operation['summary'])}**"
    yield docstring(operation.get("description", ""))
    if access := operation.get("x-access"):
        yield f"Access: `{access}`."
    yield table(
        ("parameter", "type", "default", "limits", "meaning", "in"),
        (
            (*_row(one["name"], one | one["schema"], is_required=one["required"]), one["in"])
            for one in operation.get("parameters", ())
        ),
    )
    if body := operation.get("requestBody"):
        yield f"Request body: {_content(body)}."
    responses = operation["responses"].items()
    yield table(
        ("status", "response", "body"),
        (
            (status, escaped(one["description"]), _content(one))
            for status, one in responses
            if status < "400"
        ),
    )
    errors = "\n".join(
        f"- {status}: {escaped(one['description'])}" for status, one in responses if status >= "400"
    )
    if errors:
        yield f"<details><summary>Errors</summary>\n\n{errors}\n\n</details>"


def _content(message: Json) -> str:
    return " or ".join(
        _type(one["schema"]) if media == "application/json" else code(media)
        for media, one in message.get("content", {}).items()
    )


def _row(name: str, schema: Json, *, is_required: bool) -> tuple[str, ...]:
    merged: Json = {}
    for one in (*schema.get("anyOf", ()), schema):
        merged |= one
    default = code(json.dumps(merged["default"])) if "default" in merged else ""
    return (
        code(name),
        _type(schema),
        "required" if is_required else default,
        ", ".join(f"{limit} {merged[limit]:,}" for limit in _LIMITS if limit in merged),
        escaped(merged.get("description", "")),
    )


def _type(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"{{ref}}`schema-{name}`"
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(map(_type, options))
    if "enum" in schema:
        return ", ".join(map(code, schema["enum"]))
    if schema.get("items"):
        return f"array of {_type(schema['items'])}"
    if isinstance(values := schema.get("additionalProperties"), dict) and values:
        return f"map of {_type(values)}"
    kind = schema.get("type", "any")
    return kind if isinstance(kind, str) else " or ".join(kind)
