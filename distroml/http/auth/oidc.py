"""Verification of OpenID Connect tokens. Only nodes with a provider import this module, and with it PyJWT."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Annotated, Any, Final

import jwt
from msgspec import Meta, Struct

from distroml.common.decoders import convert
from distroml.errors import Unauthorized, Unavailable
from distroml.model.accounts import Caller
from distroml.security.claims import name_of, roles_of, why_no_roles
from distroml.security.identity_provider import OidcSettings, ask, discover

ALGORITHMS: Final = (
    *(f"{kind}{bits}" for kind in ("RS", "PS", "ES") for bits in (256, 384, 512)),
    "EdDSA",
)
"""The accepted signature algorithms, all asymmetric. With HMAC, anyone who can read the keys could sign."""
CLOCK_SKEW_S: Final = 60.0
"""How far the provider's clock may be ahead. Expiry gets no such allowance."""
KEYS_FRESH_S: Final = 300.0
KEYS_USABLE_S: Final = 24 * 3600.0
"""How long cached keys stay valid while the provider is unavailable."""
REFETCH_INTERVAL_S: Final = 5.0
"""The minimum interval between key fetches, so that tokens with unknown keys cannot flood the provider."""
MAX_KEYS: Final = 100
MAX_WITHOUT_ROLES: Final = 100
"""The maximum number of users logged for having no role. With Google, anybody can have a valid token."""
_YEAR_9999: Final = 253_370_764_800
_MALFORMED: Final = (
    jwt.PyJWTError,
    ValueError,
    TypeError,
    LookupError,
    OverflowError,
    RecursionError,
)
"""The exceptions that an invalid token can cause. PyJWT does not wrap all of them."""
_log = logging.getLogger(__name__)

Jwk = dict[str, Any]


class _Jwks(Struct):
    keys: Annotated[list[Jwk], Meta(max_length=MAX_KEYS)]


class _Required(Struct):
    sub: Annotated[str, Meta(min_length=1, max_length=255)]
    exp: Annotated[float, Meta(lt=_YEAR_9999)]


class SigningKeys:
    """The provider's public keys, fetched when they are needed. All requests share one fetch."""

    def __init__(self, settings: OidcSettings, monotonic: Callable[[], float]) -> None:
        self._settings = settings
        self._monotonic = monotonic
        self._keys: list[Jwk] = []
        self._fetched_s = self._tried_s = -math.inf
        self._failure = ""
        self._fetching: asyncio.Task[None] | None = None

    async def known(self) -> list[Jwk]:
        """Return the usable keys, refreshing them if stale. Do not wait for the refresh if the last one failed."""
        if self._age_s() > KEYS_FRESH_S and (fetching := self._begin()) and not self._failure:
            await asyncio.shield(fetching)
        return self._keys if self._age_s() <= KEYS_USABLE_S else []

    async def newer_than(self, since_s: float) -> list[Jwk]:
        """Return keys that were fetched from the provider after the monotonic time ``since_s``.

        Raises:
            Unavailable: the keys cannot be fetched now, so a new key cannot be distinguished from an invalid one.
        """
        if fetching := self._begin():
            await asyncio.shield(fetching)
        if self._fetched_s < since_s:
            raise Unavailable(
                self._failure or "This node does not know the token's key yet; try again shortly."
            )
        return self._keys

    def _age_s(self) -> float:
        return self._monotonic() - self._fetched_s

    def _begin(self) -> asyncio.Task[None] | None:
        """Return the running fetch, starting one if needed, or None if it is too early for another."""
        if self._fetching is None and self._monotonic() - self._tried_s >= REFETCH_INTERVAL_S:
            self._fetching = asyncio.create_task(self._fetch(), name="oidc-keys")
        return self._fetching

    async def _fetch(self) -> None:
        settings = self._settings
        try:
            endpoints = await discover(settings.issuer, settings.authorities)
            jwks = await ask(endpoints.jwks_uri, _Jwks, settings.authorities)
        except Unavailable as error:
            if error.detail != self._failure:
                _log.warning("%s", error.detail)
            self._failure = error.detail
        else:
            self._keys = [key for key in jwks.keys if key.get("use", "sig") == "sig"]
            self._fetched_s, self._failure = self._monotonic(), ""
        finally:
            self._fetching, self._tried_s = None, self._monotonic()


