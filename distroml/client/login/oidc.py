"""Getting a token from an identity provider: the device flow (RFC 8628) or the browser flow, renewal and revocation.

The device flow needs no browser on this machine, so it works over SSH too. Tokens are checked by the nodes, not here.
"""

from __future__ import annotations

import base64
import secrets
import time
from asyncio import sleep, wait_for
from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.client.login.credentials_file import Login, Renewal, Token
from distroml.common.decoders import convert, decode_json
from distroml.errors import UNDECODABLE, Unauthorized, Unavailable
from distroml.security import code_flow
from distroml.security.claims import why_no_roles
from distroml.security.code_flow import Tokens
from distroml.security.identity_provider import Endpoints, ProviderRefused, ask, discover

DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"
MAX_WAIT_S: Final = 1800.0
MIN_INTERVAL_S: Final = 1.0
SLOW_DOWN_S: Final = 5.0
RENEW_AT: Final = 0.75
"""The fraction of its lifetime after which a token is renewed."""
RETRY_RENEWAL_S: Final = 15.0
VERIFIER_BYTES: Final = 48
_IF_BLOCKED: Final = "If your organisation blocks the device flow, add --browser."

Show = Callable[[str, str], None]
"""A callback that shows the user a URL to open and a code to confirm. An empty code requires a local browser."""


class _DeviceCode(Struct):
    device_code: str
    user_code: str
    expires_in: float
    verification_uri: str = ""
    verification_url: str = ""
    """Google's name for ``verification_uri``."""
    verification_uri_complete: str | None = None
    interval: float = 5.0


class _Times(Struct):
    exp: float
    iat: float | None = None


async def sign_in(
    login: Login, provider: Mapping[str, Any], show: Show, *, browser: bool = False, port: int = 0
) -> Login:
    """Sign the user in at the identity provider, and return ``login`` with the new token.

    Args:
        provider: the ``oidc`` member of the response to ``GET /api/sign-in``.
        browser: use the browser flow even if the provider offers the device flow.
        port: the local port for the browser flow's redirect; 0 picks a free one.

    Raises:
        Unauthorized: the user or the provider refused, or the sign-in timed out.
        Unavailable: the provider cannot be reached.
    """
    endpoints = await discover(provider["issuer"])
    renewal = Renewal(
        client_id=provider["client_id"],
        client_secret=provider.get("public_client_secret") or "",
        audience=provider["audience"],
        token_endpoint=endpoints.token_endpoint or "",
        revocation_endpoint=endpoints.revocation_endpoint or "",
    )
    params = {"client_id": renewal.client_id, "scope": _scopes(provider["scopes"], endpoints)}
    if not renewal.wants_id_token:
        params["audience"] = renewal.audience
    tokens = None if browser else await _by_device(endpoints, renewal, params, show)
    tokens = tokens or await _by_browser(endpoints, renewal, params, show, port)
    if renewal.wants_id_token and not tokens.id_token and tokens.refresh_token:
        # RFC 8628 does not cover ID tokens. Providers built on OAuthLib issue the first one only on a refresh.
        renewal = replace(renewal, refresh_token=tokens.refresh_token)
        tokens = await _refresh(renewal)
    return _with_tokens(login, renewal, tokens)


def missing_roles_hint(token: str, provider: Mapping[str, Any]) -> str:
    """Explain why an accepted token grants no role. Empty if the nodes are too old to report their roles claim."""
    path = provider.get("roles_claim")
    return why_no_roles(decode_json(_payload(token)), path) if path else ""


async def renewed(login: Login) -> Login:
    """Return ``login`` with a renewed token.

    If renewal fails while the old token is still valid, that token is kept and a retry is scheduled.
    """
    renewal = login.renewal
    assert renewal is not None
    try:
        return _with_tokens(login, renewal, await _refresh(renewal))
    except (Unauthorized, Unavailable) as error:
        if time.time() < renewal.expires_at:
            due_at = min(time.time() + RETRY_RENEWAL_S, renewal.expires_at)
            return replace(login, renewal=replace(renewal, due_at=due_at))
        if isinstance(error, Unavailable):
            raise
        again = f"distroml login --oidc {','.join(login.urls)}"
        raise Unauthorized(f"Your sign-in has ended; run '{again}'. {error.detail}") from None


async def revoke(renewal: Renewal) -> None:
    """Have the provider revoke the refresh token, if it offers that (RFC 7009)."""
    if renewal.revocation_endpoint:
        form = {
            "token": renewal.refresh_token,
            "token_type_hint": "refresh_token",
            **renewal.client,
        }
        await ask(renewal.revocation_endpoint, object, form=form)


async def _refresh(renewal: Renewal) -> Tokens:
    return await _grant(renewal, grant_type="refresh_token", refresh_token=renewal.refresh_token)


async def _grant(renewal: Renewal, **form: str) -> Tokens:
    return await ask(renewal.token_endpoint, Tokens, form=form | renewal.client)


