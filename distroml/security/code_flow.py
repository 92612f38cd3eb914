"""The messages of the authorization code flow with PKCE (RFC 7636), which nodes and the command line share."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping
from urllib.parse import urlencode

from msgspec import Struct

from distroml.security.identity_provider import Endpoints
from distroml.security.trust import is_confidential


class Tokens(Struct):
    """The response of a token endpoint."""

    access_token: str = ""
    id_token: str | None = None
    refresh_token: str | None = None


def challenge_of(verifier: str) -> dict[str, str]:
    """Return the PKCE challenge fields of an authorization request for ``verifier``."""
    challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest())
    return {"code_challenge": challenge.decode().rstrip("="), "code_challenge_method": "S256"}


def is_offered(endpoints: Endpoints) -> bool:
    """Return whether the provider supports this flow with an HTTPS or loopback sign-in page."""
    page = endpoints.authorization_endpoint
    return bool(page and is_confidential(page) and endpoints.token_endpoint)


def authorization_url(
    endpoints: Endpoints, wish: Mapping[str, str], redirect_uri: str, state: str
) -> str:
    """Return the authorization URL at which the user signs in.

    ``wish`` holds the remaining query parameters, such as the client id and scopes.
    """
    page = endpoints.authorization_endpoint or ""
    query = {**wish, "response_type": "code", "redirect_uri": redirect_uri, "state": state}
    return f"{page}{'&' if '?' in page else '?'}{urlencode(query)}"


def exchange_of(code: str, redirect_uri: str, verifier: str) -> dict[str, str]:
    """Return the form that exchanges an authorization code for tokens, without the client's fields."""
    return {
        "grant_type": "authorization_code",
        "code": code,
        "redirect_uri": redirect_uri,
        "code_verifier": verifier,
    }
