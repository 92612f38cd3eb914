"""Generation of the OpenAPI 3.1 document from the route table and the Structs that the handlers use.

Parameters come from query Structs, bodies and responses from msgspec's JSON schemas, and error responses from
``refusals``, so nothing is declared twice.
"""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Iterable, Sequence
from http import HTTPStatus
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from distroml.http.handling.refusals import Refusal, refusals
from distroml.http.handling.table import Access, ResponseSpec, Route
from distroml.http.server.limits import BYTES_TYPE, JOB_ID_PATTERN, JSON_TYPE, KEY_HEADER
from distroml.http.server.problems import PROBLEM_TYPE, Problem
from distroml.http.streams.messages import MESSAGES
from distroml.http.views.spec_schema import annotate

_REF = "#/components/schemas/{name}"
_DESCRIPTION = """\
Every node gives the same responses; a write sent to any of them goes through the replicated log.

- A cluster with accounts asks for `Authorization: Bearer`; `x-access` of an operation names the role that it needs.
  What belongs to a project of which the caller is no member is treated as if it did not exist.
- Errors are RFC 9457 problem documents; `field` names the offending place.
- Writes take `Idempotency-Key`: a retry with the same key has the effect of one request, and its response carries
  `Idempotent-Replayed: true`.
- In `JobSpec`, `x-scope` says which jobs may set a field (`scripts`, `adapters` or `both`), and `x-choices` lists its values.
- Times are RFC 3339 strings in UTC with milliseconds.
- Each response carries `X-DistroML-Node` (the responding node), `X-DistroML-Index` (log index applied there) and
  `X-Request-Id`.
- Streams end with a message of type `end`. Each message that could be missed has a `cursor`, with which the stream
  can be resumed at any node. A reader that does not keep up is closed with code 1013 and may resume.
"""
_BYTES = {BYTES_TYPE: {"schema": {"type": "string", "format": "binary"}}}
_EVENT: dict[str, Any] = {
    "description": "One Server-Sent Event; its id is a cursor",
    "type": "object",
    "required": ["data"],
    "properties": {
        "event": {"type": "string"},
        "id": {"type": "string"},
        "data": {
            "type": "string",
            "contentMediaType": JSON_TYPE,
            "contentSchema": {"$ref": _REF.format(name="StreamMessage")},
        },
    },
}
_PATH_PARAMETERS: dict[str, Any] = {
    "job_id": Annotated[str, Meta(pattern=JOB_ID_PATTERN)],
    "step": Annotated[int, Meta(ge=0)],
}
"""The types of path parameters that many routes share. Others are declared in ``Route.parameters``."""
_SECURITY_SCHEMES = {
    "token": {
        "type": "http",
        "scheme": "bearer",
        "description": "A token of the cluster, or a JWT of its OpenID Connect provider. A browser exchanges it for a cookie with POST /api/session.",
    },
}
_PROBLEM_HEADERS = {401: "WWW-Authenticate", 429: "Retry-After"}


def document(routes: Iterable[Route], version: str) -> bytes:
    """Return the OpenAPI document for the routes, serialized as JSON."""
    routes = tuple(routes)
    bodies = _bodies(routes)
    schemas, components = msgspec.json.schema_components(bodies, ref_template=_REF)
    # Before Python 3.13, docstrings keep their indentation, which Markdown renders as code.
    for schema in components.values():
        if "description" in schema:
            schema["description"] = inspect.cleandoc(schema["description"])
    schema_of = dict(zip(map(_key, bodies), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(
            route, schema_of, refusals(route)
        )
    components["StreamMessage"] = {
        "description": "One text frame of a stream, or the data of one Server-Sent Event",
        "anyOf": [schema_of[_key(kind)] for kind in MESSAGES],
    }
    components["MetricMessage"]["additionalProperties"] = {"type": ["number", "null"]}
    annotate(components)
    components["Problem"]["additionalProperties"] = True
    encoded = msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {"title": "DistroML", "version": version, "description": _DESCRIPTION},
            "paths": paths,
            "components": {"schemas": components, "securitySchemes": _SECURITY_SCHEMES},
        }
    )
    # JSON Schema uses ECMAScript regular expressions, which do not support \Z.
    return encoded.replace(rb'\\Z"', b'$"')


