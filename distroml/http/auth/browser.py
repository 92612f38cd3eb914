"""Browser sign-in at the identity provider, using the authorization code flow with PKCE.

Nodes store nothing about a pending sign-in. The browser holds one secret in a cookie, from which the state, nonce and
code verifier are derived, so any node can finish the flow.
"""

from __future__ import annotations

import hmac
import math
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from distroml.errors import PermissionDenied, TooManyRequests, Unauthorized, Unavailable
from distroml.model.accounts import Caller
from distroml.security import code_flow
from distroml.security.claims import why_no_roles
from distroml.security.identity_provider import Endpoints, OidcSettings, ask, discover

if TYPE_CHECKING:
    from distroml.http.auth.oidc import OidcVerifier

ENDPOINTS_FRESH_S: Final = 300.0
MAX_REQUESTS: Final = 16
"""The maximum number of concurrent requests to the provider. Unauthenticated users can trigger them."""


class Attempt(Struct, frozen=True):
    """The secret of one sign-in attempt. No derived value reveals the secret or another derived value."""

    secret: str

    @classmethod
    def new(cls) -> Attempt:
        return cls(secrets.token_urlsafe(32))

    @property
    def state(self) -> str:
        return self._derived("state")

    @property
    def nonce(self) -> str:
        return self._derived("nonce")

    @property
    def verifier(self) -> str:
        return self._derived("verifier")

    def _derived(self, purpose: str) -> str:
        key = self.secret.encode(errors="replace")
        return hmac.digest(key, purpose.encode(), "sha256").hex()


class BrowserSignIn:
    """The node's side of the authorization code flow, with which browsers sign in."""

    def __init__(self, settings: OidcSettings, verifier: OidcVerifier) -> None:
        self.session_s = settings.session_s
        self._settings = settings
        self._verifier = verifier
        self._endpoints: Endpoints | None = None
        self._discovered_s = -math.inf
        self._requests = 0

    async def page_for(self, attempt: Attempt, redirect_uri: str) -> str:
        """Return the URL of the provider's sign-in page.

        Raises:
            Unavailable: the provider cannot be reached, or does not support this flow.
        """
        settings, endpoints = self._settings, await self._discovered()
        scopes = dict.fromkeys(["openid", *settings.scopes.split()])
        scopes.pop("offline_access", None)  # a session is not renewed
        params = {
            "client_id": settings.client_id,
            "scope": " ".join(scopes),
            "nonce": attempt.nonce,
        }
        if settings.audience != settings.client_id:
            params["audience"] = settings.audience
        params |= code_flow.challenge_of(attempt.verifier)
        if not code_flow.is_offered(endpoints):
            raise Unavailable(
                f"{endpoints.issuer} does not offer the authorization code flow over HTTPS. Sign in with a token."
            )
        return code_flow.authorization_url(endpoints, params, redirect_uri, attempt.state)

    async def caller_of(self, attempt: Attempt, redirect_uri: str, code: str) -> Caller:
        """Exchange an authorization code for tokens, and return the caller that they identify.

        Raises:
            Unauthorized: the provider rejected the code, or its tokens are not valid for this cluster.
            PermissionDenied: the user has no role.
            Unavailable: the provider cannot be reached.
        """
        settings, endpoints = self._settings, await self._discovered()
        form = code_flow.exchange_of(code, redirect_uri, attempt.verifier)
        form["client_id"] = settings.client_id
        if settings.public_client_secret:
            form["client_secret"] = settings.public_client_secret
        with self._asking():
            tokens = await ask(
                endpoints.token_endpoint or "", code_flow.Tokens, settings.authorities, form
            )
        if not tokens.id_token:
            raise Unauthorized(
                "The identity provider gave no ID token. An administrator has to allow the scope 'openid' for the client."
            )
        claims = await self._verifier.claims_of(tokens.id_token, settings.client_id)
        if claims.get("nonce") != attempt.nonce:
            raise Unauthorized("The identity provider's token is of another sign-in; try again.")
        if settings.audience != settings.client_id:
            claims = await self._verifier.claims_of(tokens.access_token, settings.audience)
        caller = self._verifier.caller_of(claims)
        if not caller.roles:
            raise PermissionDenied(
                f"The identity provider knows you as {caller.name}, but you have no role in this cluster. Ask an "
                f"administrator for one. {why_no_roles(claims, settings.roles_claim)}"
            )
        return caller

    async def _discovered(self) -> Endpoints:
        if self._endpoints is None or time.monotonic() - self._discovered_s > ENDPOINTS_FRESH_S:
            with self._asking():
                self._endpoints = await discover(self._settings.issuer, self._settings.authorities)
            self._discovered_s = time.monotonic()
        return self._endpoints

    @contextmanager
    def _asking(self) -> Iterator[None]:
        """Count one in-flight request to the provider, or raise TooManyRequests at the limit."""
        if self._requests >= MAX_REQUESTS:
            raise TooManyRequests(
                "Too many sign-ins wait for the identity provider; try again shortly.",
                retry_after_s=1,
            )
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1
