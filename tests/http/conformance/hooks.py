"""Loaded by schemathesis: gives each request its token, and keeps it harmless and finite."""

from __future__ import annotations

import json
import os
from typing import Any

import schemathesis

GIVEN = json.loads(os.environ["CONFORMANCE_GIVEN"])
_PLACES = {"store": "local", "stores": [], "add": [], "tracking": None}
"""What stands in for generated places. With no destination added, the node refuses every URL of a webhook."""


def _without_places(body: Any) -> Any:
    if not isinstance(body, dict):
        return body
    return {name: _PLACES.get(name, _without_places(value)) for name, value in body.items()}


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: dict[str, Any]) -> None:
    # An admin of one project, wherever that is enough: the node lets them name no store.
    is_root = case.operation.definition.raw["x-access"] == "cluster-admin"
    token = GIVEN["root" if is_root else "member"]
    case.headers["Authorization"] = f"Bearer {token}"
    if isinstance(case.body, dict):
        case.body = _without_places(case.body)
    elif is_root and isinstance(case.body, bytes):
        case.body = b"\0" + case.body  # surely no JSON
    path = case.path_parameters
    if str(path.get("token_id", "none")) in token:
        path["token_id"] = "another"
    is_stream = case.path.endswith(("/stream", "/events"))
    if case.path == "/api/jobs/stream":
        case.query = {"cursor": "earlier"}  # refused, since this stream never ends
    elif is_stream and str(path.get("job_id")).startswith("job-"):
        path["job_id"] = GIVEN["ended"]  # the stream of a queued job has no end
    elif not is_stream:
        # Generated names hardly ever exist, so half of them become ones that do.
        for name in path.keys() & GIVEN["existing"].keys():
            if len(str(path[name])) % 2:
                path[name] = GIVEN["existing"][name]