def _scopes(wanted: str, endpoints: Endpoints) -> str:
    """Return the scopes to request, without ``offline_access`` if the provider does not support it.

    Google rejects that scope, and issues a refresh token without it.
    """
    if endpoints.scopes_supported and "offline_access" not in endpoints.scopes_supported:
        return " ".join(scope for scope in wanted.split() if scope != "offline_access")
    return wanted


async def _by_browser(
    endpoints: Endpoints, renewal: Renewal, params: dict[str, str], show: Show, port: int
) -> Tokens:
    from distroml.client.login import (
        loopback,  # imported late: aiohttp is slow to import
    )

    if not code_flow.is_offered(endpoints):
        raise Unauthorized(
            f"{endpoints.issuer} does not offer the device flow or the browser flow that is needed. Have one turned on, or "
            "give one of its tokens to 'distroml login' without --oidc."
        )
    verifier, state = secrets.token_urlsafe(VERIFIER_BYTES), secrets.token_urlsafe()
    challenge = code_flow.challenge_of(verifier)
    async with loopback.listening(port, state) as (redirect_uri, redirect):
        show(code_flow.authorization_url(endpoints, params | challenge, redirect_uri, state), "")
        try:
            response = await wait_for(redirect, MAX_WAIT_S)
        except TimeoutError:
            raise Unauthorized(
                f"No browser came back to {redirect_uri} in time. Over SSH, give --port and forward that port."
            ) from None
    if "code" not in response:
        raise ProviderRefused(response.get("error", "no code"), response.get("error_description"))
    return await _grant(renewal, **code_flow.exchange_of(response["code"], redirect_uri, verifier))


async def _by_device(
    endpoints: Endpoints, renewal: Renewal, params: dict[str, str], show: Show
) -> Tokens | None:
    """Run the device flow and return the tokens, or ``None`` if the provider does not offer it to this client."""
    if not (url := endpoints.device_authorization_endpoint) or not renewal.token_endpoint:
        return None
    proof: dict[str, str] = {}
    try:
        try:
            code = await ask(url, _DeviceCode, form=params)
        except ProviderRefused as refusal:
            if refusal.code != "invalid_request":
                raise
            # RFC 8628 has no PKCE, so send it only after a rejection. Keycloak requires it if the client enforces it.
            proof = {"code_verifier": secrets.token_urlsafe(VERIFIER_BYTES)}
            challenge = code_flow.challenge_of(proof["code_verifier"])
            code = await ask(url, _DeviceCode, form=params | challenge)
    except ProviderRefused as refusal:
        if refusal.code == "unauthorized_client" and endpoints.authorization_endpoint:
            return None
        raise Unauthorized(f"{refusal.detail} {_IF_BLOCKED}") from None
    page = code.verification_uri_complete or code.verification_uri or code.verification_url
    if not page:
        raise Unavailable(
            f"The identity provider at {url} names no page for its code; add --browser."
        )
    show(page, code.user_code)
    return await _poll(renewal, code, proof)


async def _poll(renewal: Renewal, code: _DeviceCode, proof: dict[str, str]) -> Tokens:
    left_s, interval_s = min(code.expires_in, MAX_WAIT_S), max(code.interval, MIN_INTERVAL_S)
    outage: Unavailable | None = None
    while (left_s := left_s - interval_s) > 0:
        await sleep(interval_s)
        try:
            return await _grant(
                renewal, grant_type=DEVICE_GRANT, device_code=code.device_code, **proof
            )
        except Unavailable as error:
            outage, interval_s = error, interval_s + SLOW_DOWN_S
        except ProviderRefused as refusal:
            outage = None
            if refusal.code == "expired_token":
                break
            if refusal.code == "slow_down":
                interval_s += SLOW_DOWN_S
            elif refusal.code != "authorization_pending":
                raise Unauthorized(f"{refusal.detail} {_IF_BLOCKED}") from None
    raise outage or Unauthorized(
        f"The code was not confirmed in time; run 'distroml login --oidc' again. {_IF_BLOCKED}"
    )


def _with_tokens(login: Login, renewal: Renewal, tokens: Tokens) -> Login:
    id_token = tokens.id_token if renewal.wants_id_token else None
    token, now = id_token or tokens.access_token, time.time()
    lifetime_s = _lifetime_s(token, now)
    renewal = replace(
        renewal,
        refresh_token=tokens.refresh_token or renewal.refresh_token,
        due_at=now + lifetime_s * RENEW_AT,
        expires_at=now + lifetime_s,
    )
    return replace(login, token=token, renewal=renewal if renewal.refresh_token else None)


def _payload(token: str) -> bytes:
    _, payload, _ = convert(token, Token).split(".")
    return base64.urlsafe_b64decode(f"{payload}==")


def _lifetime_s(token: str, now: float) -> float:
    """Return a JWT's lifetime, using only the provider's timestamps if possible, as the local clock may be off."""
    try:
        times = decode_json(_payload(token), type=_Times)
    except UNDECODABLE:
        raise Unauthorized(
            "The identity provider gave no JWT that nodes could check. An administrator has to check "
            "--oidc-audience, and whether --oidc-scopes has 'openid'."
        ) from None
    return times.exp - (times.iat or now)
