"""The steps that all writes share: read the body, name the request for retries, propose, report the outcome."""

from __future__ import annotations

import hashlib
from typing import Any, TypeVar

import msgspec
from msgspec import Struct

from distroml.common.text.suggestions import unknown_field
from distroml.errors import UNDECODABLE, InvalidRequest
from distroml.http.handling.table import Call
from distroml.http.server import limits
from distroml.http.server.problems import from_outcome
from distroml.model.commands import AnyCommand, Outcome

REPLAYED_HEADER = "Idempotent-Replayed"
_Body = TypeVar("_Body", bound=Struct)


async def body_as(call: Call, kind: type[_Body]) -> _Body:
    """The JSON body as ``kind``; none is as good as an empty object.

    Raises:
        InvalidRequest: it is no JSON, or of another shape; names the field.
    """
    body = await limits.read_body(call.request, call.settings)
    try:
        return msgspec.json.decode(body.strip() or b"{}", type=kind)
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
    """What a request with a repeated Idempotency-Key must match."""
    return hashlib.sha256(what.encode(errors="surrogatepass") + b"\n" + body).hexdigest()


def write_fields(call: Call, wish: object = None) -> dict[str, Any]:
    """``key`` and ``request_sha256`` for a command, from the request and its decoded body."""
    request, body = call.request, msgspec.json.encode(wish, order="deterministic")
    return {
        "key": limits.idempotency_key(request),
        "request_sha256": request_digest(f"{request.method} {request.path_qs}", body),
    }


def write_of(call: Call, method: str, path: str = "") -> dict[str, Any]:
    """What a command about one job takes from a request without a body.

    Args:
        path: the part after the job's path.
    """
    return {
        "key": limits.idempotency_key(call.request),
        "request_sha256": request_digest(f"{method} /api/jobs/{call.job_id}{path}"),
        "job_id": call.job_id,
    }


async def proposed(call: Call, command: AnyCommand) -> Outcome:
    """Put a command into the log. Raises the error that it was refused with."""
    return accepted(await call.services.propose(command, call.settings.write_timeout_s))


def accepted(outcome: Outcome) -> Outcome:
    """The outcome of a write. Raises the error that it stands for where it was refused."""
    if outcome.error:
        raise from_outcome(outcome.error, outcome.detail)
    return outcome


def replayed(outcome: Outcome | None) -> dict[str, str]:
    """The header that marks a replayed request."""
    return {REPLAYED_HEADER: "true"} if outcome is not None and outcome.replayed else {}
