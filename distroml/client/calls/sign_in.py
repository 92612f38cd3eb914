"""What a client may ask before it has a token."""

from __future__ import annotations

from distroml.client.calls.base import Calls, blocking
from distroml.client.transport.session import Json


class SignInCalls(Calls):
    """A part of ``AsyncClient``."""

    async def sign_in_options(self) -> Json:
        """Whether a token is needed, and which identity provider gives one: ``{"accounts": ..., "oidc": ...}``."""
        return await self._transport.call("GET", "/api/sign-in")


class BlockingSignInCalls:
    """The same part of ``Client``."""

    sign_in_options = blocking(SignInCalls.sign_in_options)
