"""Getting a token from an identity provider: the device flow (RFC 8628), renewal and revocation.

The device flow needs no browser on this machine, so it works over SSH too. Tokens are checked by the nodes, not here.
"""

from __future__ import annotations

import base64
import time
from asyncio import sleep
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.client.logins import Login, Renewal, Token
from distroml.errors import UNDECODABLE, Unauthorized, Unavailable
from distroml.security.identity_provider import ProviderRefused, ask, discover

DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"
MAX_WAIT_S: Final = 1800.0
MIN_INTERVAL_S: Final = 1.0
SLOW_DOWN_S: Final = 5.0
RENEW_AT: Final = 0.75
"""The part of its lifetime after which a token is renewed."""
RETRY_RENEWAL_S: Final = 15.0


class _DeviceCode(Struct):
    device_code: str
    user_code: str
    verification_uri: str
    expires_in: float
    verification_uri_complete: str | None = None
    interval: float = 5.0


class _Tokens(Struct):
    access_token: str = ""
    id_token: str | None = None
    refresh_token: str | None = None


class _Times(Struct):
    exp: float
    iat: float | None = None


async def sign_in(
    login: Login, provider: Mapping[str, Any], show: Callable[[str, str], None]
) -> Login:
    """``login`` with a token, once the user has agreed in a browser.

    Args:
        provider: the member ``oidc`` of ``GET /api/sign-in``.
        show: tells the user which URL to open, and the code.

    Raises:
        Unauthorized: the user or the provider refused, or time ran out.
        Unavailable: the provider cannot be reached.
    """
    endpoints = await discover(provider["issuer"])
    if not (endpoints.device_authorization_endpoint and endpoints.token_endpoint):
        raise Unauthorized(
            f"{endpoints.issuer} does not offer the device flow. Have it turned on, or give one of its tokens to "
            "'distroml login' without --oidc."
        )
    renewal = Renewal(
        client_id=provider["client_id"],
        audience=provider["audience"],
        token_endpoint=endpoints.token_endpoint,
        revocation_endpoint=endpoints.revocation_endpoint or "",
    )
    form = {"client_id": renewal.client_id, "scope": provider["scopes"]}
    if not renewal.wants_id_token:
        form["audience"] = renewal.audience
    code = await ask(endpoints.device_authorization_endpoint, _DeviceCode, form=form)
    show(code.verification_uri_complete or code.verification_uri, code.user_code)
    tokens = await _poll(renewal, code)
    if renewal.wants_id_token and not tokens.id_token and tokens.refresh_token:
        # RFC 8628 knows no ID tokens, and some providers (those built on OAuthLib) give the first with a refresh.
        renewal = replace(renewal, refresh_token=tokens.refresh_token)
        tokens = await _refresh(renewal)
    return _with_tokens(login, renewal, tokens)


def is_due(login: Login) -> bool:
    """Whether its token should be renewed before the next request."""
    return login.renewal is not None and login.renewal.due_at <= time.time()


async def renewed(login: Login) -> Login:
    """``login`` with a new token, or with the old one for as long as that is valid and no new one can be had."""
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
    """Have the provider forget the refresh token, if it offers that (RFC 7009)."""
    if renewal.revocation_endpoint:
        form = {
            "token": renewal.refresh_token,
            "token_type_hint": "refresh_token",
            "client_id": renewal.client_id,
        }
        await ask(renewal.revocation_endpoint, object, form=form)


async def _refresh(renewal: Renewal) -> _Tokens:
    form = {
        "grant_type": "refresh_token",
        "refresh_token": renewal.refresh_token,
        "client_id": renewal.client_id,
    }
    return await ask(renewal.token_endpoint, _Tokens, form=form)


async def _poll(renewal: Renewal, code: _DeviceCode) -> _Tokens:
    form = {
        "grant_type": DEVICE_GRANT,
        "device_code": code.device_code,
        "client_id": renewal.client_id,
    }
    left_s, interval_s = min(code.expires_in, MAX_WAIT_S), max(code.interval, MIN_INTERVAL_S)
    outage: Unavailable | None = None
    while (left_s := left_s - interval_s) > 0:
        await sleep(interval_s)
        try:
            return await ask(renewal.token_endpoint, _Tokens, form=form)
        except Unavailable as error:
            outage, interval_s = error, interval_s + SLOW_DOWN_S
        except ProviderRefused as refusal:
            outage = None
            if refusal.code == "expired_token":
                break
            if refusal.code == "slow_down":
                interval_s += SLOW_DOWN_S
            elif refusal.code != "authorization_pending":
                raise
    raise outage or Unauthorized(
        "The code was not confirmed in time; run 'distroml login --oidc' again."
    )


def _with_tokens(login: Login, renewal: Renewal, tokens: _Tokens) -> Login:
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


def _lifetime_s(token: str, now: float) -> float:
    """By the provider's clock alone where possible: that of a laptop may be far off."""
    try:
        _, payload, _ = msgspec.convert(token, Token).split(".")
        times = msgspec.json.decode(base64.urlsafe_b64decode(f"{payload}=="), type=_Times)
    except UNDECODABLE:
        raise Unauthorized(
            "The identity provider gave no JWT that nodes could check. An administrator has to look at "
            "--oidc-audience, and at whether --oidc-scopes has 'openid'."
        ) from None
    return times.exp - (times.iat or now)
