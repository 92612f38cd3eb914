"""An OpenID Connect provider on loopback, with the device flow, the browser flow, and refresh tokens that work once."""

from __future__ import annotations

import base64
import hashlib
import secrets
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec
from yarl import URL

from distroml.security.identity_provider import OidcSettings
from tests.fake_nodes import Answer, FakeNode

CLIENT_ID = "distroml"
DISCOVERY = "/.well-known/openid-configuration"
USER_CODE = "WDJB-MJHT"


class Provider(FakeNode):
    def __init__(self) -> None:
        super().__init__(self._serve)
        self.keys_by_id: dict[str, tuple[Any, str]] = {}
        self.claims: dict[str, Any] = {
            "preferred_username": "researcher",
            "distroml_roles": ["default:submit"],
        }
        self.discovery: dict[str, Any] = {}
        """Replaces members of the discovery document."""
        self.broken: Answer | None = None
        self.polls: list[str] = []
        """The errors that polls get before the user has agreed."""
        self.refresh_tokens: set[str] = set()
        self.id_token_at_first = True
        self.device_error = ""
        self.enforces_pkce = False
        self.google_secret = ""
        """With one it answers as Google does."""
        self.browser_answer = {"code": "granted"}
        self.nonce = ""
        """Replaces the one that the client sent."""
        self._begun: Mapping[str, Any] = {}
        self.add_key()

    def settings(self, **changes: Any) -> OidcSettings:
        usual = {"issuer": self.url, "audience": CLIENT_ID, "roles_claim": "distroml_roles"}
        return OidcSettings(client_id=CLIENT_ID, scopes="openid", **usual | changes)

    def add_key(self, key: Any = None, algorithm: str = "ES256") -> None:
        """Add a key, which signs all tokens from now on."""
        self.keys_by_id[secrets.token_hex(4)] = (
            key or ec.generate_private_key(ec.SECP256R1()),
            algorithm,
        )

    def token(self, header: dict[str, Any] | None = None, **changes: Any) -> str:
        """A claim that is None is left out."""
        now = int(time.time())
        claims = {"iss": self.url, "aud": CLIENT_ID, "sub": "1042", "iat": now, "exp": now + 3600}
        given = {
            name: one for name, one in (claims | self.claims | changes).items() if one is not None
        }
        key_id, (key, algorithm) = next(reversed(self.keys_by_id.items()))
        return jwt.encode(given, key, algorithm, {"kid": key_id} if header is None else header)

    def count(self, path: str) -> int:
        return sum(asked[1] == path for asked in self.asked)

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        if self.broken:
            return await self.broken(request)
        form = await request.post()
        if form and form["client_id"] != CLIENT_ID:
            return web.json_response({"error": "invalid_client"}, status=401)
        if request.path in ("/device", "/authorize"):
            self._begun = form or request.query
            if error := self._refusal(request.path):
                return web.json_response({"error": error}, status=400)
        if request.path == "/authorize":
            back = {"state": request.query["state"], **self.browser_answer}
            raise web.HTTPFound(URL(request.query["redirect_uri"]).with_query(back))
        if request.path == "/revoke":
            self.refresh_tokens.discard(str(form["token"]))
            return web.Response()
        answer = self._grant(form) if request.path == "/token" else self._documents()[request.path]
        refused = (
            428 if self.google_secret and answer.get("error") == "authorization_pending" else 400
        )
        return web.json_response(answer, status=refused if "error" in answer else 200)

    def _refusal(self, path: str) -> str:
        if self.google_secret and "offline_access" in self._begun["scope"]:
            return "invalid_scope"
        if self.enforces_pkce and self._begun.get("code_challenge_method") != "S256":
            return "invalid_request"
        return self.device_error if path == "/device" else ""

    def _is_proven(self, form: Mapping[str, Any]) -> bool:
        verifier, challenge = form.get("code_verifier"), None
        if verifier:
            digest = hashlib.sha256(verifier.encode()).digest()
            challenge = base64.urlsafe_b64encode(digest).decode().rstrip("=")
        begun = self._begun.get("code_challenge"), self._begun.get("redirect_uri")
        return (challenge, form.get("redirect_uri")) == begun

    def _documents(self) -> dict[str, dict[str, Any]]:
        keys = [
            {
                "kid": key_id,
                **jwt.get_algorithm_by_name(name).to_jwk(key.public_key(), as_dict=True),
            }
            for key_id, (key, name) in self.keys_by_id.items()
        ]
        return {
            DISCOVERY: {
                "issuer": self.url,
                "jwks_uri": f"{self.url}/keys",
                "token_endpoint": f"{self.url}/token",
                "device_authorization_endpoint": f"{self.url}/device",
                "authorization_endpoint": f"{self.url}/authorize?realm=a",
                **({"scopes_supported": ["openid", "email"]} if self.google_secret else {}),
                "revocation_endpoint": f"{self.url}/revoke",
                **self.discovery,
            },
            "/keys": {"keys": [{"kty": "of-the-future"}, *keys]},
            "/device": {
                "device_code": "device",
                "user_code": USER_CODE,
                "verification_url"
                if self.google_secret
                else "verification_uri": f"{self.url}/confirm",
                "expires_in": 30,
                "interval": 1,
            },
        }

    def _grant(self, form: Mapping[str, Any]) -> dict[str, Any]:
        if form.get("client_secret", "") != self.google_secret:
            return {"error": "invalid_request", "error_description": "client_secret is missing."}
        if form["grant_type"] != "refresh_token":
            assert form.get("device_code") == "device" or form["code"] == "granted"
            if not self._is_proven(form):
                return {"error": "invalid_grant"}
            if self.polls:
                return {"error": self.polls.pop(0)}
        elif form["refresh_token"] in self.refresh_tokens:
            self.refresh_tokens.remove(form["refresh_token"])
        else:
            return {"error": "invalid_grant"}
        self.refresh_tokens.add(fresh := secrets.token_hex())
        return {
            "id_token": self.token(nonce=self.nonce or self._begun.get("nonce"))
            if self.id_token_at_first or "refresh_token" in form
            else None,
            "access_token": self.token(aud="api"),
            "refresh_token": fresh,
        }


@asynccontextmanager
async def running_provider() -> AsyncIterator[Provider]:
    provider = Provider()
    await provider.start()
    try:
        yield provider
    finally:
        await provider.stop()
