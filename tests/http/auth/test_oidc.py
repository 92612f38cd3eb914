"""Which tokens of an identity provider count, and how its keys are followed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa

from distroml.errors import Unauthorized, Unavailable
from distroml.http.auth.oidc import KEYS_FRESH_S, KEYS_USABLE_S, REFETCH_INTERVAL_S, OidcVerifier
from distroml.security.identity_provider import MAX_RESPONSE_BYTES
from tests.fake_nodes import Answer, dies, says
from tests.security.provider import CLIENT_ID, Provider, running_provider


class Verifier(OidcVerifier):
    """Its keys age only when a test says so."""

    now_s = 0.0

    def __init__(self, provider: Provider) -> None:
        super().__init__(provider.settings(), monotonic=self._tick)

    def _tick(self) -> float:
        self.now_s += 1e-6
        return self.now_s


@pytest.fixture
async def provider() -> AsyncIterator[Provider]:
    async with running_provider() as provider:
        yield provider


@pytest.fixture
def verifier(provider: Provider) -> Verifier:
    return Verifier(provider)


async def test_many_requests_share_one_fetch(provider: Provider, verifier: Verifier) -> None:
    ends = int(time.time()) + 600
    token = provider.token(exp=ends, aud=["other", CLIENT_ID], iat=int(time.time()) + 30)
    caller, *_ = await asyncio.gather(*(verifier.verify(token) for _ in range(20)))
    assert (caller.name, caller.subject, caller.expires_at) == ("researcher", "oidc:1042", ends)
    assert caller.roles == {"default": "submit"}
    assert provider.count("/keys") == 1


@pytest.mark.parametrize("algorithm", ["RS256", "PS384", "EdDSA"])
async def test_other_algorithms_with_and_without_a_key_id(
    provider: Provider, verifier: Verifier, algorithm: str
) -> None:
    key = (
        ed25519.Ed25519PrivateKey.generate()
        if algorithm == "EdDSA"
        else rsa.generate_private_key(65537, 2048)
    )
    provider.add_key(key, algorithm)
    assert await verifier.verify(provider.token())
    assert await verifier.verify(provider.token(header={}))


@pytest.mark.parametrize(
    ("claims", "said"),
    [
        ({"iss": "another"}, "is not from"),
        ({"iss": None}, "is not from"),
        ({"aud": "wiki"}, "another service"),
        ({"aud": None}, "is missing the claim 'aud'"),
        ({"exp": None}, "is missing the claim 'exp'"),
        ({"exp": 1e300}, "well-formed"),
        ({"exp": []}, "well-formed"),
        ({"nbf": 2**34}, "not valid yet"),
        ({"sub": None}, "is missing the claim 'sub'"),
        ({"sub": ""}, "well-formed"),
    ],
)
async def test_wrong_claims(
    provider: Provider, verifier: Verifier, claims: dict[str, Any], said: str
) -> None:
    with pytest.raises(Unauthorized, match=said):
        await verifier.verify(provider.token(**claims))


async def test_expiry_has_no_leeway(provider: Provider, verifier: Verifier) -> None:
    with pytest.raises(Unauthorized, match="expired"):
        await verifier.verify(provider.token(exp=int(time.time())))


async def test_nonsense_and_symmetric_tokens_never_reach_the_provider(
    provider: Provider, verifier: Verifier
) -> None:
    claims = jwt.decode(provider.token(), options={"verify_signature": False})
    weak = (jwt.encode(claims, "", "none"), jwt.encode(claims, "k" * 32, "HS256"))
    for token in ("word", "a.b.c", "e30.e30.", "\udcff.é.", *weak):
        with pytest.raises(Unauthorized):
            await verifier.verify(token)
    assert not provider.asked


async def test_changed_claims_break_the_signature(provider: Provider, verifier: Verifier) -> None:
    signed = provider.token(distroml_roles=["*:admin"]).rpartition(".")[0]
    with pytest.raises(Unauthorized, match="not signed"):
        await verifier.verify(f"{signed}.{provider.token().rpartition('.')[2]}")


@pytest.mark.filterwarnings("ignore:The RSA key")
async def test_a_short_key_does_not_count(provider: Provider, verifier: Verifier) -> None:
    provider.add_key(rsa.generate_private_key(65537, 1024), "RS256")
    with pytest.raises(Unauthorized, match="not signed"):
        await verifier.verify(provider.token())


async def test_a_new_key_is_fetched_and_a_withdrawn_one_dropped(
    provider: Provider, verifier: Verifier
) -> None:
    old = provider.token()
    await verifier.verify(old)
    provider.add_key()
    verifier.now_s += REFETCH_INTERVAL_S
    assert await verifier.verify(provider.token())
    assert await verifier.verify(old)
    del provider.keys_by_id[jwt.get_unverified_header(old)["kid"]]
    verifier.now_s += KEYS_FRESH_S
    with pytest.raises(Unauthorized, match="not signed"):
        await verifier.verify(old)


async def test_unknown_keys_do_not_flood_the_provider(
    provider: Provider, verifier: Verifier
) -> None:
    with pytest.raises(Unauthorized):
        await verifier.verify(provider.token({"kid": "unknown"}))
    for number in range(20):
        with pytest.raises(Unavailable, match="try again"):
            await verifier.verify(provider.token({"kid": str(number)}))
    assert provider.count("/keys") == 1


async def test_known_keys_outlast_an_outage_but_not_for_ever(
    provider: Provider, verifier: Verifier
) -> None:
    token = provider.token()
    await verifier.verify(token)
    provider.broken = says({}, 503)
    verifier.now_s += KEYS_FRESH_S
    assert await verifier.verify(token)
    verifier.now_s += KEYS_USABLE_S
    with pytest.raises(Unavailable, match="HTTP 503"):
        await verifier.verify(token)
    provider.broken = None
    verifier.now_s += REFETCH_INTERVAL_S
    assert await verifier.verify(token)


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (dies, "cannot be used"),
        (says([]), "unexpected body"),
        (says({}, 302, Location="/keys"), "HTTP 302"),
        (says("x" * MAX_RESPONSE_BYTES), "more than"),
        (says({"issuer": "another", "jwks_uri": ""}), "calls itself 'another'"),
    ],
)
async def test_a_broken_provider_is_named(
    provider: Provider, verifier: Verifier, answer: Answer, said: str
) -> None:
    provider.broken = answer
    with pytest.raises(Unavailable, match=said):
        await verifier.verify(provider.token())


async def test_keys_are_not_fetched_in_clear_text(
    provider: Provider, verifier: Verifier, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distroml.security.trust.is_loopback", lambda host: False)
    with pytest.raises(Unavailable, match="neither https"):
        await verifier.verify(provider.token())
    assert not provider.asked
