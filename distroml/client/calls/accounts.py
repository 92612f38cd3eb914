"""Client methods for tokens and the audit trail."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Literal
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, blocking, new_key
from distroml.errors import InvalidRequest
from distroml.security.tokens import ID_DIGITS, hash_of, new_token

if TYPE_CHECKING:
    from distroml.client import types

    class NewToken(types.TokenView):
        """A ``CreatedToken`` that always includes its secret, because the client generated it."""

        token: str


class AccountCalls(Calls):
    """The ``AsyncClient`` methods for tokens and the audit trail."""

    async def whoami(self) -> types.CallerView:
        """Return the name and roles associated with this client's token."""
        return await self._call("GET", "/api/whoami")

    async def create_token(
        self, name: str, roles: Mapping[str, str], *, expires_in_s: int | None = None
    ) -> NewToken:
        """Create a token. The result's ``token`` is the only copy of its secret.

        The secret is generated locally and only its hash is sent, so a retry after a lost response yields the same
        token.

        Args:
            roles: the role ("read", "submit" or "admin") for each project; the key "*" means all projects.
        """
        token = new_token()
        body = {
            "name": name,
            "roles": dict(roles),
            "expires_in_s": expires_in_s,
            "secret_sha256": hash_of(token),
        }
        created: types.TokenView = await self._call(
            "POST", "/api/tokens", body=msgspec.json.encode(body), key=new_key()
        )
        return {**created, "token": token}

    async def tokens(self, *, project: str | None = None, ended: bool = False) -> types.TokenList:
        """List the tokens that you manage. With ``ended``, include revoked and expired tokens."""
        params = {"project": project, "all": "true" if ended else None}
        return await self._call("GET", "/api/tokens", params=params)

    async def revoke_token(self, token_id: str, *, force: bool = False) -> types.RevokedToken:
        """Revoke a token on all nodes.

        Raises:
            Conflict: it is the cluster's last admin token, and ``force`` is not set.
        """
        if len(token_id) != ID_DIGITS:  # in particular, keep a full token out of the URL
            raise InvalidRequest(
                f"Give the token's id: the {ID_DIGITS} characters between its underscores."
            )
        path = f"/api/tokens/{quote(token_id, safe='')}"
        return await self._call("DELETE", path, params={"force": "true" if force else None})

    async def audit(
        self,
        *,
        project: str | None = None,
        who: str | None = None,
        action: str | None = None,
        target: str | None = None,
        outcome: Literal["ok", "refused"] | None = None,
        since: datetime | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> types.AuditPage:
        """Return one page of the audit trail, newest first: ``{"records": [...], "next_cursor": ...}``."""
        params = {
            "project": project,
            "who": who,
            "action": action,
            "target": target,
            "outcome": outcome,
            "since": since.astimezone().isoformat() if since else None,
            "limit": limit,
            "cursor": cursor,
        }
        return await self._call("GET", "/api/audit", params=params)


class BlockingAccountCalls:
    """Synchronous versions of the ``AccountCalls`` methods, for ``Client``."""

    whoami = blocking(AccountCalls.whoami)
    create_token = blocking(AccountCalls.create_token)
    tokens = blocking(AccountCalls.tokens)
    revoke_token = blocking(AccountCalls.revoke_token)
    audit = blocking(AccountCalls.audit)
