"""API representations of callers, sessions and tokens."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct

from distroml.http.views.jobs import Timestamp, timestamp, timestamp_or_none
from distroml.model.accounts import Caller, Role, Token, TokenStatus
from distroml.spec import Name

MAX_ROLES = 64
MAX_LIFETIME_S = 100 * 365 * 86_400

_ROLES_MEANING = "role by project; '*' means all current and future projects"
Roles = Annotated[dict[str, Role], Meta(description=_ROLES_MEANING)]
ProjectOrAll = Annotated[str, Meta(min_length=1, max_length=63)]


class CallerView(Struct, frozen=True, kw_only=True):
    """The identity and roles of the caller who sent the request."""

    accounts: Annotated[bool, Meta(description="whether the cluster requires credentials")]
    name: str
    roles: Roles
    token_id: Annotated[
        str | None, Meta(description="id of the caller's token; null unless the cluster issued it")
    ]
    expires_at: Timestamp | None


class SessionView(Struct, frozen=True, kw_only=True):
    """The sign-in status of a browser."""

    accounts: Annotated[bool, Meta(description="whether the cluster requires credentials")]
    caller: Annotated[
        CallerView | None, Meta(description="the signed-in caller; null if sign-in is required")
    ]
    launcher_host: Annotated[
        str, Meta(description="this host's name under distroml-run; empty on a cluster's node")
    ] = ""


class TokenRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A token to create."""

    name: Name
    roles: Annotated[
        dict[ProjectOrAll, Role],
        Meta(min_length=1, max_length=MAX_ROLES, description=_ROLES_MEANING),
    ]
    expires_in_s: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=MAX_LIFETIME_S,
                description="token lifetime; default: the longest that you may grant",
            ),
        ]
        | None
    ) = None
    secret_sha256: (
        Annotated[
            str,
            Meta(
                pattern=r"^[0-9a-f]{64}\Z",
                description="SHA-256 of a secret of 48 random hexadecimal digits that you generate, so that the token survives a lost response; the token is dml_<token_id>_<secret>. By default the node generates the secret",
            ),
        ]
        | None
    ) = None


class TokenView(Struct, frozen=True, kw_only=True):
    """A token without its secret."""

    token_id: str
    name: str
    roles: Roles
    status: TokenStatus
    created_at: Timestamp
    created_by: str
    expires_at: Timestamp | None
    last_used_at: Annotated[
        Timestamp | None, Meta(description="time of last use; may lag by ten minutes")
    ]
    revoked_at: Timestamp | None


class CreatedToken(TokenView, frozen=True, kw_only=True):
    """A new token."""

    token: Annotated[
        str | None,
        Meta(description="the token, shown only once; null if the request had secret_sha256"),
    ]


class RevokedToken(TokenView, frozen=True, kw_only=True):
    """A revoked token, with the nodes that have not confirmed the revocation."""

    unconfirmed_nodes: Annotated[
        list[str],
        Meta(
            description="nodes that have not confirmed the revocation; they may allow reads for up to their stale_reads_ms"
        ),
    ]


class TokenList(Struct, frozen=True, kw_only=True):
    """Tokens, newest first."""

    tokens: list[TokenView]


def caller_view(caller: Caller) -> CallerView:
    """Build the API representation of an authenticated caller."""
    return CallerView(
        accounts=bool(caller.subject),
        name=caller.name,
        roles=caller.roles,
        token_id=caller.token_id or None,
        expires_at=timestamp_or_none(caller.expires_at),
    )


def token_fields(token: Token, now: float) -> dict[str, Any]:
    """Return a token's fields as keyword arguments for ``TokenView`` and its subclasses."""
    return {
        "token_id": token.token_id,
        "name": token.name,
        "roles": token.roles,
        "status": token.status(now),
        "created_at": timestamp(token.created_at),
        "created_by": token.created_by,
        "expires_at": timestamp_or_none(token.expires_at),
        "last_used_at": timestamp_or_none(token.last_used_at),
        "revoked_at": timestamp_or_none(token.revoked_at),
    }