class OidcVerifier:
    """Verifies an identity provider's JWTs and maps their claims to callers."""

    def __init__(
        self, settings: OidcSettings, *, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._settings = settings
        self._monotonic = monotonic
        self._keys = SigningKeys(settings, monotonic)
        issuer = settings.issuer.rstrip("/")
        self._issuers = (issuer, f"{issuer}/")
        self._without_roles: set[str] = set()

    async def verify(self, token: str) -> Caller:
        """Verify a JWT and return the caller that it identifies.

        Raises:
            Unauthorized: the token is not valid for this cluster.
            Unavailable: its key is unknown, and the provider cannot be queried now.
        """
        return self.caller_of(await self.claims_of(token, self._settings.audience))

    async def claims_of(self, token: str, audience: str) -> dict[str, Any]:
        """Verify a JWT for an audience and return its claims. Raises the same errors as ``verify``."""
        try:
            claims = await self._claims(token, audience)
            if convert(claims, _Required).exp <= time.time():
                raise jwt.ExpiredSignatureError
        except _MALFORMED as error:
            raise Unauthorized(self._explain(error, audience)) from None
        return claims

    def caller_of(self, claims: dict[str, Any]) -> Caller:
        """Return the caller described by the claims of a verified token."""
        required = convert(claims, _Required)
        caller = Caller(
            name=name_of(claims),
            roles=roles_of(claims, self._settings.roles_claim, self._settings.grants),
            subject=f"oidc:{required.sub}",
            expires_at=required.exp,
        )
        warned = self._without_roles
        if not caller.roles and caller.subject not in warned and len(warned) < MAX_WITHOUT_ROLES:
            warned.add(caller.subject)
            reason = why_no_roles(claims, self._settings.roles_claim)
            _log.warning("%s has no roles. %s", caller.name, reason)
        return caller

    async def _claims(self, token: str, audience: str) -> dict[str, Any]:
        started_s = self._monotonic()
        unverified = jwt.decode_complete(token, options={"verify_signature": False})
        header = unverified["header"]
        if header.get("alg") not in ALGORITHMS:
            raise jwt.InvalidAlgorithmError
        if unverified["payload"].get("iss") not in self._issuers:  # reject before fetching keys
            raise jwt.InvalidIssuerError
        keys = await self._keys.known()
        try:
            return self._decode(token, header, keys, audience)
        except jwt.InvalidSignatureError:
            if "kid" in header and any(key.get("kid") == header["kid"] for key in keys):
                raise
        return self._decode(token, header, await self._keys.newer_than(started_s), audience)

    def _decode(
        self, token: str, header: dict[str, Any], keys: list[Jwk], audience: str
    ) -> dict[str, Any]:
        algorithm = header["alg"]
        for key in keys:
            if (
                header.get("kid") not in (None, key.get("kid"))
                or key.get("alg", algorithm) != algorithm
            ):
                continue
            with contextlib.suppress(jwt.InvalidKeyError, jwt.InvalidSignatureError):
                return jwt.decode(
                    token,
                    jwt.PyJWK(key, algorithm),
                    algorithms=[algorithm],
                    audience=audience,
                    issuer=self._issuers,
                    leeway=CLOCK_SKEW_S,
                    options={"require": ["exp", "sub"], "enforce_minimum_key_length": True},
                )
        raise jwt.InvalidSignatureError

    def _explain(self, error: Exception, audience: str) -> str:
        """Return the user-facing message for a verification error. PyJWT's own messages may quote the token."""
        match error:
            case jwt.ExpiredSignatureError():
                return "This token has expired; run 'distroml login --oidc' again."
            case jwt.ImmatureSignatureError():
                return "This token is not valid yet; check the clocks of this node and the identity provider."
            case jwt.InvalidIssuerError():
                return f"This token is not from {self._settings.issuer}, the cluster's identity provider."
            case jwt.InvalidAudienceError():
                return f"This token is for another service; its 'aud' must be '{audience}'."
            case jwt.InvalidAlgorithmError():
                return "This token must be signed with an asymmetric algorithm, such as RS256."
            case jwt.InvalidSignatureError():
                return "This token is not signed by a valid key of the identity provider; sign in again."
            case jwt.MissingRequiredClaimError():
                return f"This token is missing the claim '{error.claim}'."
        return "That is neither a token of this cluster nor a well-formed JWT; check that all of it was copied."
