"""OpenID Connect settings, discovery and requests, shared by nodes and clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeVar

from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, Unauthorized, Unavailable
from distroml.security.claims import Grant
from distroml.security.trust import is_confidential, trusting

TIMEOUT_S: Final = 5.0
"""The timeout of a request to the provider; shorter than a client's timeout for a silent node."""
MAX_RESPONSE_BYTES: Final = 2**20
MAX_ERROR_CHARS: Final = 300
_T = TypeVar("_T")


class OidcSettings(Struct, frozen=True, kw_only=True):
    """The OpenID Connect provider whose tokens a node accepts, and how their claims map to roles."""

    issuer: str
    client_id: str
    audience: str
    scopes: str
    roles_claim: str
    grants: tuple[Grant, ...] = ()
    public_client_secret: str = ""
    session_s: int = 0
    """How long a browser stays signed in; 0: as long as its token lasts."""
    authorities: str = ""
    """The PEM certificates of the trusted CAs; empty to use the system's."""


class Endpoints(Struct, frozen=True, kw_only=True):
    """The fields of the provider's discovery document that DistroML uses."""

    issuer: str
    jwks_uri: str
    token_endpoint: str | None = None
    authorization_endpoint: str | None = None
    device_authorization_endpoint: str | None = None
    revocation_endpoint: str | None = None
    scopes_supported: list[str] | None = None


class _OAuthError(Struct):
    error: str
    error_description: str | None = None


class ProviderRefused(Unauthorized):
    """An OAuth error response from the provider, with a ``code`` such as ``invalid_grant``."""

    def __init__(self, code: str, description: str | None) -> None:
        detail = f"{code}: {description}" if description else code
        advice = (
            " The client must be a public one; for Google, set oidc_public_client_secret."
            if "client_secret" in detail
            else ""
        )
        super().__init__(f"The identity provider refused ({detail[:MAX_ERROR_CHARS]}).{advice}")
        self.code = code


async def discover(issuer: str, authorities: str = "") -> Endpoints:
    """Fetch the provider's discovery document. Raises Unavailable if it is unreachable or invalid."""
    url = f"{issuer.rstrip('/')}/.well-known/openid-configuration"
    endpoints = await ask(url, Endpoints, authorities)
    if endpoints.issuer.rstrip("/") != issuer.rstrip("/"):
        raise _unusable(url, f"it calls itself {endpoints.issuer!r}, so oidc_issuer must be that")
    return endpoints


async def ask(
    url: str, kind: type[_T], authorities: str = "", form: Mapping[str, str] | None = None
) -> _T:
    """Send a GET, or a POST of ``form``, and decode the JSON response. Redirects are not followed.

    Raises:
        ProviderRefused: the provider rejected the form.
        Unavailable: the provider cannot be reached securely, or its response is invalid.
    """
    status, raw = await _exchange(url, authorities, form)
    try:
        if status == 200:
            return decode_json(raw or b"{}", type=kind)
        if form is not None and 400 <= status < 500:
            refusal = decode_json(raw, type=_OAuthError)
            raise ProviderRefused(refusal.error, refusal.error_description)
    except UNDECODABLE as error:
        raise _unusable(url, f"HTTP {status} with an unexpected body: {error}") from None
    raise _unusable(url, f"HTTP {status}")


async def _exchange(
    url: str, authorities: str, form: Mapping[str, str] | None
) -> tuple[int, bytes]:
    import aiohttp  # importing it takes longer than the rest of the CLI

    if not is_confidential(url):
        raise _unusable(url, "it is neither https:// nor on this machine")
    timeout, method = aiohttp.ClientTimeout(total=TIMEOUT_S), "GET" if form is None else "POST"
    try:
        async with (
            # Honor HTTPS_PROXY: many clusters have no other route to the internet.
            aiohttp.ClientSession(timeout=timeout, trust_env=url.startswith("https:")) as session,
            session.request(
                method,
                url,
                data=form,
                headers={"Accept": "application/json"},
                ssl=trusting(authorities),
                allow_redirects=False,
            ) as response,
        ):
            raw = bytearray()
            async for chunk in response.content.iter_any():
                raw += chunk
                if len(raw) > MAX_RESPONSE_BYTES:
                    raise _unusable(url, f"its response has more than {MAX_RESPONSE_BYTES} bytes")
            return response.status, bytes(raw)
    except aiohttp.ClientConnectorCertificateError:
        why = "its certificate is not trusted; name its authority with --oidc-ca on nodes, SSL_CERT_FILE on clients"
    except aiohttp.ClientHttpProxyError as error:  # its text may have the proxy's password
        why = f"the proxy returned HTTP {error.status}"
    except (aiohttp.ClientError, OSError, ValueError) as error:
        why = str(error) or f"no response within {TIMEOUT_S:g} s"
    raise _unusable(url, why)


def _unusable(url: str, why: str) -> Unavailable:
    return Unavailable(f"The identity provider at {url} cannot be used: {why[:MAX_ERROR_CHARS]}.")
