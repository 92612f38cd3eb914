"""Writes ``distroml/client/types.py`` from the API's OpenAPI document: ``python -m tests.client.generate_types``."""

from __future__ import annotations

import json
import keyword
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from distroml.http import openapi
from distroml.http.routes.served import ROUTES

Schema = dict[str, Any]

FILE = Path(__file__).parents[2] / "distroml" / "client" / "types.py"
COMMAND = "python -m tests.client.generate_types"
HEADER = f'''\
# Generated from the API's OpenAPI document. Do not edit; run: {COMMAND}
# fmt: off
"""The responses of the HTTP API, for type checkers and editors. At run time each is a plain ``dict``.

A key is ``NotRequired`` where the document does not require it: it has a default, and a node may leave it out.
"""

from typing import Any, Literal, NotRequired, TypedDict
'''
UNTYPED = {"JobSpec"}
"""Callers change a job's specification and submit it again, which takes a ``dict``."""
_SCALARS = {"string": "str", "integer": "int", "number": "float", "boolean": "bool", "null": "None"}


def document() -> Schema:
    """The OpenAPI document that a node serves."""
    served: Schema = json.loads(openapi.document(ROUTES, "0"))
    return served


def source(described: Schema) -> str:
    """The module with a type for each successful JSON response and stream message, and for all that is in one."""
    types = _Types(described["components"]["schemas"])
    # Sorted, so that the order of the routes does not change the file.
    for schema in sorted(_responses(described), key=json.dumps):
        types.annotation(schema)
    return "\n\n".join([HEADER, *types.definitions])


def _responses(described: Schema) -> Iterator[Schema]:
    for operations in described["paths"].values():
        for operation in operations.values():
            for status, response in operation["responses"].items():
                body = response.get("content", {}).get("application/json", {})
                if status.startswith("2") and "schema" in body:
                    yield body["schema"]
                if "text/event-stream" in response.get("content", {}):
                    event = response["content"]["text/event-stream"]["schema"]
                    yield event["properties"]["data"]["contentSchema"]


class _Types:
    """Defines each type before its first use: postponed annotations would hide ``NotRequired`` at run time."""

    def __init__(self, schemas: dict[str, Schema]) -> None:
        self.definitions: list[str] = []
        self._schemas = schemas
        self._defined: set[str] = set()

    def annotation(self, schema: Schema) -> str:
        if "$ref" in schema:
            return self._named(schema["$ref"].rpartition("/")[2])
        if "anyOf" in schema:
            members = dict.fromkeys(map(self.annotation, schema["anyOf"]))
            return " | ".join(sorted(members, key=lambda one: one == "None"))
        if "enum" in schema:
            return f"Literal[{', '.join(map(_literal, schema['enum']))}]"
        match schema.get("type"):
            case None:
                return "Any"
            case "array":
                return f"list[{self.annotation(schema.get('items') or {})}]"
            case "object":
                return f"dict[str, {self.annotation(schema.get('additionalProperties') or {})}]"
            case scalar:
                return _SCALARS[scalar]

    def _named(self, name: str) -> str:
        if name in UNTYPED:
            return "dict[str, Any]"
        if name not in self._defined:
            self.definitions.append(self._definition(name, self._schemas[name]))
            self._defined.add(name)
        return name

    def _definition(self, name: str, schema: Schema) -> str:
        if "properties" not in schema:
            return f"{name} = {self.annotation(schema)}\n"
        keys = {
            key: self.annotation(one)
            if key in schema["required"]
            else f"NotRequired[{self.annotation(one)}]"
            for key, one in schema["properties"].items()
        }
        if all(key.isidentifier() and not keyword.iskeyword(key) for key in keys):
            lines = "".join(f"    {key}: {kind}\n" for key, kind in keys.items())
            return f"class {name}(TypedDict):\n" + (lines or "    pass\n")
        lines = "".join(f'    "{key}": {kind},\n' for key, kind in keys.items())
        return f'{name} = TypedDict("{name}", {{\n{lines}}})\n'


def _literal(value: object) -> str:
    return json.dumps(value) if isinstance(value, str) else repr(value)


if __name__ == "__main__":
    FILE.write_text(source(document()))
