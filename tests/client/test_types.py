"""The types of responses say what the API's document says, and cost nothing at run time."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from typing import Any, get_type_hints, is_typeddict

import pytest

from distroml.client import AsyncClient, types
from distroml.client.calls import backups
from distroml.model import backup_file
from distroml.security.tokens import ID_DIGITS
from tests.client import generate_types
from tests.client.generate_types import Schema


def test_the_types_are_those_of_the_openapi_document() -> None:
    if generate_types.FILE.read_text() != generate_types.source(generate_types.document()):
        pytest.fail(
            f"distroml/client/types.py is stale; run: {generate_types.COMMAND}", pytrace=False
        )


def test_the_client_does_not_import_the_types() -> None:
    program = "import sys, distroml.client; sys.exit('distroml.client.types' in sys.modules)"
    root = generate_types.FILE.parents[2]
    subprocess.run([sys.executable, "-c", program], cwd=root, check=True, timeout=60)


def test_keys_that_are_optional_null_or_keywords_keep_their_meaning() -> None:
    row: Schema = {
        "properties": {
            "from": {"anyOf": [{"type": "null"}, {"type": "integer"}]},
            "tags": {"type": "object", "additionalProperties": {"type": "string"}},
        },
        "required": ["from"],
    }
    page = {
        "properties": {"rows": {"type": "array", "items": {"$ref": "#/components/schemas/Row"}}},
        "required": ["rows"],
    }
    content = {"application/json": {"schema": {"$ref": "#/components/schemas/Page"}}}
    document = {
        "paths": {"/rows": {"get": {"responses": {"200": {"content": content}}}}},
        "components": {"schemas": {"Row": row, "Page": page}},
    }
    made: dict[str, Any] = {}
    exec(compile(generate_types.source(document), "types", "exec", dont_inherit=True), made)
    row_type = made["Row"]
    assert get_type_hints(made["Page"]) == {"rows": list[row_type]}
    assert get_type_hints(made["Row"]) == {"from": int | None, "tags": dict[str, str]}
    assert made["Row"].__optional_keys__ == {"tags"}


def test_a_backup_is_described_by_the_fields_of_its_header() -> None:
    more = {"files": int, "size_bytes": int, "missing": backups.MissingFiles}
    assert get_type_hints(backups.BackupDescription) == get_type_hints(backup_file.Header) | more
    assert get_type_hints(backups.MissingFiles) == get_type_hints(backup_file.Missing)


class _Asked(Exception):
    """Ends a method at its first request; has the HTTP method and the path."""


class _Recorder:
    async def call(self, method: str, path: str, **_: object) -> None:
        raise _Asked(method.lower(), path)


_WORKER = {"project": "p", "group": "g", "rank": 0, "session": "s"}
_ARGUMENTS: dict[str, Any] = {
    "step": 1,
    "samples": 1,
    "shard_size": 1,
    "spec": {},
    "worker": _WORKER,
}
_NOT_ITS_FIRST_REQUEST = {"checkpoint_now", "prepare_dataset"}
_RETURNED = {
    name: returned.removeprefix("types.")
    for name, method in inspect.getmembers(AsyncClient, inspect.iscoroutinefunction)
    if (returned := method.__annotations__["return"]).startswith("types.")
    and not name.startswith("_")
}


async def test_each_method_declares_the_response_of_the_route_that_it_calls() -> None:
    paths = generate_types.document()["paths"]
    client = object.__new__(AsyncClient)
    client._transport = _Recorder()
    assert _RETURNED["nodes"] == "NodeList"
    for name, declared in _RETURNED.items():
        assert is_typeddict(getattr(types, declared)), name
        if name in _NOT_ITS_FIRST_REQUEST:
            continue
        method = getattr(client, name)
        arguments = [
            _ARGUMENTS.get(one.name, "a" * ID_DIGITS)
            for one in inspect.signature(method).parameters.values()
            if one.default is one.empty and one.kind is one.POSITIONAL_OR_KEYWORD
        ]
        keywords = {
            one.name: 1
            for one in inspect.signature(method).parameters.values()
            if one.default is one.empty and one.kind is one.KEYWORD_ONLY
        }
        with pytest.raises(_Asked) as asked:
            await method(*arguments, **keywords)
        assert _documented(paths, *asked.value.args) == {declared}, name


def _documented(paths: Schema, method: str, path: str) -> set[str]:
    fitting = (one for one in paths if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", one), path))
    responses = paths[min(fitting, key=lambda one: one.count("{"))][method]["responses"]
    return {
        response["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
        for status, response in responses.items()
        if status.startswith("2")
    }