def _bodies(routes: Sequence[Route]) -> list[Any]:
    kinds: list[Any] = [Problem, *MESSAGES]
    for route in routes:
        kinds += [route.body, *(response.body for response in route.responses)]
    return list({_key(kind): kind for kind in kinds if kind is not None}.values())


def _key(kind: Any) -> str:
    return repr(kind)


def _operation(
    route: Route, schema_of: dict[str, Any], refused: Iterable[Refusal]
) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.summary,
        "description": inspect.getdoc(route.handler) or "",
        "tags": [route.tag],
        "parameters": _parameters(route),
        "responses": _responses(route, schema_of, refused),
        "x-access": route.access.value,
    }
    if route.access is not Access.PUBLIC:
        operation["security"] = [{name: []} for name in _SECURITY_SCHEMES]
    if route.body is not None:
        operation["requestBody"] = {
            "required": route.body_required,
            "content": {JSON_TYPE: {"schema": schema_of[_key(route.body)]}},
        }
    elif route.takes_bytes:
        operation["requestBody"] = {"required": True, "content": _BYTES}
    return operation


def _parameters(route: Route) -> list[dict[str, Any]]:
    kinds = _PATH_PARAMETERS | route.parameters
    parameters: list[dict[str, Any]] = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "schema": msgspec.json.schema(kinds.get(name, str)),
        }
        for name in re.findall(r"{(\w+)}", route.path)
    ]
    for field in msgspec.structs.fields(route.query):
        schema = _without_null(msgspec.json.schema(field.type))
        if field.default not in (None, (), msgspec.NODEFAULT):
            schema["default"] = field.default
        parameter = {"name": field.encode_name, "in": "query", "required": field.required}
        description = schema.pop("description", None)
        if description:
            parameter["description"] = description
        parameters.append(parameter | {"schema": schema})
    if route.write:
        schema = {"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[!-~]+$"}
        parameters.append({"name": KEY_HEADER, "in": "header", "required": False, "schema": schema})
    return parameters


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    variants = [variant for variant in schema.get("anyOf", ()) if variant.get("type") != "null"]
    return dict(variants[0]) if len(variants) == 1 else dict(schema)


def _responses(
    route: Route, schema_of: dict[str, Any], refused: Iterable[Refusal]
) -> dict[str, Any]:
    responses = {
        str(response.status): _response(response, schema_of) for response in route.responses
    }
    by_status: dict[int, list[Refusal]] = {}
    for kind in refused:
        by_status.setdefault(kind.status, []).append(kind)
    for status, kinds in sorted(by_status.items()):
        meaning = "; ".join(
            dict.fromkeys(f"{kind.title} (/problems/{kind.slug})" for kind in kinds)
        )
        content = {PROBLEM_TYPE: {"schema": schema_of[_key(Problem)]}}
        responses.setdefault(str(status), {"description": meaning, "content": content})
        if header := _PROBLEM_HEADERS.get(status):
            responses[str(status)]["headers"] = {
                header: {"required": True, "schema": {"type": "string"}}
            }
    return responses


def _response(response: ResponseSpec, schema_of: dict[str, Any]) -> dict[str, Any]:
    entry: dict[str, Any] = {"description": response.meaning or HTTPStatus(response.status).phrase}
    if response.content_type == "text/event-stream":
        event = copy.deepcopy(_EVENT)
        if response.body is not None:
            event["properties"]["data"]["contentSchema"] = schema_of[_key(response.body)]
        entry["content"] = {response.content_type: {"schema": event}}
    elif response.body is not None:
        entry["content"] = {response.content_type: {"schema": schema_of[_key(response.body)]}}
    elif response.content_type == BYTES_TYPE:
        entry["content"] = _BYTES
    elif response.content_type != JSON_TYPE:
        entry["content"] = {response.content_type: {"schema": {"type": "string"}}}
    if response.headers:
        entry["headers"] = {name: {"schema": {"type": "string"}} for name in response.headers}
    return entry
