"""The steps that all write routes share: parse the body, identify retries, propose, and check the outcome."""

from __future__ import annotations

import hashlib
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.common.text.suggestions import unknown_field
from distroml.errors import UNDECODABLE, InvalidRequest
from distroml.http.handling.table import Call
from distroml.http.server import limits
from distroml.http.server.problems import from_outcome
from distroml.model.commands import AnyCommand, Outcome

REPLAYED_HEADER = "Idempotent-Replayed"
_Body = TypeVar("_Body", bound=Struct)


async def body_as(call: Call, kind: type[_Body]) -> _Body:
    """Read the JSON request body and decode it as ``kind``. A missing body is treated as an empty object.

    Raises:
        InvalidRequest: the body is not JSON or does not match ``kind``. The error names the invalid field.
    """
    body = await limits.read_body(call.request, call.settings)
    try:
        return decode_json(body.strip() or b"{}", type=kind)
    except msgspec.ValidationError as error:
        raise _wrong_shape(str(error), kind) from None
    except UNDECODABLE as error:
        raise InvalidRequest(f"The body is not JSON: {error}.") from None


def _wrong_shape(message: str, kind: type[Struct]) -> InvalidRequest:
    text, _, place = message.partition(" - at `")
    where = place.partition("$")[2].strip(".`")
    name = unknown_field(text) or text.partition("missing required field `")[2].rstrip("`")
    field = ".".join(part for part in (where, name) if part)[:200] or None
    if where:
        return InvalidRequest(f"{where}: {text[:300]}.", field=field)
    known = ", ".join(kind.__struct_encode_fields__) or "none"
    return InvalidRequest(f"The body: {text[:300]}; its fields are: {known}.", field=field)


def request_digest(what: str, body: bytes = b"") -> str:
    """Return the hash of a request, which a retry with the same Idempotency-Key must match.

    ``what`` identifies the operation, usually by its method and path.
    """
    return hashlib.sha256(what.encode(errors="surrogatepass") + b"\n" + body).hexdigest()


def write_fields(call: Call, body: object = None) -> dict[str, Any]:
    """Return a command's ``key`` and ``request_sha256`` fields, given the request and its decoded body."""
    request, encoded = call.request, msgspec.json.encode(body, order="deterministic")
    return {
        "key": limits.idempotency_key(request),
        "request_sha256": request_digest(f"{request.method} {request.path_qs}", encoded),
    }


def job_write_fields(call: Call, method: str, path: str = "") -> dict[str, Any]:
    """Return a job command's ``key``, ``request_sha256`` and ``job_id`` fields for a request without a body.

    Args:
        path: the part after the job's path.
    """
    return {
        "key": limits.idempotency_key(call.request),
        "request_sha256": request_digest(f"{method} /api/jobs/{call.job_id}{path}"),
        "job_id": call.job_id,
    }


async def propose_or_raise(call: Call, command: AnyCommand) -> Outcome:
    """Propose a command to the Raft log and return its outcome, or raise the error that it was rejected with."""
    return check_outcome(await call.services.propose(command, call.settings.write_timeout_s))


def check_outcome(outcome: Outcome) -> Outcome:
    """Return the outcome of a write, or raise the corresponding error if the write was rejected."""
    if outcome.error:
        raise from_outcome(outcome.error, outcome.detail)
    return outcome


def replay_headers(outcome: Outcome | None) -> dict[str, str]:
    """Return the ``Idempotent-Replayed`` header if the outcome was replayed, and no headers otherwise."""
    return {REPLAYED_HEADER: "true"} if outcome is not None and outcome.replayed else {}
